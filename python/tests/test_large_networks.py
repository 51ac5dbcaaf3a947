"""A large transformer under `psctl run`. test_process_groups.py has the fast tests of its rules."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import transformer_run
from clusters import new_address
from transformer_run import DATA, SAMPLES, SAVED_STEPS, SCHEMA, Transformer

import downpour

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]


def run(directory, wrapper, ranks):
    """Returns the exit status, and for each step the samples and the loss of each rank."""
    host = new_address().split(":")[0]
    command = ["psctl", "run", f"--hosts={host}", f"--workers={ranks}", "--max-restarts=0", "--"]
    command += [sys.executable, transformer_run.__file__, directory, wrapper]
    status = subprocess.call(command, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, timeout=1200)
    logs = [(directory / f"steps-{ranks}-{rank}").read_text() for rank in range(ranks)]
    return status, list(zip(*(map(json.loads, log.splitlines()) for log in logs), strict=True))


def own_parts(parts):
    """Returns the samples of each rank, without the copies of rank 0's that idle ranks get."""
    first, *others = (samples for samples, _ in parts)
    return [first, *(samples for samples in others if samples != first)]


def replay(steps):
    """Trains on the same batches in plain PyTorch. Returns the mean losses and the scores."""
    model = Transformer()
    dense = [*model.blocks.parameters(), *model.last.parameters()]
    assert sum(weight.numel() for weight in dense) >= 20_000_000
    optimizers = [
        torch.optim.SGD(model.token.parameters(), lr=transformer_run.SPARSE_LR),
        torch.optim.AdamW(dense, lr=transformer_run.DENSE_LR, fused=True),
    ]
    tokens, labels = torch.tensor(DATA["token"]), torch.tensor(DATA["click"]).float()
    means = []
    for parts in steps:
        model.zero_grad()
        losses = [
            F.binary_cross_entropy_with_logits(model({"token": tokens[samples]}), labels[samples])
            for samples, _ in parts
        ]
        (sum(losses[: len(own_parts(parts))]) / len(parts)).backward()
        for optimizer in optimizers:
            optimizer.step()
        means.append(torch.stack(losses).mean().item())
    with torch.no_grad():
        return means, model({"token": tokens}).sigmoid()


@pytest.fixture(scope="module")
def served_bytes(cluster):
    """The bytes that a worker moves in a step if the servers own the dense weights."""
    with cluster.job("served-transformer", shards=8, consistency="sync") as job:
        model = downpour.convert(Transformer())
        optimizer = job.optimizer(model, dense=downpour.optim.AdamW(lr=transformer_run.DENSE_LR))
        data = {name: values[:8] for name, values in DATA.items()}
        loader = job.loader(data, SCHEMA, transformer_run.BATCH_SIZE)
        for batch in loader:
            optimizer.zero_grad()
            F.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
            optimizer.step()
    cluster.delete_job(job.name)
    return loader.timing["received_bytes_per_step"] + loader.timing["sent_bytes_per_step"]


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_two_ranks_are_killed_and_three_resume(tmp_path, served_bytes, wrapper):
    status, first = run(tmp_path, wrapper, 2)
    assert status != 0 and len(first) == SAVED_STEPS + 2
    status, second = run(tmp_path, wrapper, 3)
    assert status == 0
    steps = first[:SAVED_STEPS] + second

    applied = [sample for parts in steps for samples in own_parts(parts) for sample in samples]
    assert sorted(applied) == list(range(SAMPLES))
    result = json.loads((tmp_path / "result").read_text())
    assert result["progress"] == SAMPLES

    expected, scores = replay(steps)
    losses = [np.mean([loss for _, loss in parts]) for parts in steps]
    exported = downpour.load(tmp_path / "model").predict(DATA)["click"]
    traffic = json.loads((tmp_path / "traffic").read_text())
    print(
        f"losses differ by {np.abs(np.subtract(losses, expected)).max():.1e}, scores by "
        f"{np.abs(scores.numpy() - result['scores']).max():.1e}, the export by "
        f"{np.abs(exported - result['scores']).max():.1e}; {traffic} bytes against {served_bytes}"
    )
    np.testing.assert_allclose(losses, expected, rtol=0, atol=1e-4)
    np.testing.assert_allclose(result["scores"], scores, rtol=0, atol=1e-4)
    np.testing.assert_allclose(exported, result["scores"], rtol=0, atol=1e-4)
    assert len(traffic) == 2 and min(traffic) > 0 and max(traffic) <= served_bytes / 20
