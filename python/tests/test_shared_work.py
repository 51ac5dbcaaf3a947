"""Workers divide validations, evaluations, warm starts and scoring, with the results of one."""

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest
import torch
from clusters import JOB, KEYS, Cluster, Counter, Follower, counts, export, wait_until
from sklearn.metrics import roc_auc_score
from support import in_two_workers, psctl

import downpour

LABELS = [{"column": "click"}]
SCHEMA = {"dim": 2, "user": "user", "key": [{"columns": ["user", "item"]}], "label": LABELS}
ROWS = 100_000
IDS = np.random.default_rng(0).integers(20, size=(2, ROWS))
FRAME = pd.DataFrame({"user": IDS[0], "item": IDS[1], "click": IDS.sum(0) > 20})
METRICS = ["samples", "auc", "user_auc", "logloss", "calibration", "accuracy", "rmse"]


@pytest.fixture
def data(tmp_path):
    FRAME.to_parquet(tmp_path / "data.parquet")
    return tmp_path / "data.parquet"


class Meeting(downpour.models.DLRM):
    """Calls `meet` at its second batch in evaluation mode, and records what it scores."""

    def __init__(self, meet):
        super().__init__(SCHEMA, hidden=[4])
        self.meet = meet
        self.scored = []

    def forward(self, batch):
        logits = super().forward(batch)
        if not self.training:
            # The threads of a process take turns at their first batches.
            if len(self.scored) == 1:
                self.meet()
            self.scored.append(torch.stack([batch.labels, logits]))
        return logits


def assert_equal(report, alone):
    assert [report[name] for name in METRICS] == pytest.approx([alone[name] for name in METRICS])
    assert report["coverage"] == alone["coverage"]


def test_workers_score_each_validation_row_once(cluster, job, data):
    def work(job, barrier):
        model = Meeting(barrier.wait)
        job.optimizer(model)
        barrier.wait()
        history = job.fit(model, FRAME[:500], epochs=1, validation=data)
        return history["validation"], model.scored

    first, second = in_two_workers(cluster, job, work)
    [report] = first[0] + second[0]
    labels, logits = torch.cat(first[1] + second[1], 1)
    assert len(labels) == ROWS
    assert report["auc"] == pytest.approx(roc_auc_score(labels, logits), abs=1e-12)
    assert_equal(report, job.evaluate(data))
    manifest = data.parent / "saved" / job.name / job.save(data.parent / "saved") / "manifest.json"
    assert "evaluation/" not in manifest.read_text()


@pytest.mark.parametrize("victim", [1, 2], ids=["validator", "assistant"])
def test_rows_of_an_evicted_worker_count_once(cluster, job, data, victim):
    is_validating = threading.Event()
    both = threading.Barrier(2, timeout=60)

    def work(index):
        def meet():
            is_validating.set()
            both.wait()
            if index == victim:
                psctl(cluster, "worker", "evict", f"worker-{index}", "--job", job.name, "--yes")

        assert index == 1 or is_validating.wait(60)
        with cluster.job(job.name, worker=index) as own:
            history = own.fit(Meeting(meet), FRAME[:500], epochs=1, validation=data)
            assert_equal(*history["validation"], own.evaluate(data))

    with ThreadPoolExecutor(2) as pool:
        workers = {index: pool.submit(work, index) for index in (1, 2)}
    assert isinstance(workers.pop(victim).exception(), downpour.ClusterError)
    workers.popitem()[1].result()


def test_shared_evaluations_do_not_mix_their_predictions(cluster, job, data):
    def work(job, barrier):
        model = Meeting(barrier.wait)
        job.fit(model, FRAME[:500])
        barrier.wait()
        functions = [lambda batch, sign=sign: sign * model(batch) for sign in (1, -1)]
        options = {"outputs": "logits", "shared": "signed"}
        reports = [job.evaluate(data, predict=function, **options) for function in functions]
        assert torch.cat(model.scored, 1).shape[1] < 2 * ROWS
        own = int(job.is_chief)
        with pytest.raises(ValueError, match="give that function a name"):
            job.evaluate(data, predict=functions[own], shared=True)
        alone = job.evaluate(data, predict=functions[own], outputs="logits", shared=f"sign {own}")
        assert_equal(alone, reports[own])
        return reports

    for plain, negated in in_two_workers(cluster, job, work):
        assert (plain["samples"], negated["auc"]) == (ROWS, pytest.approx(1 - plain["auc"]))


def test_a_retriever_is_validated_on_all_rows(cluster, job, data):
    def work(job, barrier):
        model = downpour.models.TwoTower(SCHEMA, "item", output_dim=2)
        return job.fit(model, FRAME[:100], epochs=1, validation=data)["validation"]

    first, second = in_two_workers(cluster, job, work)
    assert [report["samples"] for report in first + second] == [ROWS]


def test_workers_copy_one_version_of_a_checkpoint(cluster, job, tmp_path):
    def build():
        return torch.nn.Sequential(downpour.nn.Embedding("t", 1024), torch.nn.Linear(1024, 1))

    source = build()
    job.optimizer(source)
    rows = np.random.default_rng(0).random((1200, 1024), np.float32)
    job.table("t").write(np.arange(1200), rows)
    job.save(tmp_path)
    name = f"{job.name}-warm"
    jobs = [cluster.job(name, worker=index, warm_start=tmp_path, shards=3) for index in range(2)]
    job.table("t").write(np.arange(100), -rows[:100])
    psctl(cluster, "checkpoint", "create", job.name, "--to", tmp_path)
    subprocess.check_call(
        ["psctl", "checkpoint", "delete", tmp_path, job.name, "--keep=1", "--yes"]
    )

    def work(warm):
        with warm:
            model = build()
            warm.optimizer(model)
            assert torch.equal(model[1].weight, source[1].weight)
            assert np.array_equal(warm.table("t").read(np.arange(1200)), rows)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, jobs))


def test_parts_of_the_files_are_scored_once(job, tmp_path):
    job.fit(downpour.models.DLRM(SCHEMA, hidden=[4]), FRAME[:100])
    job.export(tmp_path / "model")
    for day in range(3):
        (tmp_path / f"new/{day}").mkdir(parents=True)
        frame = FRAME[:5].assign(day=day, tag=None if day else "a")
        frame.to_parquet(tmp_path / f"new/{day}/data.parquet")
    rows = []
    for part in range(4):
        flags = f"--model model --data new/*/* --keep day,tag --part {part}/4"
        flags += f" --to scores/{part}.parquet"
        output = subprocess.check_output(f"psctl predict {flags} -o json".split(), cwd=tmp_path)
        rows.append(json.loads(output)["rows"])
    assert {0, 5} <= set(rows)
    assert len({tuple(pq.read_schema(path).types) for path in tmp_path.glob("scores/*")}) == 1
    assert pd.read_parquet(tmp_path / "scores").day.value_counts().to_dict() == {0: 5, 1: 5, 2: 5}


def test_an_earlier_checkpoint_is_exported(cluster, tmp_path):
    with cluster.job("earlier", checkpoints=tmp_path / "own", shards=1) as job:
        counter = Counter(job)
        counter.push([1])
        name = job.save()
        counter.push([2])
        exported = job.export(tmp_path / "model", weights_only=True, checkpoint=name)
    assert (exported["checkpoint"], exported["rows"]) == (name, 1)


def test_a_follower_reads_only_the_changes_of_a_full_checkpoint(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "own")
        counter = Counter(job)
        counter.push(list(range(5000)))
        export(job, tmp_path / "model")
        follower = Follower(tmp_path, tmp_path / "own", f"--model={tmp_path / 'model'}")
        try:
            for key in KEYS[:2]:
                counter.push([key])
                job.save()
                counter.push(KEYS[1:])
                cluster.psctl("checkpoint", "create", JOB, "--to", tmp_path / "own")
                wait_until(lambda: follower.counts() == counts(job))
            assert not list(follower.scratch.rglob("*.safetensors"))
        finally:
            follower.kill()


def test_a_checkpoint_of_many_tables_restores(cluster, job, tmp_path):
    names = [f"t{number}" for number in range(20)]
    job.optimizer(torch.nn.ModuleList(downpour.nn.Embedding(name, 1) for name in names))
    for value, changed in enumerate([names, names[:3]]):
        for name in changed:
            job.table(name).write([1], [[value]])
        job.save(tmp_path)
    with cluster.open(job.name, checkpoint=tmp_path) as restored:
        assert [restored.table(name).read([1]).item() for name in names] == [1] * 3 + [0] * 17
