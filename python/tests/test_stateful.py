"""Draws sequences of user actions against real processes, with a dictionary as the oracle.

After each action, the live job, a restore, an export and a follower must agree with the oracle, and
the user's own files must be untouched. `STATEFUL_SEQUENCES` sets the length of the full run.
"""

import copy
import itertools
import json
import logging
import os
import re
import shutil
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import clusters
import pandas as pd
import pytest
import torch
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Follower,
    counts,
    current,
    doomed,
    export,
    listed,
    push_late,
    run_psctl,
    steps_in_groups,
    wait_until,
)
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from stateful_models import DIM, SCHEMA, Counter, Model, OwningCounter, items, owned, scores, seen
from support import stored

import downpour
from downpour._evaluation import _evaluate, _retrieval
from downpour._export import _graph
from downpour.data import _signature

LOCATIONS = ("own", "other")
FOREIGN_FILES = ("notes.txt", f"{JOB}/2024-01-15/day.csv", f"{JOB}/1/manifest.json")
NO_MEMORY = "no memory for new keys"

some_keys = st.lists(st.sampled_from(KEYS), min_size=1, unique=True)
locations = st.sampled_from(LOCATIONS)


class Lifecycle(RuleBasedStateMachine):
    server_flags = ()

    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.root = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.own = self.root / "own"
        self.numbers = itertools.count()
        #: The model in every checkpoint of each location, in the order of saving.
        self.saved = {location: {} for location in LOCATIONS}
        #: The name of the current checkpoint of each location.
        self.current = {}
        #: The locations whose files may have changed since they were last restored and exported.
        self.unchecked = set()
        #: The model that the channel `live` of each location serves.
        self.served = {}
        #: Whether that channel of the job's own location is pinned.
        self.is_pinned = False
        #: Each state dict that was taken, with its model.
        self.state_dicts = []
        #: The keys of each file in the folder that the job reads as a stream.
        self.arrived = []

    def teardown(self):
        error = sys.exc_info()[1]
        if isinstance(error, Exception):
            # Hypothesis reports a failure that does not recur as inconsistent data generation.
            logging.error("the sequence has failed", exc_info=error)
        try:
            self.stack.close()
        finally:
            if isinstance(error, SystemExit):
                # SIGTERM raises it, and Hypothesis would take it for such a failure.
                raise KeyboardInterrupt from error

    @initialize(
        replicas=st.integers(1, 2),
        compression=st.sampled_from(["on", "off"]),
        kind=st.sampled_from([OwningCounter, Counter]),
        disk=st.booleans(),
    )
    def start(self, replicas, compression, kind, disk):
        self.kind = kind
        self.has_disk = disk
        for path in self.foreign_files():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("mine")
        self.replicas = replicas
        self.compression = compression
        self.cluster = self.new_cluster()
        self.follower = Follower(self.root, self.own)
        self.stack.callback(self.follower.kill)
        self.start_fresh(warm=False)

    def new_cluster(self):
        cluster = Cluster(self.root, 2, self.server_flags, disk=self.has_disk)
        return self.stack.enter_context(cluster)

    def foreign_files(self):
        return [self.root / location / name for location in LOCATIONS for name in FOREIGN_FILES]

    def join(self, **options):
        self.cluster.leave()
        options["compression"] = self.compression
        if options.get("warm_start"):
            # A position inside a task needs the number of shards that its checkpoint has.
            options["shards"] = None
        self.job = self.cluster.job(self.own, replicas=self.replicas, keep_checkpoints=2, **options)
        self.counter = self.kind(self.job, DIM)
        self.is_frozen = False

    def model_in(self, location):
        return self.saved[location][self.current[location]]

    def record(self, location, name):
        """Notes that the live model has become the current one of a location."""
        assert self.saved[location].setdefault(name, self.live) == self.live
        self.current[location] = name
        self.unchecked.add(location)
        self.recoverable = self.live
        is_followed = self.served.get(location, self.live).life == self.live.life
        if is_followed and not (location == "own" and self.is_pinned):
            self.served[location] = self.live

    def change(self, rows):
        self.live = replace(self.live, rows=self.live.rows | rows)

    def count(self, keys, times=1, is_seen=True):
        """Notes that the job has taken steps for some distinct keys."""
        if not self.is_frozen:
            self.change({key: self.live.rows.get(key, 0) + times for key in keys})
        pairs = zip(KEYS, self.live.seen, strict=True)
        seen = tuple(old + times * (is_seen and key in keys) for key, old in pairs)
        self.live = replace(self.live, seen=seen, progress=self.live.progress + times * len(keys))

    @rule(keys=some_keys)
    def train(self, keys):
        self.counter.push(keys)
        self.count(keys)

    @rule(keys=some_keys)
    def train_in_evaluation_mode(self, keys):
        self.counter.eval().push(keys, times=2)
        self.counter.train()
        self.count(keys, 2, is_seen=False)

    @rule(keys=some_keys, has_loader=st.booleans())
    def fail_after_training(self, keys, has_loader):
        loader = self.job.loader({"key": keys}, SCHEMA, 4, seed=next(self.numbers))
        with suppress(FileNotFoundError), self.job:
            for batch in loader if has_loader else [{"key": keys}]:
                self.counter.push(batch["key"])
            raise FileNotFoundError
        self.count(keys)
        self.record("own", current(self.own))
        self.join()

    @rule(keys=some_keys, first_steps=st.integers(0, 3))
    def train_a_file_in_two_workers(self, keys, first_steps):
        number = next(self.numbers)
        path = self.root / f"day-{number}.parquet"
        pd.DataFrame({"key": keys * 2}).to_parquet(path)

        def work(job, counter, steps):
            with closing(iter(job.loader(path, SCHEMA, 4, seed=number))) as batches:
                for batch in itertools.islice(batches, steps):
                    counter.push(batch["key"])

        with self.cluster.connection.job(JOB, worker=1, fresh=False) as other:
            counter = self.kind(other, DIM)
            counter.table.requires_grad_(not self.is_frozen)
            work(other, counter, first_steps)
        work(self.job, self.counter, None)
        self.count(keys, 2)
        # Otherwise the cluster saves the finished run by itself, some time after its workers leave.
        self.record("own", self.job.save())

    @rule(
        fault=st.sampled_from(["evict", "restore", "lose a server"]),
        size=st.integers(2, 7),
        has_lists=st.booleans(),
    )
    def change_the_batch_size_after_a_fault(self, fault, size, has_lists):
        data = {"key": list(KEYS), "pair": [(key - KEYS[0]) // 2 for key in KEYS]}
        schema = SCHEMA | {"group": "pair"} if has_lists else SCHEMA
        options = {"seed": next(self.numbers), "pipeline_depth": 1}
        self.join()
        with doomed(self.job.loader(data, schema, 5, **options)) as batches:
            self.counter.push(next(batches)["key"])
            self.fail(fault)
        self.join()
        for batch in self.job.loader(data, schema, size, **options):
            assert not has_lists or batch.groups[::2].equal(batch.groups[1::2])
            self.counter.push(batch["key"])
        self.count(KEYS)
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())

    @rule(
        fault=st.sampled_from(["evict", "restore", "lose a server"]),
        mode=st.sampled_from(["async", "sync", "hybrid"]),
        look_ahead=st.integers(0, 2),
        groups=st.sampled_from([(1, 1), (2, 2), (2, 3), (3, 1), (3, 2)]),
    )
    def group_batches_across_a_fault(self, fault, mode, look_ahead, groups):
        options = {"seed": next(self.numbers), "pipeline_depth": 1}

        def start():
            self.join()
            self.job.consistency = mode
            loader = self.job.loader({"key": list(KEYS)}, SCHEMA, 2, **options)
            loader.look_ahead = look_ahead
            return loader

        with doomed(start()) as batches:
            next(steps_in_groups(self.counter, batches, look_ahead, groups[0]))
            self.fail(fault)
        loader = start()
        list(steps_in_groups(self.counter, loader, look_ahead, groups[1]))
        self.job.consistency = "async"
        self.count(KEYS)
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())

    @rule(deadly=st.sampled_from(KEYS), size=st.integers(2, 7))
    def meet_a_record_that_kills_its_worker(self, deadly, size):
        options = {"seed": next(self.numbers), "pipeline_depth": 1}

        def survives():
            self.join()
            with doomed(self.job.loader({"key": list(KEYS)}, SCHEMA, size, **options)) as batches:
                for batch in batches:
                    if deadly in batch["key"]:
                        self.fail("evict")
                        return False
                    self.counter.push(batch["key"])
            return True

        assert [survives() for _ in range(5)] == [False] * 4 + [True]
        self.count([key for key in KEYS if key != deadly])
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())

    @rule(keys=some_keys)
    def fetch_ahead_and_validate(self, keys):
        validation = downpour.Validation(lambda: {"auc": 0.5})
        options = {"epochs": 2, "seed": next(self.numbers), "validation": validation}
        loader = self.job.loader({"key": keys * 2}, SCHEMA, len(keys), **options)
        loader.look_ahead = 1
        for batch, _ in itertools.pairwise(itertools.chain(loader, [None])):
            self.counter.push(batch["key"])
        self.count(keys, 4)
        self.record("own", self.job.save())

    @rule(keys=some_keys, is_evicted=st.booleans())
    def evaluate_beside_training(self, keys, is_evicted):
        data = {"key": keys * 8, "count": [0.0] * 8 * len(keys)}
        schema = SCHEMA | {"label": [{"column": "count", "objective": "regression"}]}
        has_ended = threading.Event()
        shown = set()

        def work():
            while not has_ended.is_set():
                self.train(keys)

        def predict(batch):
            scores = counter(batch["key"])
            shown.update(zip(batch["key"].tolist(), scores.tolist(), strict=True))
            if is_evicted:
                self.cluster.evict_workers(only_latest=True)
                held = self.live.progress
                wait_until(lambda: training.done() or self.live.progress > held)
                raise MemoryError
            return scores

        before = self.live
        with (
            suppress(MemoryError),
            ThreadPoolExecutor(1) as pool,
            self.cluster.connection.job(JOB, worker=1, fresh=False) as other,
        ):
            counter = self.kind(other, DIM)
            training = pool.submit(work)
            try:
                wait_until(lambda: training.done() or self.live != before)
                # This is `job.evaluate`, which would refuse a label that the job's schema lacks.
                loader = other.loader(data, schema, 2, train=False, check_schema=False)
                report = _evaluate.evaluate(other._worker, loader, _retrieval.Options(), predict)
            finally:
                has_ended.set()
                training.result()
            assert report["version"].startswith("step-")
        # Each step has all keys, so one model has added the same to each.
        assert len({score - before.rows.get(key, 0) for key, score in shown}) == 1

    @rule()
    def average_stale_steps(self):
        rule = downpour.optim.Adagrad(1.0)
        # A job that was opened with `fresh=True` would refuse a second model.
        self.join()
        with self.cluster.connection.job(JOB, worker=1, fresh=False) as other:
            push_late(self.kind(self.job, DIM, rule), self.kind(other, DIM, rule))
        self.count(KEYS, 4 + 4 * 3)
        name = self.job.save()
        with self.cluster.connection.open(JOB, checkpoint=self.own) as restored:
            assert counts(restored) == counts(self.job), name
        # The oracle cannot predict an average. Nothing of it may outlast an assignment.
        self.write_rows(list(KEYS), 3)
        self.join()
        self.forget_checkpoints_of_this_life()
        self.train_and_save("own", full=False)

    def arrive(self, keys, **options):
        """Adds a file to the stream, and returns the stream."""
        folder = self.root / "stream"
        folder.mkdir(exist_ok=True)
        number = len(self.arrived)
        # In the order of an earlier file, the rows would be refused as a copy.
        rows = pd.DataFrame({"key": keys * 3}).sample(frac=1, random_state=number)
        rows.to_parquet(folder / f"{number}.parquet")
        self.arrived.append(keys * 3)
        return downpour.Stream(folder, follow=False, **options)

    def lag_records(self):
        shown = self.cluster.psctl("stream", "show", JOB, "-o", "json")
        return json.loads(shown.stdout)["lag_records"]

    def is_bounded(self):
        tables = json.loads(self.cluster.psctl("table", "list", JOB, "-o", "json").stdout)
        [storage] = [table["storage"] for table in tables if table["name"] == "t"]
        return {storage["max_rows"], storage["expire_after"]} != {"none"}

    def catch_up(self, stream, batch_size):
        admitted = stored(self.job) if self.is_frozen and self.is_bounded() else KEYS
        for batch in self.job.loader(stream, SCHEMA, batch_size):
            self.counter.learn(batch)
        for key in itertools.chain(*self.arrived[self.live.streamed :]):
            self.count([key])
            if key in admitted:
                self.live = replace(self.live, items=sorted([*self.live.items, key]))
        self.live = replace(self.live, streamed=len(self.arrived))

    @rule(
        keys=some_keys,
        fault=st.sampled_from([None, "evict", "restore", "lose a server"]),
        batch_size=st.integers(2, 5),
    )
    def train_what_has_arrived(self, keys, fault, batch_size):
        stream = self.arrive(keys)
        if fault:
            self.join()
            with doomed(self.job.loader(stream, SCHEMA, 2, pipeline_depth=1)) as batches:
                self.interrupt(batches, fault)
            self.join()
        self.catch_up(stream, batch_size)
        name = self.job.save()
        if fault:
            self.forget_checkpoints_of_this_life()
        self.record("own", name)

    @rule(keys=some_keys, remedy=st.sampled_from(["accept", "skip", "seek"]))
    def withhold_and_decide(self, keys, remedy):
        self.train_what_has_arrived(keys, None, 8)
        good = self.live
        # Too few samples for a window leave the checkpoint withheld, as a breach does.
        self.catch_up(self.arrive(keys, min_auc=0.7), 8)
        self.job.save()
        self.check_follower()
        if remedy == "accept":
            self.cluster.psctl("checkpoint", "accept", JOB)
        else:
            self.cluster.leave()
            self.cluster.psctl("checkpoint", "restore", self.own, JOB, "--replace", "--yes")
            self.leave_out_the_rest(remedy)
            self.live = replace(good, streamed=len(self.arrived))
            self.join()
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())
        self.check_follower()
        # This removes the limit, which the other actions do not expect.
        self.forget_checkpoints_of_this_life()
        self.train_what_has_arrived(keys, None, 8)

    def leave_out_the_rest(self, command):
        times = ["now"] if command == "seek" else ["--from=1d", "--until=now"]
        self.cluster.psctl("stream", command, JOB, *times)

    @rule(keys=some_keys, way=st.sampled_from(["leave", "warm start"]), is_killed=st.booleans())
    def carry_the_position_over(self, keys, way, is_killed):
        self.join()
        stream = self.arrive(keys)
        with doomed(self.job.loader(stream, SCHEMA, 2, pipeline_depth=1)) as batches:
            if is_killed:
                self.interrupt(batches, "evict")
            else:
                self.counter.learn(next(batches))
                batches.close()
                self.job.save()
        self.cluster.leave()
        self.forget_checkpoints_of_this_life()
        assert self.lag_records() > 0
        if way == "leave":
            self.cluster.psctl("stream", "leave", JOB)
            self.join()
            assert list(self.job.loader({"key": keys}, SCHEMA, seed=next(self.numbers)))
        else:
            self.join(fresh=True, warm_start=self.own / JOB)
            # `catch_up` counts the first batch too, which the earlier job has trained.
            self.live = replace(self.live, life=next(self.numbers), item_id="key", progress=-2)
        self.catch_up(stream, 2)
        assert self.lag_records() == 0
        self.export(negated=False)
        self.promote()

    @rule()
    def promote(self):
        run_psctl("model", "promote", self.own, JOB)
        self.is_pinned = False
        self.served["own"] = self.model_in("own")
        self.unchecked.add("own")

    @rule(command=st.sampled_from(["pin", "rollback"]))
    def hold_a_version(self, command):
        if command == "rollback":
            self.train_and_save("own", full=False)
            self.promote()
            earlier = self.served["own"]
            self.train_and_save("own", full=False)
            self.served["own"] = earlier
        run_psctl("model", command, self.own, JOB)
        self.is_pinned = True

    @rule(location=locations, keep=st.integers(1, 2))
    def delete_old_checkpoints(self, location, keep):
        location = location if self.saved[location] else "own"
        assert self.delete(location, f"--keep={keep}").returncode == 0

    @rule(location=locations, age=st.integers(0, 5))
    def delete_a_checkpoint(self, location, age):
        location = location if self.saved[location] else "own"
        status = run_psctl("model", "status", self.root / location, JOB, "-o", "json")
        [live] = json.loads(status.stdout)
        refusal = self.delete(location, f"--checkpoint={live['version']}")
        assert "needed by the channel live" in refusal.stderr
        # Without the current checkpoint, the oracle would not know what a resume gets.
        others = [name for name in self.saved[location] if name != self.current[location]]
        if others:
            result = self.delete(location, f"--checkpoint={others[-1 - age % len(others)]}")
            assert result.returncode == 0 or re.search("needed by|in use|not found", result.stderr)

    def delete(self, location, flag):
        """Runs `psctl checkpoint delete`, and returns its result."""
        command = ["checkpoint", "delete", self.root / location, JOB, flag, "--yes", "-o", "json"]
        result = run_psctl(*command, check=False)
        if result.returncode == 0:
            kept = {*self.retained(location), self.current[location]}
            kept -= set(json.loads(result.stdout))
            saved = self.saved[location]
            self.saved[location] = {name: saved[name] for name in saved if name in kept}
            self.unchecked.add(location)
            # A running server would hide the loss of its version.
            self.kill_follower()
        return result

    def retained(self, location):
        """Returns the last two checkpoints of every life, which retention must have kept."""
        by_life = {}
        for name, model in self.saved[location].items():
            by_life.setdefault(model.life, []).append(name)
        return [name for names in by_life.values() for name in names[-2:]]

    def interrupt(self, batches, fault):
        """Makes the job train the first step of a task again."""
        self.counter.learn(next(batches))
        self.fail(fault)

    def fail(self, fault):
        name = self.job.save()
        if fault == "evict":
            self.cluster.evict_workers()
        elif fault == "restore":
            self.cluster.restore(self.own, name)
        else:
            self.cluster.lose_shards(self.cluster.servers[: self.replicas])

    def forget_checkpoints_of_this_life(self):
        self.saved["own"] = {
            name: model for name, model in self.saved["own"].items() if model.life != self.live.life
        }

    @rule(keys=some_keys, value=st.integers(0, 50))
    def write_rows(self, keys, value):
        self.job.table("t").write(keys, [[float(value)] * DIM] * len(keys))
        self.change(dict.fromkeys(keys, value))

    @rule(keys=some_keys, value=st.integers(0, 50))
    def import_rows(self, keys, value):
        path = self.root / f"vectors-{next(self.numbers)}.parquet"
        pd.DataFrame({"id": keys, "vector": [[float(value)] * DIM] * len(keys)}).to_parquet(path)
        self.cluster.psctl("table", "import", JOB, "t", "--from", path, "--keys")
        self.change(dict.fromkeys(keys, value))
        self.record("own", current(self.own))
        self.record("own", self.job.save())

    def forget_rows(self, keys, found):
        assert found == len(self.live.rows.keys() & keys)
        rows = {key: count for key, count in self.live.rows.items() if key not in keys}
        items = [key for key in self.live.items if key not in keys]
        self.live = replace(self.live, rows=rows, items=items)
        assert stored(self.job) == sorted(rows)

    @rule(keys=some_keys)
    def delete_rows(self, keys):
        self.forget_rows(keys, self.job.table("t").delete(keys))
        self.record("own", current(self.own))
        self.record("own", self.job.save())

    @rule(keys=some_keys)
    def hold_a_push_across_a_deletion(self, keys):
        self.counter.optimizer.zero_grad()
        (self.counter.unused.sum() - self.counter.table(torch.as_tensor(KEYS)).sum()).backward()
        flags = ["--integers=keys", "--yes", "-o", "json"]
        found = json.loads(self.cluster.psctl("table", "delete", JOB, "t", *keys, *flags).stdout)
        self.counter.optimizer.step()
        new = set() if self.is_frozen else set(keys) - self.live.rows.keys()
        self.count(KEYS)
        self.forget_rows(keys, found["rows"] + len(new))
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())

    @rule(keys=some_keys)
    def purge_rows(self, keys):
        flags = ["--integers=keys", "--yes", "-o", "json"]
        result = self.cluster.psctl("table", "purge", JOB, "t", *keys, *flags, check=False)
        report = json.loads(result.stdout)
        self.forget_rows(keys, report["rows"])
        self.record("own", report["checkpoint"])
        kept = {entry["checkpoint"] for entry in report["kept"]}
        assert result.returncode == bool(kept)
        saved = self.saved["own"]
        for name in {entry["checkpoint"] for entry in listed(self.own)} & saved.keys() - kept:
            assert not saved[name].rows.keys() & keys
        left = set(self.retained("own")) - set(report["removed"])
        self.saved["own"] = {name: saved[name] for name in saved if name in left}

    @rule(column=st.sampled_from(["key", "sku"]))
    def declare_a_signature(self, column):
        _signature.store(self.job._native, downpour.Signature(ids={"item": column}))
        self.live = replace(self.live, item_id=column)
        self.train_and_save("own", full=False)

    @rule()
    def freeze_or_unfreeze(self):
        self.is_frozen = not self.is_frozen
        self.counter.table.requires_grad_(not self.is_frozen)
        self.train(KEYS)

    @rule(setting=st.sampled_from(["--max-rows=1000", "--max-rows=100", "--expire-after=30d"]))
    def change_storage(self, setting):
        self.cluster.psctl("table", "set", JOB, "t", setting, "--yes")

    @rule(choice=st.integers(0, 2))
    def reshard(self, choice):
        self.train(KEYS[::3])
        present = self.cluster.describe()["shards"]
        shards = [count for count in (3, 4, 5, 8) if count != present][choice]
        self.cluster.psctl("job", "reshard", JOB, shards, "--to", self.own)
        assert self.cluster.describe()["shards"] == shards
        # The job was saved twice, which is all that retention keeps.
        self.forget_checkpoints_of_this_life()
        self.record("own", current(self.own))

    @rule(location=locations, full=st.booleans())
    def train_and_save(self, location, full):
        if self.kind is OwningCounter:
            self.live = replace(self.live, mark=next(self.numbers))
            self.counter.marking.state[self.counter.trained]["mark"] = self.live.mark
        # Without a change, a wrong choice among the checkpoints would not show.
        self.train(KEYS[::3])
        self.record(location, self.job.save(self.root / location))
        if full:
            self.cluster.psctl("checkpoint", "create", JOB, "--to", self.root / location)
            self.record(location, current(self.root / location))

    @rule(negated=st.booleans())
    def export(self, negated):
        path = self.root / f"export-{next(self.numbers)}"
        self.live = replace(self.live, negated=negated)
        # Whatever `predict` refers to counts among the model's attributes, and `self` changes.
        counter = self.counter
        predict = (lambda key: -counter(key)) if negated else None
        self.record("own", export(self.job, path, predict))
        assert scores(path) == self.live.scores()

    @rule(location=locations, age=st.integers(0, 5))
    def restore(self, location, age):
        location = location if self.saved[location] else "own"
        kept = self.retained(location)
        name = kept[-1 - age % len(kept)]
        self.cluster.restore(self.root / location, name)
        self.live = self.saved[location][name]
        self.record(location, name)
        self.join()
        if location != "own":
            wait_until(lambda: current(self.own) != self.current["own"])
            self.record("own", current(self.own))
            # The manifest appears just before the cluster counts the checkpoint as complete.
            self.record("own", self.job.save())

    @rule(age=st.integers(0, 3))
    def take_and_load_a_state_dict(self, age):
        self.state_dicts.append((copy.deepcopy(self.counter.state_dict()), self.live))
        self.write_rows(KEYS[:1], 51)
        own = [entry for entry in self.state_dicts if entry[1].life == self.live.life]
        state, self.live = own[-1 - age % len(own)]
        self.counter.load_state_dict(state)
        # The coordinators may have saved the restored job too, which retention counts.
        self.record("own", current(self.own))
        self.record("own", self.job.save())

    @rule(warm=st.booleans())
    def start_fresh(self, warm):
        self.join(fresh=True, warm_start=self.own / JOB if warm else None)
        source = self.model_in("own") if warm else Model(0, {})
        life = next(self.numbers)
        self.live = replace(source, life=life, negated=False, item_id="key", progress=0)
        self.train(KEYS[:2])
        self.export(negated=warm)

    @rule()
    def kill_follower(self):
        self.follower.kill()
        self.follower.start()

    @rule(together=st.booleans())
    def stop_servers(self, together):
        self.train(KEYS[::2])
        counts(self.job)
        servers = self.cluster.servers
        for group in [servers] if together else [[server] for server in servers]:
            self.cluster.stop(*group)
        self.cluster.restart_servers()
        self.record("own", current(self.own))
        # The servers may have taken two checkpoints, which is all that retention keeps.
        self.forget_checkpoints_of_this_life()
        self.record("own", self.current["own"])

    @rule(index=st.integers(0, 1))
    def stop_one_server(self, index):
        self.train(KEYS[::2])
        server = self.cluster.servers[index]
        starts = server.count(" registered ")
        self.cluster.stop(server)
        if self.replicas == 2:
            self.train(KEYS[1::2])
        server.start()
        wait_until(lambda: server.count(" registered ") > starts)
        self.train(KEYS[::3])
        # The server may have saved the job, which retention counts.
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())

    @rule()
    def kill_servers(self):
        self.cluster.leave()
        self.cluster.restart_servers()
        self.live = self.recoverable
        self.join()

    @rule(loses_disk=st.booleans())
    def kill_coordinator(self, loses_disk):
        if loses_disk:
            self.cluster.leave()
            self.cluster.start_once_on_an_empty_disk()
            self.join()
        else:
            self.cluster.coordinator.kill()
            self.cluster.coordinator.start()

    @rule()
    def move_to_a_new_cluster(self):
        old = self.cluster
        self.cluster = self.new_cluster()
        self.join()
        self.live = self.model_in("own")
        self.record("own", self.current["own"])
        assert old.psctl("checkpoint", "create", JOB, check=False).returncode
        old.close()

    @invariant()
    def everything_agrees(self):
        assert counts(self.job) == self.live.counts()
        assert self.job.progress == self.live.progress
        assert items(self.job) == self.live.items
        assert seen(self.job) == self.live.seen
        if self.kind is OwningCounter:
            assert owned(self.job) == (self.live.seen, self.live.mark)
            assert self.counter.marking.state[self.counter.trained].get("mark") == self.live.mark
        assert self.job.signature.ids.get("item") == self.live.item_id
        for location, name in self.current.items():
            assert current(self.root / location) == name
        while self.unchecked:
            self.check_files(self.unchecked.pop())
        self.check_follower()
        assert all(path.read_text() == "mine" for path in self.foreign_files())

    def check_follower(self):
        wait_until(self.follower.counts)
        self.follower.catch_up()
        assert self.follower.counts() == self.served["own"].scores()
        assert len(list(self.follower.scratch.iterdir())) == 1

    def check_files(self, location):
        expected = self.model_in(location)
        with self.cluster.connection.open(JOB, checkpoint=self.root / location) as restored:
            assert counts(restored) == expected.counts()
            assert restored.progress == expected.progress
            assert items(restored) == expected.items
            assert seen(restored) == expected.seen
            if self.kind is OwningCounter:
                assert owned(restored) == (expected.seen, expected.mark)
            assert restored.signature.ids.get("item") == expected.item_id
        self.check_export(location, self.served[location], "--channel=live")
        if expected != self.served[location]:
            self.check_export(location, expected, f"--checkpoint={self.current[location]}")

    def check_export(self, location, expected, *flags):
        path = self.root / "checked"
        run_psctl("export", JOB, "--from", self.root / location, "--to", path, *flags)
        assert scores(path) == expected.scores()
        shutil.rmtree(path)


class LifecycleWithLimits(Lifecycle):
    """Also lets another job use up the servers' memory, which takes seconds."""

    server_flags = (f"--memory-limit={128 << 20}",)
    #: How often a full server has stopped a loop.
    stops = 0

    @precondition(lambda self: not self.has_disk)
    @rule(keys=some_keys)
    def train_on_full_servers(self, keys):
        if self.is_bounded():
            # Such a table has chosen to lose new keys.
            keys = stored(self.job)
        loader = self.job.loader({"key": keys}, SCHEMA, 4, seed=next(self.numbers))

        def has_finished():
            try:
                for batch in loader:
                    self.counter.push(batch["key"])
            except downpour.ClusterError as error:
                assert NO_MEMORY in str(error)
                self.stops += 1
                return False
            return True

        filler = clusters.Counter(self.cluster.connection.job("filler", shards=2), DIM)
        new_keys = iter(range(100_000))
        # A large step that is refused leaves room for small ones.
        for size in (256, 64, 16, 4, 1, 1):
            with pytest.raises(downpour.ClusterError, match=NO_MEMORY):
                while step := list(itertools.islice(new_keys, size)):
                    filler.push(step)
        is_done = has_finished()
        self.cluster.connection.delete_job("filler")
        wait_until(lambda: is_done or has_finished())
        self.count(keys)
        self.forget_checkpoints_of_this_life()
        self.record("own", self.job.save())


class LifecycleWithGroup(LifecycleWithLimits):
    """Also follows the job with two servers that hold half of the rows each."""

    def __init__(self):
        super().__init__()
        self.members = []
        addresses = [clusters.new_address() for _ in range(2)]
        for member, address in enumerate(addresses):
            directory = self.root / f"member-{member}"
            directory.mkdir()
            flags = [f"--peers={','.join(addresses)}", f"--member={member}", "--copies=1"]
            self.members.append(Follower(directory, self.own, *flags, address=address))
            self.stack.callback(self.members[-1].kill)

    @rule(member=st.integers(0, 1))
    def kill_member(self, member):
        self.members[member].kill()
        self.members[member].start()

    def check_follower(self):
        super().check_follower()
        expected = self.served["own"].scores()
        wait_until(lambda: all(member.counts() == expected for member in self.members))


@pytest.fixture(autouse=True)
def _convert_each_network_once(monkeypatch):
    """The exports have only two networks, whose conversions would take half of the test's time."""
    build = _graph.build
    built = {}

    def build_once(model, given):
        # Once a loader has given the job a schema, the example would have to be a batch.
        if not built:
            built[False] = build(model, given._replace(predict=None))
            built[True] = build(model, given._replace(predict=lambda key: -model.module(key)))
        return built[given.predict is not None]

    monkeypatch.setattr(_graph, "build", build_once)


def run(machine=Lifecycle, **options):
    # Shrinking would start hundreds of clusters, and a failure prints its actions anyway.
    common = {"phases": [Phase.generate], "deadline": None, "database": None}
    common |= {"suppress_health_check": list(HealthCheck), "report_multiple_bugs": False}
    run_state_machine_as_test(machine, settings=settings(**common, **options))


def test_short_sequences_keep_the_model():
    run(max_examples=3, stateful_step_count=6, derandomize=True)


@pytest.mark.full
def test_short_sequences_keep_the_model_of_a_group():
    run(LifecycleWithGroup, max_examples=2, stateful_step_count=6, derandomize=True)


@pytest.mark.full
@pytest.mark.timeout(0)
def test_long_sequences_keep_the_model():
    sequences = int(os.environ.get("STATEFUL_SEQUENCES", 20))
    run(LifecycleWithGroup, max_examples=sequences, stateful_step_count=20, derandomize=False)
