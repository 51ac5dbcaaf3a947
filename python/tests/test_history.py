"""A program that trains on many datasets in turn trains each once, however long its history."""

import logging
import time

import numpy as np
import pandas as pd
import pytest

import downpour

SCHEMA = {"dim": 1, "key": [{"column": "id", "raw": True}], "label": [{"column": "click"}]}
ROWS = 4


class Program:
    """Adds 1 to the row of each record of some hourly files. Each run opens the job anew."""

    def __init__(self, cluster, name, folder, hours):
        self.cluster = cluster
        self.name = name
        self.location = folder / "checkpoints"
        self.files = [folder / f"{hour}.parquet" for hour in range(hours)]
        for hour in range(hours):
            self.write(hour, first_id=hour * ROWS)

    def write(self, hour, first_id):
        ids = np.arange(first_id, first_id + ROWS)
        pd.DataFrame({"id": ids, "click": ids % 2}).to_parquet(self.files[hour])

    def run(self, hours, *, is_warm=False, stops_in=None):
        """Returns the seconds of each hour's loop. Afterward, only the checkpoints are left."""
        options = {"fresh": True, "warm_start": self.location / self.name} if is_warm else {}
        seconds = {}
        with self.cluster.job(self.name, shards=1, checkpoints=self.location, **options) as job:
            table = downpour.nn.Embedding("id", 1, init=downpour.init.Constant(0.0))
            optimizer = job.optimizer(table, sparse=downpour.optim.SGD(lr=1.0))
            for hour in hours:
                started = time.perf_counter()
                for batch in job.loader(self.files[hour], SCHEMA, batch_size=ROWS // 2):
                    optimizer.zero_grad()
                    table(batch["id"]).sum().neg().backward()
                    optimizer.step()
                    if hour == stops_in:
                        break
                seconds[hour] = time.perf_counter() - started
            job.save()
            self.counts = job.table("id").read(np.arange(len(self.files) * ROWS))[:, 0].tolist()
        self.cluster.delete_job(self.name)
        return seconds


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("hours", [10, pytest.param(1000, marks=pytest.mark.full)])
def test_restarts_and_a_warm_start_train_each_hour_once(cluster, tmp_path, caplog, hours):
    caplog.set_level(logging.ERROR, "downpour")
    program = Program(cluster, f"hourly-{hours}", tmp_path, hours)
    first, second, third = (hours * tenths // 10 for tenths in (1, 7, 8))
    training = program.run(range(first + 1), stops_in=first)
    for begin, end in [(first, second), (second, third), (third, hours)]:
        seconds = program.run(range(end), is_warm=begin == second)
        training |= {hour: seconds[hour] for hour in range(begin, end)}
        assert program.counts == [1] * end * ROWS + [0] * (hours - end) * ROWS
    skipping = program.run(range(hours))
    assert program.counts == [1] * hours * ROWS
    ratio = sum(skipping.values()) / sum(training.values())
    print(f"\nskipping {hours} datasets took {ratio:.3f} of the time of their training")
    for part in (range(first), range(second - first, second)):
        trained, skipped = (np.median([one[hour] for hour in part]) for one in (training, skipping))
        print(f"hours {part[0]} to {part[-1]}: {trained:.4f} s to train, {skipped:.4f} s to skip")
    # A few datasets take too little time to compare.
    assert ratio < 0.1 or hours < 1000


def test_the_history_outlasts_several_warm_starts(cluster, tmp_path, caplog):
    program = Program(cluster, "warm-history", tmp_path, 4)
    program.run(range(2))
    program.run([], is_warm=True)
    program.run(range(3), is_warm=True)
    program.run(range(4), is_warm=True)
    assert program.counts == [1] * 4 * ROWS
    assert "is now trained again" not in caplog.text
    # A program that begins with the last data means to train its new model on that.
    program.run([3], is_warm=True)
    assert program.counts == [1] * 3 * ROWS + [2] * ROWS
    assert "is now trained again" in caplog.text


def test_a_warm_start_trains_new_rows_under_an_old_path(cluster, tmp_path):
    program = Program(cluster, "rewritten-history", tmp_path, 3)
    program.run(range(2))
    program.write(0, first_id=2 * ROWS)
    program.run([0], is_warm=True)
    assert program.counts == [1] * 3 * ROWS


def test_a_warm_start_warns_of_an_unfinished_dataset(cluster, tmp_path, caplog):
    program = Program(cluster, "unfinished-history", tmp_path, 2)
    program.run(range(2), stops_in=1)
    program.run(range(2), is_warm=True)
    assert sorted(program.counts) == [1] * (ROWS + ROWS // 2) + [2] * (ROWS // 2)
    assert "saved in the middle of a dataset" in caplog.text
