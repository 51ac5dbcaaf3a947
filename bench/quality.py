#!/usr/bin/env python3
"""Compares the ready models with other libraries, and one worker with many.

    cargo xtask bench quality -o json
    cargo xtask bench quality --cases 'workers/clicks/*' --seeds 1

A case is named PART/TASK/MODEL/WORKERS. In the part `defaults`, every library has its default
options, except for the epochs. In `workers`, many workers train as many samples as one. They sleep
in each step, so that all have a step in flight however few cores there are. Calibration is the mean
prediction divided by the share of positives. Recall leaves out the items that a user has seen.

In `retrieval`, the retrievers have validation data and all defaults, so the stop rule ends them.
Their peers train on the same events. `SASRec-128x16` has batches of 128 and 16 epochs instead.

In `overlap`, one worker trains on the CUDA stub of the tests, where each step misses the one before
it, as on a busy GPU. The part `serial` is the same with a pipeline depth of 1.

In `new-ids`, most test rows have an item that was never trained. The parts `stages` and
`cold-start` follow their guides, from a log to the lists of a `Recommender`.

In `compression`, each seed trains with and without compression. The figures are the mean without
it, the mean change with it, and the standard error of that change.

Targets: compression costs at most 0.002 of AUC or 2% of recall, or less than two standard errors
over five seeds. The missed step of `overlap` costs at most 0.002 of AUC. With 32 workers on Census-
Income, the calibration of DeepFM's checkpoints stays between 0.87 and 1.13. TwoTower has 97% of the
recall of EASE on pairs. Both retrievers match popularity on the timed log, and have 1.2 times its
recall on the drifting one. SASRec has a recall@10 of 0.18 on sequences, and on a quarter of the
users 90% of that of the better run with given epochs and batches. With new items, each ranker has a
calibration from 0.8 to 1.25, and at most 1.02 times LightGBM's log loss. Two stages have 1.1 times
the retriever's recall on the crossed log, and 97% on MovieLens. New items have half of the recall
of known ones.
"""

import fnmatch
import itertools
import multiprocessing
import pickle
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import baselines
import common
import numpy as np
import pandas as pd
import pipelines
import tasks
import torch
import torch.nn.functional as F

import downpour

#: Each of N workers sleeps N times this long in a step, in seconds.
SLEEP = 0.012
#: The parts that train on the stub.
PIPELINE_DEPTHS = {"serial": 1, "overlap": 3}
RANKING_EPOCHS = (("clicks", 2), ("census", 1), ("adult", 3))
METRICS = ["auc", "logloss", "calibration", "recall@10", "recall@20"]
MODELS = {
    "DeepFM": downpour.models.DeepFM,
    "DeepFM-Muon": downpour.models.DeepFM,
    "DCNv2": downpour.models.DCNv2,
    "DLRM": downpour.models.DLRM,
    "MMoE": downpour.models.MMoE,
    "DIN": downpour.models.DIN,
    "MLP": partial(downpour.models.DCNv2, cross_layers=0, stacked=True, batch_norm=False),
    "TwoTower": partial(downpour.models.TwoTower, item="item"),
    "SASRec": downpour.models.SASRec,
    "SASRec-128x16": downpour.models.SASRec,
    "SASRec-32x6": downpour.models.SASRec,
}

# The workers are forked from one process, so that PyTorch is loaded only once.
processes = multiprocessing.get_context("forkserver")
processes.set_forkserver_preload(["torch._dynamo", "downpour.nn", "pyarrow.parquet"])


@dataclass(frozen=True)
class Case:
    part: str
    task: str
    model: str
    #: Without it, the model trains with validation data until the stop rule ends it.
    epochs: int | None = None
    batch_size: int | None = None
    workers: int = 1
    seed: int = 0
    compression: str = "off"

    @property
    def name(self):
        return f"{self.part}/{self.task}/{self.model}/{self.workers}"

    @property
    def options(self):
        """The arguments of `job.fit` that the case sets."""
        options = {"epochs": self.epochs, "batch_size": self.batch_size, "seed": self.seed}
        return {name: value for name, value in options.items() if value is not None}

    def seen(self, directory):
        """Returns the files with the items that a user has seen before the test."""
        parts = ["train", "validation"] if self.part == "retrieval" else ["train"]
        return [directory / f"{part}.parquet" for part in parts]


def cases():
    for task, epochs in RANKING_EPOCHS:
        for model in ("DeepFM", "DCNv2", "DLRM", "LightGBM"):
            yield Case("defaults", task, model, epochs)
    for task, model in itertools.product(["pairs", "generated-pairs"], ["TwoTower", "implicit"]):
        yield Case("defaults", task, model, 3)
    yield Case("defaults", "sequences", "SASRec", 4)
    for model in ("DeepFM", "DCNv2", "DLRM", "MMoE", "DIN", "LightGBM"):
        yield Case("new-ids", "new-items", model, 2)
    yield from (Case("stages", task, "DCNv2") for task in ("crossed", "timed"))
    yield Case("cold-start", "content", "TwoTower")
    for task, *models in (
        ("validated-pairs", "TwoTower", "EASE"),
        ("sparse-pairs", "TwoTower", "EASE"),
        ("timed-pairs", "TwoTower", "recent-popularity"),
        ("drifting-pairs", "TwoTower", "recent-popularity"),
        ("timed-sequences", "SASRec"),
        ("drifting-sequences", "SASRec"),
        ("sequences", "SASRec"),
        ("quarter-sequences", "SASRec"),
    ):
        yield from (Case("retrieval", task, model) for model in [*models, "popularity"])
    yield Case("retrieval", "quarter-sequences", "SASRec-128x16", 16, 128)
    yield Case("retrieval", "quarter-sequences", "SASRec-32x6", 6, 32)
    for task, epochs in (("clicks", 4), ("census", 3), ("generated-clicks", 1)):
        for model, count in itertools.product(["DeepFM", "DCNv2", "MLP"], [1, 32]):
            yield Case("workers", task, model, epochs, 256, count)
    yield from (Case("workers", "clicks", "DeepFM-Muon", 4, 256, count) for count in (1, 4))
    for part, model in itertools.product(PIPELINE_DEPTHS, ["DeepFM", "DCNv2"]):
        yield Case(part, "clicks", model, 2, 1024)
    yield from (Case("compression", task, "DeepFM", epochs) for task, epochs in RANKING_EPOCHS)
    yield from (Case("compression", task, "TwoTower", 3) for task in ("pairs", "generated-pairs"))
    # Each of 16 workers takes about 50 steps.
    for settings in (
        ("pairs", "TwoTower", 3, 300),
        ("generated-pairs", "TwoTower", 1, 1024),
        ("sequences", "SASRec", 5, 64),
        ("generated-sequences", "SASRec", 1, 104),
    ):
        yield from (Case("workers", *settings, count) for count in (1, 16))


def start_process(barrier):
    global ready
    ready = barrier
    torch.set_num_threads(1)


def muon(model):
    """Returns Muon for the matrices of the hidden layers, and Adam for the other dense weights."""
    layers = [module for module in model.modules() if isinstance(module, torch.nn.Linear)]
    matrices = [layer.weight for layer in layers if layer.out_features > 1]
    others = [own for own in model.parameters() if all(own is not matrix for matrix in matrices)]
    return [torch.optim.Muon(matrices, lr=0.02), torch.optim.Adam(others)]


def work(index, address, case, schema, directory):
    """Trains a new model as one of the job's workers, and returns its staleness."""
    sleep = SLEEP * case.workers if case.workers > 1 else 0
    options = {"shards": 2, "seed": case.seed, "worker": index, "compression": case.compression}
    with downpour.connect(address) as cluster, cluster.job("quality", **options) as job:
        ready.wait()
        torch.manual_seed(case.seed)
        model = MODELS[case.model](schema)
        dense = {"dense": muon(model)} if case.model.endswith("Muon") else {}
        job.optimizer(model, **dense).register_step_pre_hook(lambda *_: time.sleep(sleep))
        validation = None if case.epochs else directory / "validation.parquet"
        data = directory / "train.parquet"
        job.fit(model, data, validation=validation, progress=False, **case.options)
        return job.staleness


def train(address, case, schema, directory):
    """Runs the workers, which start together, and returns their mean staleness."""
    barrier = processes.Barrier(case.workers, timeout=300)
    with ProcessPoolExecutor(case.workers, processes, start_process, (barrier,)) as pool:
        futures = [
            pool.submit(work, index, address, case, schema, directory)
            for index in range(case.workers)
        ]
        try:
            return np.mean([future.result() for future in as_completed(futures)])
        finally:
            # Otherwise the others would wait for a worker that has failed.
            barrier.abort()


def train_on_stub(address, case, schema, directory):
    """Like `train`, in a process that loads the stub before PyTorch."""
    options = case.options | {"pipeline_depth": PIPELINE_DEPTHS[case.part]}
    run = (address, case.model, downpour.Schema(schema).spec, directory / "train.parquet", options)
    command = [sys.executable, Path(__file__).with_name("stub_worker.py")]
    return float(subprocess.check_output(command, input=pickle.dumps(run)))


def score_downpour(case, schema, directory):
    with downpour.connect() as cluster:
        run = train_on_stub if case.part in PIPELINE_DEPTHS else train
        staleness = run(cluster.address, case, schema, directory)
        job = cluster.open("quality")
        job.attach(MODELS[case.model](schema))
        ranking = {"k": [10, 20], "exclude": case.seen(directory)}
        options = {} if job.schema.labels else ranking
        report = job.evaluate(directory / "test.parquet", progress=False, **options)
    return {name: report[name] for name in METRICS if name in report} | {"staleness": staleness}


def score_lightgbm(case, schema, directory):
    import lightgbm

    paths = [directory / "train.parquet", directory / "test.parquet"]
    schema = downpour.Schema(schema)
    train_labels, labels = (
        torch.cat([batch.labels for batch in downpour.Dataset(path, schema)]) for path in paths
    )
    frame = pd.concat(map(pd.read_parquet, paths))
    keys = [own.name for own in schema.features if own.name in frame and not own.max_len]
    frame = frame[[*keys, *schema.numbers]].astype(dict.fromkeys(keys, "category"))
    data = lightgbm.Dataset(frame[: len(train_labels)], train_labels.numpy())
    options = {"objective": "binary", "seed": case.seed, "verbosity": -1, "num_threads": 1}
    scores = torch.tensor(lightgbm.train(options, data).predict(frame[len(train_labels) :])).float()
    return {
        "auc": downpour.metrics.auc(scores, labels),
        "logloss": F.binary_cross_entropy(scores, labels).item(),
        "calibration": (scores.mean() / labels.mean()).item(),
    }


def score_implicit(case, schema, directory):
    from implicit.als import AlternatingLeastSquares
    from scipy.sparse import csr_matrix

    train = pd.read_parquet(directory / "train.parquet")
    relevant = pd.read_parquet(directory / "test.parquet").groupby("user")["item"].agg(list)
    seen = csr_matrix((np.ones(len(train), np.float32), (train.user, train["item"])))
    model = AlternatingLeastSquares(random_state=case.seed, num_threads=1)
    model.fit(seen, show_progress=False)
    users = relevant.index.to_numpy()
    lists = list(zip(relevant, model.recommend(users, seen[users], N=20)[0], strict=True))
    return {
        f"recall@{k}": np.mean([np.isin(items, top[:k]).mean() for items, top in lists])
        for k in (10, 20)
    }


def score_baseline(case, schema, directory):
    seen = [pd.read_parquet(path) for path in case.seen(directory)]
    test = pd.read_parquet(directory / "test.parquet")
    return baselines.recalls(baselines.MODELS[case.model], seen, test, cutoffs=(10, 20))


def score_compression(case, schema, directory):
    off = score_downpour(case, schema, directory)
    on = score_downpour(replace(case, compression="on"), schema, directory)
    metric = "auc" if "auc" in off else "recall@20"
    return {metric: off[metric], "change": on[metric] - off[metric]}


def score_pipeline(case, schema, directory):
    return pipelines.PARTS[case.part](case.task, case.seed, directory)


def measure(case, seeds, schema, directory):
    """Returns the mean scores over the seeds."""
    peers = {"LightGBM": score_lightgbm, "implicit": score_implicit}
    peers |= dict.fromkeys(baselines.MODELS, score_baseline)
    score = peers.get(
        case.model, score_compression if case.part == "compression" else score_downpour
    )
    if case.part in pipelines.PARTS:
        score = score_pipeline
    is_seeded = case.task in tasks.SEEDED_TASKS
    is_deterministic = case.model in baselines.MODELS and not is_seeded
    runs = []
    for seed in range(1 if is_deterministic else seeds):
        if is_seeded:
            tasks.write(case.task, directory, seed)
        runs.append(score(replace(case, seed=seed), schema, directory))
        common.print_progress(f"{case.name}, seed {seed}", runs[-1])
    report = common.summarize(runs, np.mean)
    if case.part == "compression" and seeds > 1:
        report["standard_error"] = np.std([run["change"] for run in runs], ddof=1) / seeds**0.5
    return report


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns; default: all")
    parser.add_argument("--seeds", type=int, default=3, help="default: 3")
    args = parser.parse_args()
    names = [case.name for case in cases()]
    chosen = {name for pattern in args.cases for name in fnmatch.filter(names, pattern)}
    if not chosen:
        parser.error(f"--cases matches none of {', '.join(names)}")
    torch.set_num_threads(1)
    report = {}
    selected = (case for case in cases() if case.name in chosen)
    for task, group in itertools.groupby(selected, lambda case: case.task):
        with common.sandbox() as directory:
            is_written = task in tasks.TASKS or task in tasks.SEEDED_TASKS
            schema = tasks.write(task, directory) if is_written else None
            for case in group:
                report[case.name] = measure(case, args.seeds, schema, directory)
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
