"""Trains the model of pytorch_clicks.py with TensorFlow's `ParameterServerStrategy`.

    python bench/tensorflow_ps.py DATA

Two workers with one compute thread each and one parameter server run as processes on loopback.
This process coordinates them. As in Downpour, a step pulls only the distinct rows, and the server
applies Adagrad. Prints one JSON object. Requires tensorflow-cpu.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

os.environ["TF_CPP_MIN_LOG_LEVEL"] = "2"

import numpy as np
import tensorflow as tf

FIELDS, NUMBERS, EMBEDDING, BATCH_SIZE = 26, 13, 16, 1024
LAYERS = [(FIELDS * EMBEDDING + NUMBERS, 256), (256, 128), (128, 1)]
WORKERS = 2
#: The coordinator schedules this many steps at once, which spreads its own cost over them.
STEPS_PER_CALL = 10
FILES = {"ids.u32": (tf.int32, FIELDS), "x.f32": (tf.float32, NUMBERS), "y.f32": (tf.float32, 1)}


def batches(directory, name):
    """Returns the IDs, numbers and labels, each with the shape [batches, BATCH_SIZE, width]."""

    def read(file, dtype, width):
        values = tf.io.decode_raw(tf.io.read_file(str(directory / f"{name}_{file}")), dtype)
        return tf.reshape(values, [-1, BATCH_SIZE, width])

    return tuple(read(file, *layout) for file, layout in FILES.items())


def logits(rows, numbers, dense):
    embeddings, linear = tf.split(rows, [EMBEDDING, 1], 2)
    pairs = tf.reduce_sum(tf.square(tf.reduce_sum(embeddings, 1)), 1)
    pairs -= tf.reduce_sum(tf.square(embeddings), (1, 2))
    hidden = tf.concat([tf.reshape(embeddings, [-1, FIELDS * EMBEDDING]), numbers], 1)
    for at in range(0, len(dense) - 1, 2):
        hidden = tf.nn.bias_add((tf.nn.relu(hidden) if at else hidden) @ dense[at], dense[at + 1])
    return hidden + (dense[-1] + tf.reduce_sum(linear, (1, 2)) + 0.5 * pairs)[:, None]


class Model:
    def __init__(self, directory):
        table = np.fromfile(directory / "emb_init.f32", "<f4").reshape(-1, EMBEDDING + 1)
        shapes = [shape for layer in LAYERS for shape in (layer, layer[1:])] + [(1,)]
        ends = np.cumsum([np.prod(shape) for shape in shapes])
        chunks = np.split(np.fromfile(directory / "mlp_init.f32", "<f4"), ends[:-1])
        values = [table, *map(np.reshape, chunks, shapes)]
        self.table, *self.dense = map(tf.Variable, values)
        self.table_sums, *self.dense_sums = (tf.Variable(np.zeros_like(it)) for it in values)

    def step(self, ids, numbers, labels):
        unique, inverse = tf.unique(tf.reshape(ids, [-1]))
        rows = tf.nn.embedding_lookup(self.table, unique)
        dense = [variable.read_value() for variable in self.dense]
        with tf.GradientTape() as tape:
            tape.watch([rows, *dense])
            gathered = tf.reshape(tf.gather(rows, inverse), [-1, FIELDS, EMBEDDING + 1])
            scores = logits(gathered, numbers, dense)
            loss = tf.reduce_mean(tf.nn.sigmoid_cross_entropy_with_logits(labels, scores))
        row_gradients, *gradients = tape.gradient(loss, [rows, *dense])
        # These kernels run on the server. Keras's optimizers would pull the sums to the worker.
        tf.raw_ops.ResourceSparseApplyAdagradV2(
            var=self.table.handle,
            accum=self.table_sums.handle,
            lr=0.02,
            epsilon=1e-10,
            grad=tf.convert_to_tensor(row_gradients),
            indices=unique,
        )
        for variable, sums, gradient in zip(self.dense, self.dense_sums, gradients, strict=True):
            tf.raw_ops.ResourceApplyAdagradV2(
                var=variable.handle, accum=sums.handle, lr=0.005, epsilon=1e-10, grad=gradient
            )


def auc(scores, labels):
    ranks = scores.argsort().argsort() + 1.0
    clicks = int(labels.sum())
    return (ranks[labels == 1].sum() - clicks * (clicks + 1) / 2) / clicks / (len(labels) - clicks)


def train(directory, cluster):
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(cluster, rpc_layer="grpc")
    strategy = tf.distribute.ParameterServerStrategy(resolver)
    coordinator = tf.distribute.coordinator.ClusterCoordinator(strategy)
    with strategy.scope():
        model = Model(directory)

    def dataset():
        calls = tf.data.Dataset.from_tensors(batches(directory, "train"))
        return calls.repeat()

    @tf.function
    def run(iterator, first):
        # Every worker holds all batches, so that each is trained once whichever worker is free.
        data = next(iterator)
        for index in tf.range(first, first + STEPS_PER_CALL):
            tf.autograph.experimental.set_loop_options(parallel_iterations=1)
            strategy.run(model.step, [column[index] for column in data])

    iterator = iter(coordinator.create_per_worker_dataset(dataset))
    firsts = range(0, len(batches(directory, "train")[0]), STEPS_PER_CALL)
    warm_up = 2 * WORKERS
    for part in (firsts[:warm_up], firsts[warm_up:]):
        started = time.monotonic()
        for first in part:
            coordinator.schedule(run, (iterator, tf.constant(first)))
        coordinator.join()
    samples_s = len(part) * STEPS_PER_CALL * BATCH_SIZE / (time.monotonic() - started)
    ids, numbers, labels = (tf.concat(tf.unstack(it), 0) for it in batches(directory, "test"))
    scores = logits(tf.gather(model.table.numpy(), ids), numbers, model.dense)
    return {"samples_s": samples_s, "auc": auc(scores.numpy()[:, 0], labels.numpy()[:, 0])}


def serve(addresses, role, index):
    config = tf.compat.v1.ConfigProto(intra_op_parallelism_threads=1)
    tf.distribute.Server(addresses, role, index, protocol="grpc", config=config).join()


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="directory written by click_data.py")
    parser.add_argument("--serve", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        return serve(*args.serve)
    addresses = {"ps": [free_address()], "worker": [free_address() for _ in range(WORKERS)]}
    with ExitStack() as stack:
        for role, members in addresses.items():
            for index in range(len(members)):
                task = json.dumps([addresses, role, index])
                process = subprocess.Popen([sys.executable, __file__, args.data, "--serve", task])
                stack.callback(process.kill)
        report = train(args.data.absolute(), tf.train.ClusterSpec(addresses))
        print(json.dumps(report), flush=True)
    # An orderly exit would wait for the servers that were just killed.
    os._exit(0)


if __name__ == "__main__":
    main()
