"""The baseline of bench/serve.py: an exported DeepFM in PyTorch, behind FastAPI and uvicorn.

    serve_baseline.py EXPORT PORT

It takes the same requests as downpour-serve, but validates nothing and keeps no metrics.
"""

import json
import sys
import warnings
from itertools import chain
from pathlib import Path

import deepfm
import numpy as np
import orjson
import torch
import torch.nn.functional as F
import uvicorn
from fastapi import FastAPI, Request, Response
from safetensors.numpy import load_file

export = Path(sys.argv[1])
spec = json.loads((export / "features.json").read_text())
PRIME, (MIX1, MIX2) = np.uint64(spec["hash"]["prime"]), np.array(spec["hash"]["mix"], np.uint64)


def hash_strings(strings, basis):
    """Hashes an array of byte strings with FNV-1a and SplitMix64, one byte position at a time."""
    for byte in np.moveaxis(strings[..., None].view(np.uint8), -1, 0):
        basis = np.where(byte, (basis ^ byte) * PRIME, basis)
    basis = (basis ^ basis >> 30) * MIX1
    basis = (basis ^ basis >> 27) * MIX2
    return basis ^ basis >> 31


KEY_COLUMNS = [it["column"] for it in spec["features"]]
NUMBER_COLUMNS = [it["column"] for it in spec["numbers"]]
SALTS = np.array([it["salt"] for it in spec["features"]], "S")[:, None]
BASIS = hash_strings(SALTS, np.uint64(spec["hash"]["offset"]))
# Keys are salted, so one sorted array serves all tables. Unseen keys get the last row, of zeros.
tables = [load_file(export / it["file"]) for it in spec["tables"].values()]
KEYS, order = np.unique(np.concatenate([it["keys"] for it in tables]), return_index=True)
ROWS = np.pad(np.concatenate([it["rows"] for it in tables])[order], [(0, 1), (0, 0)])
assert all(
    (it["log"], it["mean"], it["std"], it["default"]) == (True, 0, 1, 0) for it in spec["numbers"]
)


class ExportedModel(torch.nn.Module):
    def __init__(self):
        super().__init__()
        arrays = load_file(export / "dense.safetensors")
        dense = {name: torch.tensor(array) for name, array in arrays.items()}
        parameters = []
        for layer in range(3):
            parameters += [dense[f"net/deep.{layer}.weight"].T, dense[f"net/deep.{layer}.bias"]]
        self.mlp = deepfm.relu_mlp(parameters)
        self.numbers = dense.get("net/numbers", torch.zeros(len(NUMBER_COLUMNS))).flatten()
        self.rows = torch.from_numpy(ROWS)

    def forward(self, index, numbers):
        linear, embeddings = F.embedding(index, self.rows).split([1, ROWS.shape[1] - 1], 2)
        bias = numbers @ self.numbers
        return deepfm.logits(embeddings, linear, numbers, self.mlp, bias).sigmoid()


torch.set_num_threads(1)
with warnings.catch_warnings(action="ignore"):
    example = (
        torch.zeros(2, len(KEY_COLUMNS), dtype=torch.int64),
        torch.ones(2, len(NUMBER_COLUMNS)),
    )
    model = torch.jit.freeze(torch.jit.trace(ExportedModel().eval(), example))
app = FastAPI()


@app.post("/v2/models/{name}/infer")
async def infer(request: Request):
    inputs = {it["name"]: it["data"] for it in orjson.loads(await request.body())["inputs"]}
    strings = np.array([*chain.from_iterable(map(inputs.get, KEY_COLUMNS))], "S")
    keys = hash_strings(strings.reshape(len(KEY_COLUMNS), -1), BASIS)
    index = KEYS.searchsorted(keys)
    index[KEYS.take(index, mode="clip") != keys] = len(KEYS)
    numbers = np.array([inputs[it] for it in NUMBER_COLUMNS], np.float32).T
    numbers[np.isnan(numbers)] = 0
    numbers = np.copysign(np.log1p(np.abs(numbers)), numbers)
    with torch.inference_mode():
        scores = model(torch.from_numpy(index.T), torch.from_numpy(numbers)).numpy()
    output = {"name": "label", "datatype": "FP32", "shape": [len(scores), 1], "data": scores}
    response = {"model_name": spec["job"], "model_version": spec["checkpoint"], "outputs": [output]}
    body = orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY)
    return Response(body, media_type="application/json")


options = {"loop": "uvloop", "http": "httptools", "access_log": False, "proxy_headers": False}
uvicorn.run(app, port=int(sys.argv[2]), log_level="warning", **options)
