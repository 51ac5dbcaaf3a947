#!/usr/bin/env python3
"""Single-process PyTorch baseline for the DeepFM training benchmark in docs/benchmarks.md.

    python bench/click_data.py DATA
    python bench/pytorch_clicks.py DATA

Runs on two threads. Adagrad is implemented by hand on the unique rows of each batch,
because torch.optim.Adagrad is slower with sparse gradients. Prints one JSON object. Requires torch
and numpy.
"""

import argparse
import json
import pathlib
import time

import deepfm
import numpy as np
import torch
import torch.nn.functional as F
from click_data import BATCH_SIZE, EMBEDDING, FIELDS, LAYERS, NUMBERS

WARM_UP_BATCHES = 20


def read(directory, name, *shape):
    values = np.fromfile(directory / name, "<u4" if name.endswith("u32") else "<f4").reshape(
        -1, *shape
    )
    return torch.from_numpy(values.astype(np.int64) if name.endswith("u32") else values)


def batches(directory, name):
    files = [("ids.u32", (FIELDS,)), ("x.f32", (NUMBERS,)), ("y.f32", ())]
    columns = [read(directory, f"{name}_{file}", BATCH_SIZE, *shape) for file, shape in files]
    return list(zip(*columns, strict=True))


def logits(rows, numbers, dense):
    """Computes the DeepFM logits.

    `rows` has shape [batch, FIELDS, EMBEDDING + 1]. `dense` holds the weight and bias of each
    layer, followed by the global bias.
    """
    embeddings, linear = rows.split([EMBEDDING, 1], 2)
    return deepfm.logits(embeddings, linear, numbers, deepfm.relu_mlp(dense[:-1]), dense[-1])


@torch.no_grad()
def adagrad(weights, sums, learning_rate):
    sums.addcmul_(weights.grad, weights.grad)
    weights.addcdiv_(weights.grad, sums.sqrt().add_(1e-10), value=-learning_rate)
    weights.grad = None


def auc(scores, labels):
    ranks = scores.argsort().argsort().double() + 1
    clicks = labels.sum().double()
    return float(
        (ranks[labels == 1].sum() - clicks * (clicks + 1) / 2) / (clicks * (len(labels) - clicks))
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", type=pathlib.Path, help="directory written by click_data.py")
    directory = parser.parse_args().data
    torch.set_num_threads(2)
    table = read(directory, "emb_init.f32", EMBEDDING + 1)
    shapes = [shape for inputs, outputs in LAYERS for shape in [(inputs, outputs), (outputs,)]] + [
        (1,)
    ]
    chunks = read(directory, "mlp_init.f32").split([int(np.prod(shape)) for shape in shapes])
    dense = [
        piece.reshape(shape).clone().requires_grad_()
        for piece, shape in zip(chunks, shapes, strict=True)
    ]
    table_sums, dense_sums = torch.zeros_like(table), [torch.zeros_like(tensor) for tensor in dense]
    train = batches(directory, "train")
    for step, (ids, numbers, labels) in enumerate(train):
        if step == WARM_UP_BATCHES:
            started = time.monotonic()
        unique, inverse = ids.flatten().unique(return_inverse=True)
        rows, sums = (
            table.index_select(0, unique).requires_grad_(),
            table_sums.index_select(0, unique),
        )
        embeddings_per_sample = rows.index_select(0, inverse).view(BATCH_SIZE, FIELDS, -1)
        F.binary_cross_entropy_with_logits(
            logits(embeddings_per_sample, numbers, dense), labels
        ).backward()
        adagrad(rows, sums, 0.02)
        table.index_copy_(0, unique, rows.detach())
        table_sums.index_copy_(0, unique, sums)
        for tensor, tensor_sums in zip(dense, dense_sums, strict=True):
            adagrad(tensor, tensor_sums, 0.005)
    samples_s = (len(train) - WARM_UP_BATCHES) * BATCH_SIZE / (time.monotonic() - started)
    test = batches(directory, "test")
    with torch.no_grad():
        scores = torch.cat([logits(table[ids], numbers, dense) for ids, numbers, _ in test])
    labels = torch.cat([labels for _, _, labels in test])
    logloss = float(F.binary_cross_entropy_with_logits(scores, labels))
    print(json.dumps({"samples_s": samples_s, "auc": auc(scores, labels), "logloss": logloss}))


if __name__ == "__main__":
    main()
