"""The cases of the benchmark `quality` that follow a guide from a log to recommendations."""

import numpy as np
import pandas as pd
import tasks
import torch

import downpour
from downpour.interactions import Table, prepare


def crossed_log(random: np.random.Generator) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Returns events and items. A user prefers two topics, and each device suits two formats."""
    users, topics, per_topic, formats, events = 2000, 20, 60, 8, 80_000
    items = pd.DataFrame({"item": np.arange(topics * per_topic)})
    items["format"] = random.integers(formats, size=len(items))
    appeal = random.lognormal(0, 0.7, len(items))
    log = pd.DataFrame({"user": random.integers(users, size=events), "time": np.arange(events)})
    log["device"] = random.integers(formats // 2, size=events)
    topic = random.integers(topics, size=(users, 2))[log.user, random.integers(2, size=events)]
    offered = per_topic * topic[:, None] + np.arange(per_topic)
    suits = items["format"].to_numpy()[offered] // 2 == log.device.to_numpy()[:, None]
    noisy = np.log(appeal[offered]) + 2 * suits + random.gumbel(size=offered.shape)
    return log.assign(item=offered[np.arange(events), noisy.argmax(1)]), items


def two_stages(task: str, seed: int, directory) -> dict[str, float]:
    """Follows docs/guides/recommend.md. Only the ranker gets features other than the history."""
    torch.manual_seed(seed)
    options = {}
    if task == "crossed":
        log, items = crossed_log(np.random.default_rng(seed))
        options = {"columns": {"device": "key"}, "items": Table(items, {"format": "key"})}
    else:
        log = tasks.movielens()[0]
    folder = directory / f"{task}-{seed}"
    data = prepare(log, folder / "log", shares=(0.7, 0.2, 0.1), **options)
    settings = data.schema.to_dict()
    schema = settings | {"key": settings["key"][:2]}
    with downpour.connect() as cluster:
        job = cluster.job("retriever", seed=seed)
        model = downpour.models.TwoTower(schema, "item")
        job.fit(model, data.train, validation=data.validation, seed=seed, progress=False)
        job.export(folder / "retriever")
        retriever = downpour.load(folder / "retriever")
        samples = downpour.Recommender(retriever, data.items).write_samples(
            data.validation,
            folder / "samples",
            exclude=data.train,
            keep=list(options and ["device"]),
        )
        schema = samples.schema.to_dict()
        schema["key"] += settings["key"][2:]
        job = cluster.job("ranker", seed=seed)
        model = downpour.models.DCNv2(schema)
        job.fit(model, samples.train, validation=samples.validation, seed=seed, progress=False)
        job.export(folder / "ranker")
    both = downpour.Recommender(retriever, data.items, ranker=downpour.load(folder / "ranker"))
    report = both.evaluate(data.test, exclude=[data.train, data.validation])
    alone = {name: report[name]["recall@10"] for name in ("retriever", "popularity")}
    return {"recall@10": report["recall@10"], **alone}


def cold_start(task: str, seed: int, directory) -> dict[str, float]:
    """Follows docs/guides/cold-start.md. Tastes follow content. A fifth of the items are new."""
    torch.manual_seed(seed)
    random = np.random.default_rng(seed)
    users, count, width = 2000, 1500, 32
    traits = random.normal(size=(count, 8))
    content = traits @ random.normal(size=(8, width)) + random.normal(size=(count, width))
    content /= np.linalg.norm(content, axis=1, keepdims=True)
    liking = 0.7 * random.normal(size=(users, 8)) @ traits.T + random.normal(0, 0.5, count)
    chosen = np.argsort(-liking - random.gumbel(size=liking.shape), axis=1)[:, :40]
    log = pd.DataFrame({"user": np.arange(users).repeat(40), "item": chosen.ravel()})
    part = random.random(len(log))
    is_new = log["item"] % 5 == 0
    train = log[(part < 0.8) & ~is_new]
    validation, test = log[(part >= 0.8) & (part < 0.9) & ~is_new], log[part >= 0.9]
    described = {"column": "item", "name": "content", "table": "content", "dim": width}
    schema = {"dim": 64, "user": "user", "key": [{"columns": ["user", "item"]}, described]}
    model = downpour.models.TwoTower(schema, ["item", "content"])
    downpour.nn.freeze_table(model, "content")
    with downpour.connect() as cluster:
        job = cluster.job("retriever", seed=seed)
        job.optimizer(model)
        job.table("content").write(downpour.hash_ids("content", np.arange(count)), content)
        job.fit(model, train, validation=validation, seed=seed, progress=False)
        job.export(path := directory / f"{task}-{seed}")
    recommender = downpour.Recommender(downpour.load(path), {"item": np.arange(count)})
    seen = pd.concat([train, validation])
    return {
        name: recommender.evaluate(test[(test["item"] % 5 == 0) == new], exclude=seen)["recall@10"]
        for name, new in (("known", False), ("new", True))
    }


PARTS = {"stages": two_stages, "cold-start": cold_start}
