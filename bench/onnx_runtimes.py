#!/usr/bin/env python3
"""Compares ONNX Runtime with tract on the dense network of an export, on one thread.

    pip install numpy onnx onnxruntime tract
    python bench/onnx_runtimes.py EXPORT

Prints the median time of one run over five rounds, for several batch sizes.
"""

import functools
import sys
import timeit

import numpy as np
import onnxruntime
import tract

path = f"{sys.argv[1]}/dense.onnx"
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
session = onnxruntime.InferenceSession(path, options)
# A server's batches vary in size, so both runtimes keep the batch dimension symbolic.
plan = tract.onnx().load(path).into_model().into_runnable()

print("rows  ONNX Runtime  tract (microseconds)")
for rows in (1, 32, 100, 1024):
    random = np.random.default_rng(0)
    feed = {
        it.name: random.random((rows, *it.shape[1:]), np.float32) for it in session.get_inputs()
    }
    runs = [
        functools.partial(session.run, None, feed),
        functools.partial(plan.run, list(feed.values())),
    ]
    np.testing.assert_allclose(runs[0]()[0], runs[1]()[0].to_numpy(), rtol=1e-3, atol=1e-3)
    rounds = [[timeit.timeit(run, number=200) / 200 for run in runs] for _ in range(5)]
    print("{:4}{:14.0f}{:7.0f}".format(rows, *np.median(rounds, 0) * 1e6))
