"""A column that had weights in training never scores without them."""

import json
from urllib.error import HTTPError

import numpy as np
import pyarrow as pa
import pytest
from support import write_parquet
from test_serve import call, serve

import downpour

SCHEMA = {"dim": 2, "key": [{"column": "tags"}], "label": [{"column": "click"}]}
MAP = pa.map_(pa.string(), pa.float32())


def maps(weight):
    return pa.array([[("a", weight), ("b", 1)], None] * 4, MAP)


def write(path, tags):
    return write_parquet(path, tags=tags, click=[0, 1] * 4)


def test_keys_of_a_map_are_refused_without_weights(job, tmp_path):
    job.fit(downpour.models.DeepFM(SCHEMA, hidden=[2]), write(tmp_path / "data.parquet", maps(3)))
    job.export(path := tmp_path / "model")
    model = downpour.load(path)
    expected = np.ravel(model.predict(pa.table({"tags": maps(3)[:2]}))["click"])
    with pytest.raises(downpour.DataError, match=r"row 2.*have no weights"):
        model.predict({"tags": [[], ["a", "b"]]})
    assert job.evaluate(write(tmp_path / "ones.parquet", maps(1)))["logloss"] > 0
    with pytest.raises(downpour.DataError, match="have no weights"):
        job.evaluate(write(tmp_path / "lists.parquet", [["a", "b"], []] * 4))

    with serve(tmp_path / "log", f"--model={path}") as [address]:

        def infer(**columns):
            types = {"tags": "BYTES", "tags__weights": "FP32"}
            inputs = [
                {"name": name, "datatype": types[name], "shape": [len(data)], "data": data}
                for name, data in columns.items()
            ]
            body = json.dumps({"inputs": inputs}).encode()
            reply = json.loads(call(address, f"/v2/models/{job.name}/infer", body))
            return reply["outputs"][0]["data"]

        def predict(*tags):
            body = json.dumps({"instances": [{"tags": own} for own in tags]}).encode()
            reply = json.loads(call(address, f"/v1/models/{job.name}:predict", body))
            return np.ravel(reply["predictions"])

        inputs = json.loads(call(address, f"/v2/models/{job.name}"))["inputs"]
        assert [own["name"] for own in inputs] == ["tags", "tags__weights"]
        weighted = infer(tags=[["a", "b"], []], tags__weights=[[3, 1], []])
        np.testing.assert_allclose(weighted, expected, atol=1e-6)
        np.testing.assert_allclose(predict({"a": 3, "b": 1}, None), expected, atol=1e-6)
        np.testing.assert_allclose(infer(tags=["", None]), [expected[1]] * 2, atol=1e-6)
        for request in (
            lambda: infer(tags=[["a", "b"]]),
            lambda: infer(tags=["a"]),
            lambda: predict(["a"]),
            lambda: predict({"a": 3}, ["a"]),
            lambda: predict("a", {"a": 3}),
        ):
            with pytest.raises(HTTPError) as raised:
                request()
            assert raised.value.code == 400 and b"no weights" in raised.value.read()


@pytest.mark.full
@pytest.mark.parametrize("data", ["ones", "later lists", "dataset"])
def test_the_latest_data_decides_whether_weights_are_needed(job, tmp_path, data):
    model = downpour.models.DeepFM(SCHEMA, hidden=[2])
    path = write(tmp_path / "maps.parquet", maps(1 if data == "ones" else 3))
    example = None
    if data == "dataset":
        job.optimizer(model)
        [example] = downpour.Dataset(path, SCHEMA)
    else:
        job.fit(model, path)
    if data == "later lists":
        job.fit(model, write(tmp_path / "lists.parquet", [["a", "b"], []] * 4))
    job.export(tmp_path / "model", example)
    exported = downpour.load(tmp_path / "model")
    if data == "dataset":
        with pytest.raises(downpour.DataError, match="have no weights"):
            exported.predict({"tags": [["a"]]})
    else:
        ones = exported.predict(pa.table({"tags": maps(1)[:1]}))["click"]
        np.testing.assert_allclose(exported.predict({"tags": [["a", "b"]]})["click"], ones)
