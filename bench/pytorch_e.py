#!/usr/bin/env python3
"""Workload E in one PyTorch process with two threads and no server: what docs/performance.md compares training with.

    psctl bench train --local --data e      # makes the folder e
    python bench/pytorch_e.py e

Model, optimizer and timing are those of bench/src/train.rs, the files those of bench/src/click.rs. Adagrad is written by hand over the unique rows of a batch:
torch.optim.Adagrad with sparse gradients is slower. Prints one JSON object. Needs torch and numpy.
"""
import argparse, json, pathlib, time
import numpy as np, torch
import torch.nn.functional as F

FIELDS, NUMBERS, EMBEDDING, BATCH = 26, 13, 16, 1024
LAYERS = [(FIELDS * EMBEDDING + NUMBERS, 256), (256, 128), (128, 1)]
WARM_UP_BATCHES = 20


def read(folder, name, *shape):
    values = np.fromfile(folder / name, "<u4" if name.endswith("u32") else "<f4").reshape(-1, *shape)
    return torch.from_numpy(values.astype(np.int64) if name.endswith("u32") else values)


def batches(folder, name):
    files = [("ids.u32", (FIELDS,)), ("x.f32", (NUMBERS,)), ("y.f32", ())]
    return list(zip(*(read(folder, f"e_{name}_{file}", BATCH, *shape) for file, shape in files)))


def logits(rows, numbers, dense):
    """`rows`: [batch, FIELDS, EMBEDDING + 1]; `dense`: weight and bias of each layer, then the bias of all."""
    embeddings, linear = rows.split([EMBEDDING, 1], 2)
    pairs = 0.5 * (embeddings.sum(1).square().sum(1) - embeddings.square().sum((1, 2)))
    hidden = torch.cat([embeddings.flatten(1), numbers], 1)
    for layer in range(len(LAYERS)):
        hidden = torch.addmm(dense[2 * layer + 1], hidden.relu() if layer else hidden, dense[2 * layer])
    return dense[-1] + linear.sum((1, 2)) + pairs + hidden.squeeze(1)


@torch.no_grad()
def adagrad(weights, sums, learning_rate):
    sums.addcmul_(weights.grad, weights.grad)
    weights.addcdiv_(weights.grad, sums.sqrt().add_(1e-10), value=-learning_rate)
    weights.grad = None


def auc(scores, labels):
    ranks = scores.argsort().argsort().double() + 1
    clicks = labels.sum().double()
    return float((ranks[labels == 1].sum() - clicks * (clicks + 1) / 2) / (clicks * (len(labels) - clicks)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=pathlib.Path, help="the folder of `psctl bench train --data`")
    folder = parser.parse_args().data
    torch.set_num_threads(2)
    table = read(folder, "e_emb_init.f32", EMBEDDING + 1)
    shapes = [shape for inputs, outputs in LAYERS for shape in [(inputs, outputs), (outputs,)]] + [(1,)]
    pieces = read(folder, "e_mlp_init.f32").split([int(np.prod(shape)) for shape in shapes])
    dense = [piece.reshape(shape).clone().requires_grad_() for piece, shape in zip(pieces, shapes)]
    table_sums, dense_sums = torch.zeros_like(table), [torch.zeros_like(tensor) for tensor in dense]
    train = batches(folder, "train")
    for number, (ids, numbers, labels) in enumerate(train):
        if number == WARM_UP_BATCHES:
            started = time.monotonic()
        unique, places = ids.flatten().unique(return_inverse=True)
        rows, sums = table.index_select(0, unique).requires_grad_(), table_sums.index_select(0, unique)
        of_samples = rows.index_select(0, places).view(BATCH, FIELDS, -1)
        F.binary_cross_entropy_with_logits(logits(of_samples, numbers, dense), labels).backward()
        adagrad(rows, sums, 0.02)
        table.index_copy_(0, unique, rows.detach())
        table_sums.index_copy_(0, unique, sums)
        for tensor, tensor_sums in zip(dense, dense_sums):
            adagrad(tensor, tensor_sums, 0.005)
    samples_s = (len(train) - WARM_UP_BATCHES) * BATCH / (time.monotonic() - started)
    test = batches(folder, "test")
    with torch.no_grad():
        scores = torch.cat([logits(table[ids], numbers, dense) for ids, numbers, _ in test])
    labels = torch.cat([labels for _, _, labels in test])
    logloss = float(F.binary_cross_entropy_with_logits(scores, labels))
    print(json.dumps({"samples_s": samples_s, "auc": auc(scores, labels), "logloss": logloss}))


if __name__ == "__main__":
    main()
