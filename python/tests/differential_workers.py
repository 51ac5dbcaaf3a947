"""Trains a `Program` with Downpour, in one thread for each worker."""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import torch
from differential_programs import BUFFERS, TABLES, Program, Rule, Step
from differential_script import (
    BATCH_SIZE,
    IDS,
    SCHEMA,
    Batch,
    Model,
    Results,
    Rows,
    Script,
    Turn,
    columns,
    groups_of,
    lookups,
    own_turns,
    rows_of,
)
from support import write_parquet
from torch import nn

import downpour

_ROUND_TIMEOUT = 60

_numbers = itertools.count()


@dataclass(frozen=True)
class Outcome:
    #: For each run, the turns of each of its rounds.
    rounds: list[list[list[Turn]]]
    results: Results


def _tables() -> dict[str, nn.Module]:
    init = downpour.init.Normal(std=0.5)
    return {
        "user": downpour.nn.Embedding("user", 3, init=init),
        "items": downpour.nn.EmbeddingBag("items", 3, mode="mean", init=init),
        "tag": downpour.nn.Embedding("tag", 2, init=init),
    }


def _with_tables(model: Model) -> Model:
    """Replaces the tables. `downpour.convert` would upload their rows, which takes longer."""
    for name, table in _tables().items():
        model.add_module(name, table)
    return model


def _rows(job: downpour.Job) -> Results:
    return {f"{name}.weight": torch.from_numpy(job.table(name).read(range(IDS))) for name in TABLES}


def initial_rows(cluster: downpour.Cluster) -> Results:
    """Returns the rows that the tables of every job start with."""
    with cluster.job("differential-initial", shards=1) as job:
        job.optimizer(nn.ModuleList(_tables().values()))
        rows = _rows(job)
    cluster.delete_job(job.name)
    return rows


def _rule(rule: Rule) -> downpour.optim.Rule:
    return getattr(downpour.optim, rule.name)(**rule.options, **rule.schedule, **rule.projection)


def _dense_optimizer(rule: Rule, model: Model, groups: list[dict]) -> torch.optim.Optimizer:
    grouped = {parameter for group in groups for parameter in group["params"]}
    dense = (own for name, own in model.named_parameters() if name.split(".")[0] not in TABLES)
    if others := [parameter for parameter in dense if parameter not in grouped]:
        groups = [*groups, {"params": others}]
    return getattr(torch.optim, rule.name)(groups, **rule.options)


def _optimizer(program: Program, job: downpour.Job, model: Model) -> downpour.Optimizer:
    """Attaches the model. This is the only function that knows who owns the dense weights."""
    groups = groups_of(program, model)
    if program.owner == "servers":
        dense = _rule(program.dense)
    else:
        table_groups = sum(group.modules[0] in TABLES for group in program.groups)
        dense = _dense_optimizer(program.dense, model, groups[table_groups:])
        groups = groups[:table_groups]
    return job.optimizer(
        model,
        _rule(program.sparse),
        dense,
        groups=groups,
        buffers={name: BUFFERS[name] for name in program.buffers if BUFFERS[name] != "last"},
        on_nonfinite="skip",
    )


class Training:
    """One program's job on a cluster."""

    def __init__(self, program: Program, cluster: downpour.Cluster, directory: Path) -> None:
        self.program = program
        self.cluster = cluster
        self.name = f"differential-{next(_numbers)}"
        pauses = [step.pause for run in program.runs for step in run.steps if step.pause]
        is_restored = any(run.is_restored for run in program.runs[1:])
        saves = is_restored or any(pause.work == "save" for pause in pauses)
        self.checkpoints = directory / "checkpoints" if saves else None
        self.files = self._write_data(directory) if program.has_loader else []
        #: The chief's `Script.state_dict` at the end of each run.
        self.states: dict[int, dict] = {}

    def run(self) -> Outcome:
        rounds = []
        results = {}
        try:
            for number, run in enumerate(self.program.runs):
                if number > 0 and run.is_restored:
                    self.cluster.delete_job(self.name)
                turns = self._run_workers(number)
                rounds.append(self._rounds(turns))
                for turn in turns:
                    results |= turn.named_results(number)
            results |= self._final_state()
        finally:
            if self.name in self.cluster.jobs():
                self.cluster.delete_job(self.name)
        if self.program.has_loader:
            turns = itertools.chain(*itertools.chain(*rounds))
            trained = sorted(row for turn in turns for rows in turn.batches for row in rows)
            assert trained == list(range(self._first_row(len(self.program.runs))))
        return Outcome(rounds, results)

    def _run_workers(self, number: int) -> list[Turn]:
        workers = self.program.runs[number].workers
        with ThreadPoolExecutor(workers) as pool:
            futures = [pool.submit(self._work, number, worker) for worker in range(workers)]
        # One worker's refusal must not hide the failure of another.
        for future in futures:
            if not isinstance(future.exception(), downpour.UsageError):
                future.result()
        return [turn for future in futures for turn in future.result()]

    def _rounds(self, turns: list[Turn]) -> list[list[Turn]]:
        """Each worker's n-th step belongs to the n-th round, unless a loader left it idle."""
        rounds = defaultdict(list)
        for turn in turns:
            key = turn.results["progress"].item() if self.program.shares_loader else turn.index
            rounds[key].append(turn)
        return [rounds[key] for key in sorted(rounds)]

    def _work(self, number: int, worker: int) -> list[Turn]:
        program = self.program
        run = program.runs[number]
        with self.cluster.job(
            self.name,
            fresh=False,
            worker=worker,
            workers=run.workers,
            consistency=program.consistency,
            shards=program.shards,
            checkpoints=self.checkpoints,
            round_timeout=_ROUND_TIMEOUT,
        ) as job:
            # A later run starts with other weights, which the job must replace.
            model = _with_tables(Model(program, program.seed + number))
            state = self.states.get(number - 1) if run.loads_state else None
            script = Script(program, job, model, _optimizer(program, job, model), state)
            if program.source == "fit":
                turns = self._fit(script, number)
            else:
                turns = self._loop(script, number)
            if job.is_chief:
                self.states[number] = script.state_dict()
        return turns

    def _first_row(self, number: int) -> int:
        """Returns the number of samples that a loader has for the runs before this one."""
        runs = self.program.runs[:number]
        batches = sum(step.batches * run.workers for run in runs for step in run.steps)
        # The last batch of the data is short.
        return batches * BATCH_SIZE - (number == len(self.program.runs))

    def _write_data(self, directory: Path) -> list[Path]:
        """Each `job.fit` has a file of its own, but a loader goes on where the last run stopped."""
        runs = len(self.program.runs)
        numbers = range(runs + 1) if self.program.source == "fit" else (0, runs)
        files = []
        for start, end in itertools.pairwise(map(self._first_row, numbers)):
            data = columns(self.program, range(start, end))
            path = directory / f"{self.name}-{start}.parquet"
            # Each batch is a task, so that several workers have a share.
            files.append(write_parquet(path, BATCH_SIZE, **data))
        return files

    def _schema(self) -> dict:
        return SCHEMA | ({"weight": "weight"} if self.program.has_weights else {})

    def _fit(self, script: Script, number: int) -> list[Turn]:
        job = script.job
        turns = []

        def record(model: Model, arguments: tuple[downpour.Batch]) -> None:
            results = {"progress": torch.tensor(job.progress)}
            turns.append(Turn(job.worker, len(turns), (rows_of(*arguments),), results))

        with script.model.register_forward_pre_hook(record):
            job.fit(
                script.model,
                self.files[number],
                self._schema(),
                outputs={"click": "logits"},
                batch_size=BATCH_SIZE,
                allow_unlearnable=True,
            )
        return turns

    def _loop(self, script: Script, number: int) -> list[Turn]:
        program = self.program
        worker = script.job.worker
        steps: Iterable[Step] = program.runs[number].steps_of(worker)
        is_last_run = number == len(program.runs) - 1
        if program.shares_loader and is_last_run:
            steps = itertools.repeat(Step())
        turns = []
        with closing(self._batches(script.job, number)) as source:
            for index, (step, first) in enumerate(zip(steps, source, strict=False)):
                batches = []
                rest = itertools.islice(source, step.batches - 1)
                script.prepare(step)
                results = script.compute(step, worker, _noting([first], rest, batches))
                results |= script.update(_declared_samples(step, batches))
                results |= script.finish(step, worker)
                turns.append(Turn(worker, index, tuple(batches), results))
            # A run that is resumed leaves its loader with a `break`.
            if is_last_run or not program.has_loader:
                assert next(source, None) is None
        return turns

    def _batches(self, job: downpour.Job, number: int) -> Iterator[Batch]:
        program = self.program
        if program.has_loader:
            yield from job.loader(self.files[0], self._schema(), BATCH_SIZE, allow_unlearnable=True)
            return
        turns = own_turns(program, number, job.worker)
        batches = [Batch(program, rows) for turn in turns for rows in turn.batches]
        if program.source == "prefetch":
            yield from job.prefetch(batches, lookups, pipeline_depth=1 + program.seed % 3)
        else:
            yield from batches

    def _final_state(self) -> Results:
        """Returns what the job has, and not what one of its workers had."""
        with self.cluster.open(self.name) as job:
            model = _with_tables(Model(self.program, seed=-1))
            job.attach(model)
            state = dict(model.named_parameters()) | dict(model.named_buffers())
            state = {name: state[name] for name in state if name.split(".")[0] not in TABLES}
            return state | _rows(job) | {"progress": torch.tensor(job.progress)}


def _declared_samples(step: Step, batches: list[Rows]) -> int | None:
    """Returns the samples of a step, unless the job can count them from its forward passes."""
    if step.style not in ("discard", "tasks"):
        return None
    return sum(map(len, batches[step.style == "discard" :]))


def _noting(first: list[Batch], rest: Iterator[Batch], noted: list[Rows]) -> Iterator[Batch]:
    for batch in itertools.chain(first, rest):
        noted.append(rows_of(batch))
        yield batch
