"""Generates the click benchmark's samples, which a hidden model labels, and its initial weights.

    python bench/click_data.py DATA

Every file is raw, little-endian and row-major. The only source of randomness is SplitMix64 (Steele
et al., 2014), so the files do not depend on the version of NumPy.
"""

import sys
from pathlib import Path

import numpy as np

FIELDS = 26
NUMBERS = 13
EMBEDDING = 16
BATCH_SIZE = 1024
ROWS = 1_000_000
TEST_BATCHES = 50
LAYERS = [(FIELDS * EMBEDDING + NUMBERS, 256), (256, 128), (128, 1)]


def uniform(seed, count):
    state = np.arange(1, count + 1, dtype=np.uint64) * 0x9E3779B97F4A7C15 + seed
    state = (state ^ (state >> 30)) * 0xBF58476D1CE4E5B9
    state = (state ^ (state >> 27)) * 0x94D049BB133111EB
    return ((state ^ (state >> 31)) >> 11) / 2**53


def normal(seed, count):
    radius, angle = uniform(seed, 2 * count).reshape(2, count)
    return np.sqrt(-2 * np.log(1 - radius)) * np.cos(2 * np.pi * angle)


def write_samples(directory, name, seed, batches):
    samples = batches * BATCH_SIZE
    zipf = np.cumsum(np.arange(1, ROWS + 1) ** -1.05)
    ranks = np.searchsorted(zipf / zipf[-1], uniform(seed, samples * FIELDS), side="right")
    # The frequent IDs are spread over the table, and differ between the fields.
    ids = (ranks.reshape(-1, FIELDS) * 611_953 + np.arange(FIELDS) * 38_461 + 12_345) % ROWS
    numbers = normal(seed + 1, samples * NUMBERS).astype("<f4").reshape(-1, NUMBERS)
    logits = 0.3 * (normal(77, ROWS)[ids].sum(1) + numbers @ normal(78, NUMBERS)) - 1
    clicks = uniform(seed + 2, samples) < 1 / (1 + np.exp(-logits))
    ids.astype("<u4").tofile(directory / f"{name}_ids.u32")
    numbers.tofile(directory / f"{name}_x.f32")
    clicks.astype("<f4").tofile(directory / f"{name}_y.f32")


def write_weights(directory):
    table = 0.01 * normal(95, ROWS * (EMBEDDING + 1)).reshape(ROWS, -1)
    # The last column is the linear weight.
    table[:, EMBEDDING] = 0
    table.astype("<f4").tofile(directory / "emb_init.f32")
    dense = []
    for seed, (inputs, outputs) in enumerate(LAYERS, 90):
        dense += [normal(seed, inputs * outputs) * np.sqrt(2 / inputs), np.zeros(outputs)]
    global_bias = np.zeros(1)
    np.concatenate([*dense, global_bias]).astype("<f4").tofile(directory / "mlp_init.f32")


def write(directory, batches=500):
    directory.mkdir(parents=True, exist_ok=True)
    write_samples(directory, "train", 2000, batches)
    write_samples(directory, "test", 3000, TEST_BATCHES)
    write_weights(directory)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
