"""The callbacks of `job.fit`, with the real clients of TensorBoard and Weights & Biases."""

import json
import os
import struct
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest
from clusters import wait_until
from support import SCHEMA, Net, write_clicks

import downpour
from downpour.callbacks import Callback

OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "DO_NOT_TRACK": "1"}


class Calls(Callback):
    def __init__(self, failing=None):
        self.failing = failing
        self.calls = []
        self.events = defaultdict(list)

    def note(self, method):
        self.calls.append(method)
        if method == self.failing:
            raise OSError("the disk is full")

    def on_start(self, start):
        self.start = start
        self.note("on_start")

    def on_metrics(self, event):
        self.events[event.kind].append(event)
        self.note("on_metrics")

    def on_end(self):
        self.note("on_end")


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet")


def lines_of(path):
    # A worker may be writing its last line.
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def test_callback_gets_the_curves_of_each_call(job, clicks, tmp_path):
    model, first, second = Net(), Calls(), Calls()
    options = {"batch_size": 100, "log_every": "3steps", "log_dir": tmp_path, "validation": clicks}
    history = job.fit(model, clicks, SCHEMA, epochs=1, callbacks=[first], **options)
    job.fit(model, clicks, epochs=1, callbacks=[second], **options)
    assert (first.start.step, second.start.step, second.start.id) == (0, 8, first.start.id)
    assert [first.calls[0], first.calls[-1]] == ["on_start", "on_end"]
    intervals = first.events["train"] + second.events["train"]
    assert [event.step for event in intervals] == [3, 6, 8, 11, 14, 16]
    losses = [line["loss"] for line in lines_of(tmp_path / "metrics.jsonl")]
    assert [event.metrics["loss"] for event in intervals] == losses
    [validated] = first.events["validation"]
    assert (validated.step, validated.validation.is_best) == (8, True)
    assert validated.metrics["validation/auc"] == pytest.approx(history["validation"][0]["auc"])
    assert first.events["tables"][-1].metrics == {"rows/t": len(job.table("t").to_numpy()[0])}
    curves = history.to_pandas("curves")
    assert curves[curves["metric"] == "loss"]["value"].tolist() == losses[:3]


def test_failing_callbacks_are_reported_and_the_model_saved(cluster, clicks, tmp_path, caplog):
    callbacks = [Calls("on_start"), Calls("on_metrics"), Calls("on_end"), Calls()]
    options = {"epochs": 2, "validation": clicks, "callbacks": callbacks}
    with cluster.job("failing-callbacks", shards=2, checkpoints=tmp_path / "saved") as job:
        history = job.fit(Net(), clicks, SCHEMA, **options)
        auc = job.evaluate(clicks)["auc"]
    cluster.delete_job(job.name)
    assert callbacks[0].calls == ["on_start"]
    assert callbacks[1].calls == callbacks[2].calls == callbacks[3].calls
    for method in ("on_start", "on_metrics", "on_end"):
        problem = (
            f"the callback Calls.{method} has raised OSError('the disk is full') at {__file__}"
        )
        assert caplog.text.count(problem) == str(history).count(problem) == 1
    with cluster.open(job.name, checkpoint=tmp_path / "saved") as saved:
        saved.attach(Net())
        assert saved.evaluate(clicks)["auc"] == auc


def test_callbacks_end_after_a_failure_of_training(job, clicks):
    model, callback = Net(), Calls()

    def loss(batch):
        if job.progress == 300:
            raise KeyboardInterrupt
        return model(batch).square().mean()

    with pytest.raises(KeyboardInterrupt):
        job.fit(model, clicks, SCHEMA, batch_size=100, loss=loss, callbacks=[callback])
    assert [event.step for event in callback.events["train"]] == [3]
    assert callback.calls[-1] == "on_end"


def test_callback_may_evaluate_the_model(job, clicks):
    scores = []

    class Evaluating(Callback):
        def on_metrics(self, event):
            if event.kind == "train":
                scores.append(job.evaluate(clicks)["samples"])

    options = {"batch_size": 200, "log_every": "2steps", "callbacks": [Evaluating()]}
    history = job.fit(Net(), clicks, SCHEMA, **options)
    assert (scores, job.progress, history.warnings) == ([800, 800], 800, [])


@pytest.mark.full
def test_callback_gets_the_windows_of_a_stream(job, tmp_path):
    write_clicks(tmp_path / "clicks.parquet")

    class Stopping(Calls):
        def on_metrics(self, event):
            super().on_metrics(event)
            if event.kind == "stream":
                raise KeyboardInterrupt
            write_clicks(tmp_path / "_next", seed=len(self.calls))
            (tmp_path / "_next").rename(tmp_path / f"more-{len(self.calls):06}.parquet")

    callback = Stopping()
    stream = downpour.Stream(tmp_path, window="1s")
    with pytest.raises(KeyboardInterrupt):
        job.fit(Net(), stream, SCHEMA, batch_size=400, log_every="1steps", callbacks=[callback])
    window = callback.events["stream"][0]
    assert window.step > 0 and "stream/lag_records" in window.metrics


def test_mistakes_are_refused_before_training(job, clicks, monkeypatch):
    for callbacks in (Calls(), [Calls], [print]):
        with pytest.raises(TypeError, match=r"callbacks? must be"):
            job.fit(Net(), clicks, SCHEMA, callbacks=callbacks)
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ModuleNotFoundError, match="pip install wandb"):
        downpour.callbacks.WeightsAndBiases()


def work(phase):
    """Runs in each worker process of the next test."""
    callbacks = [downpour.callbacks.TensorBoard("runs"), downpour.callbacks.WeightsAndBiases()]
    options = {"batch_size": 50, "log_every": "3steps", "validation": "clicks.parquet"}

    def wait_for_the_stop(model, arguments):
        if phase == "first" and model.training and arguments[0].epoch == 2:
            Path(f"waiting-{downpour.worker_index()}").touch()
            time.sleep(600)

    model = Net()
    model.register_forward_pre_hook(wait_for_the_stop)
    with downpour.connect() as cluster:
        job = cluster.job("logged", shards=2, checkpoints="saved")
        options["log_dir"] = f"worker-{job.worker}"
        Path(f"joined-{job.worker}").touch()
        history = job.fit(model, "clicks.parquet", SCHEMA, epochs=4, callbacks=callbacks, **options)
        assert not any("callback" in message for message in history.warnings)


def read_tensorboard(directory):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    # Without purging, the reader would also show the points that were written twice.
    reader = EventAccumulator(str(directory), {"scalars": 0}, purge_orphaned_data=False).Reload()
    return {
        name: [(point.step, point.value) for point in reader.Scalars(name)]
        for name in reader.Tags()["scalars"]
    }


def test_a_call_that_trains_nothing_leaves_the_curves(cluster, job, clicks, tmp_path):
    pytest.importorskip("tensorboard")
    callbacks = [downpour.callbacks.TensorBoard(tmp_path / "runs")]
    job.fit(Net(), clicks, SCHEMA, callbacks=callbacks)
    job.close()
    [file] = (tmp_path / "runs" / job.name).iterdir()
    with cluster.job(job.name, fresh=False) as again:
        assert not again.fit(Net(), clicks, SCHEMA, callbacks=callbacks)["train"]
    assert list(file.parent.iterdir()) == [file]


def test_the_name_of_a_job_does_not_leave_the_folder_of_the_curves(cluster, clicks, tmp_path):
    pytest.importorskip("tensorboard")
    with cluster.job("../outside", shards=1) as job:
        job.fit(
            Net(), clicks, SCHEMA, callbacks=[downpour.callbacks.TensorBoard(tmp_path / "runs")]
        )
    cluster.delete_job(job.name)
    [file] = tmp_path.rglob("events.*")
    assert file.parent == tmp_path / "runs/%2E%2E/outside"


def wandb_records(path):
    """Yields the records of an offline run, whose file is a LevelDB log behind a short header."""
    from wandb.proto.wandb_internal_pb2 import Record

    block_bytes, header_bytes, ends_record = 32768, 7, (1, 4)
    content = path.read_bytes()
    position = header_bytes
    record = b""
    while position + header_bytes <= len(content):
        if (left := block_bytes - position % block_bytes) < header_bytes:
            position += left
            continue
        _, length, kind = struct.unpack_from("<IHB", content, position)
        position += header_bytes + length
        record += content[position - length : position]
        if kind in ends_record:
            yield Record.FromString(record)
            record = b""


def read_wandb(directory):
    curves, ids = defaultdict(list), []
    for path in sorted(directory.glob("offline-run-*/*.wandb")):
        ids.append(path.stem)
        for record in wandb_records(path):
            row = {
                item.key or "/".join(item.nested_key): json.loads(item.value_json)
                for item in record.history.item
            }
            for name, value in row.items():
                if not name.startswith("_") and name != "job_steps":
                    curves[name].append((row["job_steps"], value))
    return curves, ids


@pytest.mark.full
def test_three_workers_give_one_curve_across_a_resume(cluster, clicks, tmp_path, monkeypatch):
    folders = {f"WANDB_{name}_DIR": str(tmp_path) for name in ("CACHE", "CONFIG", "DATA")}
    for name, value in (OFFLINE | folders).items():
        monkeypatch.setenv(name, value)
    write_clicks(clicks, rows=2000)

    def start(stack, index, phase):
        variables = {"DOWNPOUR_COORDINATORS": cluster.address, "DOWNPOUR_WORKERS": "3"}
        variables["DOWNPOUR_WORKER"] = str(index)
        command = [sys.executable, __file__, phase]
        worker = subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables)
        stack.callback(worker.kill)
        return worker

    def validations():
        files = tmp_path.glob("worker-*/evaluations.jsonl")
        lines = {line["validation"]: line for path in files for line in lines_of(path)}
        return [line for _, line in sorted(lines.items())]

    with ExitStack() as stack:
        # The chief is late, and the others must not train without it.
        workers = [start(stack, index, "first") for index in (1, 2)]
        wait_until(lambda: any(tmp_path.glob("joined-*")))
        workers.append(start(stack, 0, "first"))
        wait_until((tmp_path / "waiting-0").exists, 300)
        for worker in workers:
            worker.terminate()
        assert [worker.wait(120) for worker in workers] == [143] * 3
        with cluster.open("logged") as stopped:
            stopped.save(tmp_path / "saved")
        cluster.delete_job("logged")
        workers = [start(stack, index, "resumed") for index in range(3)]
        assert [worker.wait(300) for worker in workers] == [0] * 3
    cluster.delete_job("logged")

    board = read_tensorboard(tmp_path / "runs/logged")
    steps, losses = zip(*board["loss"], strict=True)
    assert list(steps) == sorted(set(steps))
    logged = [line["loss"] for line in lines_of(tmp_path / "worker-0/metrics.jsonl")]
    assert losses == pytest.approx(logged)
    steps, scores = zip(*board["validation/auc"], strict=True)
    assert list(steps) == [40, 80, 120, 160]
    assert scores == pytest.approx([line["auc"] for line in validations()])
    curves, ids = read_wandb(tmp_path / "wandb")
    assert len(ids) == 2 and len(set(ids)) == 1
    assert curves.keys() == board.keys()
    for name, points in board.items():
        assert curves[name] == [pytest.approx(point) for point in points]


if __name__ == "__main__":
    work(sys.argv[1])
