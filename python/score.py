#!/usr/bin/env python3
"""Scores a Parquet file with an exported model and prints one line per row, with one value per label.

    score.py [--predictions] EXPORT_DIRECTORY FILE

The values are the model's raw outputs. With --predictions, the logits of binary labels become probabilities.
See docs/reference/export-format.md for the format.
"""

import bisect, functools, json, sys
import numpy as np, pyarrow as pa, pyarrow.parquet as pq, torch
from safetensors.numpy import load_file

directory, file = (argument for argument in sys.argv[1:] if argument != "--predictions")
spec = json.load(open(f"{directory}/features.json"))
if spec.get("model") not in ("lr", "wide-deep", "deepfm", "mf-bpr"):
    sys.exit(f"{directory} is not a built-in model; for your own PyTorch model, see docs/guides/python-sdk.md")
dense_weights = {name[4:]: torch.from_numpy(x) for name, x in load_file(f"{directory}/dense.safetensors").items()}
table, MASK64 = pq.read_table(file), (1 << 64) - 1
offset, prime, (m1, m2), stream_increment = (spec["hash"][x] for x in ("offset", "prime", "mix", "stream"))


def mix(z):
    """Applies the SplitMix64 finalizer to an integer or a uint64 array."""
    z = (z ^ z >> 30) * m1 & MASK64
    z = (z ^ z >> 27) * m2 & MASK64
    return z ^ z >> 31


def fnv(data, h=offset):
    return functools.reduce(lambda h, byte: (h ^ byte) * prime & MASK64, data, h)


def none_if_missing(v):
    """Maps nulls, NaN, empty strings and the schema's missing-value markers to None."""
    if isinstance(v, list):
        return [none_if_missing(item) for item in v]
    return None if v != v or isinstance(v, (str, bytes)) and (not v or v in spec["missing"]) else v


def column(name):
    x = pa.chunked_array(table[name]).combine_chunks()
    if pa.types.is_dictionary(x.type):
        x = x.dictionary_decode()
    if pa.types.is_temporal(x.type):
        x = x.cast(pa.int32() if x.type.bit_width == 32 else pa.int64())
    return [none_if_missing(v) for v in x.to_pylist()]


def to_bytes(v):
    return v if v is None or isinstance(v, bytes) else v.encode() if isinstance(v, str) else str(int(v)).encode()


def to_float(v):
    return None if v is None or float(v) != float(v) else float(v)


def bucket(b):
    return [
        None if v is None else str(bisect.bisect_right(b["boundaries"], v)).encode()
        for v in map(to_float, column(b["column"]))
    ]


def values(f):
    """Returns the (value, weight) pairs of each row. A value is a hash input or a raw key."""
    if "bucket" in f:
        return [[(v, 1.0)] for v in bucket(f["bucket"])]
    if "cross" in f:
        return [
            [(v if None not in v else None, 1.0)]
            for v in zip(*(bucket(p) if "boundaries" in p else map(to_bytes, column(p["column"])) for p in f["cross"]))
        ]
    rows, split = column(f["column"]), f.get("separator")
    weights = column(f["weights"]) if "weights" in f else [None] * len(rows)
    as_list = lambda v: [] if v is None else v.split(split) if split else v if isinstance(v, list) else [v]
    bags = [
        list(zip(map(none_if_missing, as_list(v)), as_list(w) or [1.0] * len(as_list(v))))
        for v, w in zip(rows, weights)
    ]
    return [
        [
            (to_bytes(v) if f["salt"] is not None else None if v in (None, "") else int(v) & MASK64, float(w))
            for v, w in bag
        ]
        for bag in bags
    ]


def key_function(f):
    """Returns a memoized function that maps a feature value to its key."""
    if f["salt"] is None:
        return lambda v: v
    basis, cache = mix(fnv(f["salt"].encode())), {}
    hash_value = (
        (lambda v: functools.reduce(lambda h, part: mix(h ^ mix(fnv(part))), v, basis))
        if "cross" in f
        else (lambda v: mix(fnv(v, basis)))
    )
    return lambda v: cache[v] if v in cache else cache.setdefault(v, hash_value(v))


def initial_rows(t, keys):
    """Computes the initial rows, which are used for keys that are not in the export."""
    init, dim = t["init"], t["dim"]
    if "constant" in init:
        return np.full((len(keys), dim), init["constant"], np.float32)
    bits = mix(
        mix(keys ^ mix(spec["seed"] ^ mix(t["salt"])))[:, None]
        + np.arange(1, dim + 1, dtype=np.uint64) * np.uint64(stream_increment)
    )
    if "low" in init:
        return (init["low"] + (init["high"] - init["low"]) * ((bits >> 40) * 2.0**-24)).astype(np.float32)
    return (
        init["mean"] + init["std"] * torch.special.ndtri(torch.from_numpy(((bits >> 12) * 2 + 1) * 2.0**-53)).numpy()
    ).astype(np.float32)


tables = {name: load_file(f"{directory}/{t['file']}") for name, t in spec["tables"].items()}


def pooled(f):
    t, key = spec["tables"][f["table"]], key_function(f)
    bags = [[(key(v), w) for v, w in bag if v not in (None, b"")][: f.get("max_len")] for bag in values(f)]
    row = torch.tensor([i for i, bag in enumerate(bags) for _ in bag], dtype=torch.int64)
    keys, inverse = np.unique(np.array([k for bag in bags for k, _ in bag], np.uint64), return_inverse=True)
    stored_keys, rows = tables[f["table"]]["keys"], initial_rows(t, keys)
    position = np.minimum(np.searchsorted(stored_keys, keys), max(len(stored_keys) - 1, 0))
    if len(stored_keys):
        rows[stored_keys[position] == keys] = tables[f["table"]]["rows"][position[stored_keys[position] == keys]]
    rows, weight = torch.from_numpy(rows), torch.tensor([w for bag in bags for _, w in bag])
    if t["bf16"]:
        rows = rows.bfloat16().float()
    total = lambda x: torch.zeros(len(bags)).index_add_(0, row, x)[row]
    # A bag whose weights cancel out is pooled to zeros.
    if f["pool"] in ("mean", "sqrtn"):
        divisor = total(weight) if f["pool"] == "mean" else total(weight**2).sqrt()
        weight = torch.nan_to_num(weight / divisor * (abs(divisor) > 1e-6 * total(abs(weight))))
    return torch.zeros(len(bags), t["dim"]).index_add_(0, row, rows[inverse] * weight[:, None])


def numbers(n):
    """Returns the inputs of one entry, with shape [rows, length]."""
    length = n.get("length", 1)
    rows = [[None] * length if v is None else v if "length" in n else [v] for v in column(n["column"])]
    assert all(len(row) == length for row in rows), f"column {n['column']}: expected lists of {length} numbers"
    x = [to_float(v) for row in rows for v in row]
    x = [
        n["default"] if v is None else ((np.sign(v) * np.log1p(abs(v)) if n["log"] else v) - n["mean"]) / n["std"]
        for v in x
    ]
    return torch.tensor(x, dtype=torch.float64).float().reshape(-1, length)


def normalize(x, name):
    """Applies a layer's batch or layer normalization, if it has one."""
    if f"{name}.weight" not in dense_weights:
        return x
    if f"{name}.running_mean" in dense_weights:
        mean, variance = dense_weights[f"{name}.running_mean"], dense_weights[f"{name}.running_var"]
    else:
        mean = x.sum(1, True) / x.shape[1]
        variance = (x - mean).square().sum(1, True) / x.shape[1]
    return (x - mean) / (variance + 1e-5).sqrt() * dense_weights[f"{name}.weight"] + dense_weights[f"{name}.bias"]


def mlp(x, i=0):
    x = torch.nn.functional.linear(x, dense_weights[f"deep.{i}.weight"], dense_weights[f"deep.{i}.bias"])
    return mlp(normalize(x, f"deep.{i}.norm").relu(), i + 1) if f"deep.{i + 1}.weight" in dense_weights else x


# If the objectives differ, only the binary labels receive the linear and pairwise terms of the keys.
binary = [objective == "binary" for objective in spec.get("objectives", [])]
shared = torch.tensor(binary, dtype=torch.float) if len(set(binary)) > 1 else 1
x, dense = (
    [pooled(f) for f in spec["features"]],
    torch.cat([torch.zeros(len(table), 0)] + [numbers(n) for n in spec["numbers"]], 1),
)
if spec["model"] == "lr":
    out = torch.cat([*x, dense * dense_weights.get("numbers", 1)], 1).sum(1) + dense_weights["bias"]
elif spec["model"] == "wide-deep":
    out = mlp(torch.cat([v[:, 1:] for v in x] + [dense], 1)) + sum(v[:, :1] for v in x) * shared
elif spec["model"] == "deepfm":
    v = torch.stack(x, 1)
    pairs = (v[:, :, 1:].sum(1).square() - v[:, :, 1:].square().sum(1)).sum(1, True) / 2
    out = (
        mlp(torch.cat([v[:, :, 1:].flatten(1), dense], 1))
        + (v[:, :, 0].sum(1, True) + pairs) * shared
        + (dense @ dense_weights["numbers"] if "numbers" in dense_weights else 0)
    )
else:  # mf-bpr
    out = (x[0] * x[1]).sum(1)
out = out.detach().reshape(len(table), -1).numpy()
if "--predictions" in sys.argv and spec["model"] != "mf-bpr":
    if not binary:
        sys.exit(f"{directory}/features.json has no objectives; export the model again, or omit --predictions")
    out = np.where(binary, np.exp(-np.logaddexp(0, -out)), out)
for row in out.tolist():
    print(*row)
