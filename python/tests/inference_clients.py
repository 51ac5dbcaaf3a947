"""Scores rows with tritonclient and kserve. test_serve.py runs it in the `clients` environment.

    inference_clients.py triton|kserve ADDRESS MODEL [CERTIFICATE] < columns.json

Prints the version and the scores that each way of calling the server returns. One process
cannot import both libraries, because they define the same protobuf messages.
"""

import asyncio
import json
import ssl
import sys

import numpy as np
from tritonclient.utils import InferenceServerException, np_to_triton_dtype

library, address, model, *certificate = sys.argv[1:]
certificate = certificate[0] if certificate else None
columns = {
    name: np.array(column["data"], column["dtype"]) for name, column in json.load(sys.stdin).items()
}
results = {}


def triton(module, client, **options):
    assert client.is_server_live() and client.is_server_ready() and client.is_model_ready(model)
    assert not client.is_model_ready("other")
    client.get_server_metadata()
    assert "click" in str(client.get_model_metadata(model))
    inputs = []
    for name, values in columns.items():
        inputs.append(module.InferInput(name, values.shape, np_to_triton_dtype(values.dtype)))
        inputs[-1].set_data_from_numpy(values, **options)
    try:
        client.infer(model, inputs[1:])
        raise AssertionError("a request without an input succeeded")
    except InferenceServerException as error:
        assert inputs[0].name() in error.message(), error
    scores = client.infer(model, inputs).as_numpy("click")
    outputs = [module.InferRequestedOutput("click", **options)]
    result = client.infer(model, inputs, outputs=outputs, request_id="7")
    assert (result.as_numpy("click") == scores).all()
    is_grpc = module is tritonclient.grpc
    response = result.get_response(as_json=True) if is_grpc else result.get_response()
    assert response["id"] == "7"
    client.infer(model, inputs, model_version=response["model_version"])
    return response["model_version"], scores.tolist()


def kserve_request(binary):
    inputs = []
    for name, values in columns.items():
        data = values if binary else values.ravel().tolist()
        datatype = np_to_triton_dtype(values.dtype)
        inputs.append(kserve.InferInput(name, list(values.shape), datatype, data))
    return kserve.InferRequest(model, inputs, request_id="7")


async def with_kserve():
    url = f"{'https' if certificate else 'http'}://{address}"
    verify = ssl.create_default_context(cafile=certificate)
    rest = kserve.InferenceRESTClient(kserve.RESTConfig(protocol="v2", verify=verify))
    assert await rest.is_server_live(url) and await rest.is_server_ready(url)
    assert await rest.is_model_ready(url, model)
    grpc = kserve.InferenceGRPCClient(
        address, use_ssl=bool(certificate), root_certificates=certificate
    )
    assert await grpc.is_server_live() and await grpc.is_server_ready()
    assert await grpc.is_model_ready(model)
    for binary in (True, False):
        response = await rest.infer(url, kserve_request(binary), model)
        scores = response.outputs[0].as_numpy().tolist()
        results[f"kserve REST {binary=}"] = response.parameters["model_version"], scores
        response = await grpc.infer(kserve_request(binary))
        scores = response.outputs[0].as_numpy().tolist()
        results[f"kserve gRPC {binary=}"] = response.model_version, scores
    await rest.close()
    # Version 1 of the protocol is the client's default.
    rest = kserve.InferenceRESTClient(kserve.RESTConfig(verify=verify))
    assert await rest.is_model_ready(url, model)
    rows = zip(*(values.tolist() for values in columns.values()), strict=True)
    instances = [dict(zip(columns, row, strict=True)) for row in rows]
    response = await rest.infer(url, {"instances": instances}, model)
    results["kserve V1"] = response["model_version"], response["predictions"]
    await rest.close()
    await grpc.close()


if library == "kserve":
    import kserve

    asyncio.run(with_kserve())
else:
    import tritonclient.grpc
    import tritonclient.http

    tls = {"ssl": True, "ssl_options": {"ca_certs": certificate}}
    with tritonclient.http.InferenceServerClient(address, **tls if certificate else {}) as client:
        for binary in (True, False):
            results[f"triton HTTP {binary=}"] = triton(
                tritonclient.http, client, binary_data=binary
            )
    tls = {"ssl": bool(certificate), "root_certificates": certificate}
    with tritonclient.grpc.InferenceServerClient(address, **tls) as client:
        results["triton gRPC"] = triton(tritonclient.grpc, client)
json.dump(results, sys.stdout)
