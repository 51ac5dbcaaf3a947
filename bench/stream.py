"""Measures online learning against a real Kafka broker (docs/benchmarks.md, "Streams").

  throughput  A backlog of Avro records against the same rows in Parquet, as the median of 5 runs.
  freshness   The time from an event to a changed score of the model server, under steady load.
  faults      The updates that 2 million records get while processes are killed.

With --drift, it compares an online model with one that is retrained daily, and draws both.
"""

import io
import itertools
import json
import multiprocessing
import statistics
import sys
import threading
import time
from pathlib import Path

import common
import fastavro
import numpy as np
import pandas as pd
import torch
from common import KEY_COLUMNS, NUMBER_COLUMNS

import downpour

sys.path.append(str(Path(__file__).parents[1] / "python/tests"))
import clusters
import exactly_once
from kafka_broker import Broker, Registry

#: The records per second besides the events whose effect is timed.
LOAD = 5000
DAYS, HOURS, HOURLY_CLICKS = 6, 24, 4096


def produce_avro(broker, registry, frame):
    fields = [
        {"name": name, "type": "float" if name in NUMBER_COLUMNS else "long"} for name in frame
    ]
    schema = {"type": "record", "name": "Click", "fields": fields}
    prefix = b"\0" + registry.register(json.dumps(schema)).to_bytes(4)
    parsed = fastavro.parse_schema(schema)
    path = broker.create_topic("backlog", partitions=4)
    producer = broker.producer({"linger.ms": 50})
    names = list(frame)
    for index, row in enumerate(frame.itertuples(index=False, name=None)):
        value = io.BytesIO()
        fastavro.schemaless_writer(value, parsed, dict(zip(names, row, strict=True)))
        producer.produce("backlog", prefix + value.getvalue(), partition=index % 4)
        if index % 50_000 == 0:
            producer.flush()
    producer.flush()
    return path


def throughput(directory, broker, rows):
    random = np.random.default_rng(0)
    columns = {name: random.zipf(1.2, rows) % 100_000 for name in KEY_COLUMNS}
    columns |= {name: random.random(rows, np.float32) for name in NUMBER_COLUMNS}
    frame = pd.DataFrame(columns | {"click": random.integers(0, 2, rows)})
    frame.to_parquet(directory / "backlog.parquet", row_group_size=16_384)
    schema = common.click_schema(16, numbers=NUMBER_COLUMNS)

    def speed(data):
        with cluster.job("backlog", shards=8, fresh=True) as job:
            model = downpour.models.DeepFM(schema)
            job.optimizer(model)
            started = time.perf_counter()
            history = job.fit(model, data, progress=False)
            seconds = time.perf_counter() - started
        cluster.delete_job("backlog")
        assert history["train"][0]["samples"] == rows
        return rows / seconds

    with Registry() as registry, downpour.connect() as cluster:
        topic = produce_avro(broker, registry, frame)
        stream = downpour.Stream(topic, follow=False, schema_registry=registry.url)
        pairs = [(speed(directory / "backlog.parquet"), speed(stream)) for _ in range(5)]
    parquet, kafka = map(statistics.median, zip(*pairs, strict=True))
    return {
        "throughput_ratio": kafka / parquet,
        "parquet_samples_per_s": parquet,
        "kafka_samples_per_s": kafka,
    }


def follow(address, location, topic):
    torch.set_num_threads(1)
    options = {"checkpoints": location, "checkpoint_every": "1s", "shards": 8}
    with downpour.connect(address) as cluster, cluster.job(clusters.JOB, **options) as job:
        counter = clusters.Counter(job)
        counter.push()
        clusters.export(job, location.with_name("model"))
        for batch in job.loader(topic, exactly_once.SCHEMA, progress=False):
            counter.push(batch["key"])


def freshness(directory, broker, events):
    """Each event adds 1 to the score of key 1, so the score says which events have arrived."""
    location = directory / "fresh"
    topic = broker.create_topic("fresh", partitions=4)
    producer = broker.producer()
    is_done = threading.Event()

    def load():
        random = np.random.default_rng(0)
        started = time.monotonic()
        for tick in itertools.count(1):
            for key in random.integers(100, 1_000_000, LOAD // 20).tolist():
                producer.produce("fresh", b'{"key":%d}' % key)
            producer.poll(0)
            if is_done.wait(started + tick / 20 - time.monotonic()):
                return

    with clusters.Cluster(directory) as cluster:
        arguments = (cluster.address, location, topic)
        worker = multiprocessing.get_context("spawn").Process(target=follow, args=arguments)
        worker.start()
        cluster.callback(worker.kill)
        follower = clusters.Follower(directory, location, poll_ms=500)
        cluster.callback(follower.kill)
        threading.Thread(target=load).start()
        cluster.callback(is_done.set)
        producer.produce("fresh", b'{"key":1}')
        clusters.wait_until(lambda: (follower.counts() or [0])[0] == 2)
        sent, delays = [], []
        while len(delays) < events:
            if len(sent) < events and (not sent or time.monotonic() > sent[-1] + 0.3):
                sent.append(time.monotonic())
                producer.produce("fresh", b'{"key":1}', partition=0)
            arrived = sent[len(delays) : round(follower.counts()[0]) - 2]
            delays += [time.monotonic() - produced for produced in arrived]
            assert time.monotonic() < sent[-1] + 60, "the server has stopped following the job"
            time.sleep(0.02)
    return {"freshness_s": float(np.percentile(delays, 95))}


def drifting_clicks():
    """Yields the clicks of each hour. The appeal of an item is a random walk."""
    random = np.random.default_rng(0)
    appeal, eagerness = random.normal(size=200), random.normal(-1, 0.5, 1000)
    for _ in range(DAYS * HOURS):
        appeal = 0.985 * appeal + random.normal(0, (1 - 0.985**2) ** 0.5, len(appeal))
        users, items = (random.integers(0, len(ids), HOURLY_CLICKS) for ids in (eagerness, appeal))
        clicks = random.logistic(size=HOURLY_CLICKS) < appeal[items] + eagerness[users]
        yield pd.DataFrame({"user": users, "item": items, "click": clicks.astype(int)})


class Logistic(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = downpour.nn.Embedding("weights", 1, init=downpour.init.Constant(0.0))

    def forward(self, batch):
        return self.weights(batch.ids()).sum((1, 2))


def drift(broker, plot):
    """Both jobs have the same model, settings and order of clicks. Only their delay differs."""
    keys = [{"columns": ["user", "item"], "table": "weights"}]
    schema = {"dim": 1, "key": keys, "label": [{"column": "click"}]}
    stream = downpour.Stream(broker.create_topic("drift"), follow=False)
    producer = broker.producer()
    losses = {"online": [], "daily": []}
    with downpour.connect() as cluster:
        jobs = {name: cluster.job(name, shards=2) for name in losses}
        models = {name: Logistic() for name in losses}
        for name, job in jobs.items():
            job.optimizer(models[name], sparse=downpour.optim.SGD(lr=15.0))
        for hour, clicks in enumerate(drifting_clicks()):
            for line in clicks.to_json(orient="records", lines=True).splitlines():
                producer.produce("drift", line)
            producer.flush()
            for name, job in jobs.items():
                if hour >= HOURS:
                    losses[name].append(job.evaluate(clicks, schema, progress=False)["logloss"])
                if name == "online" or hour % HOURS == HOURS - 1:
                    job.fit(models[name], stream, schema, batch_size=256, progress=False)
    draw(losses, plot)
    return {f"{name}_log_loss": statistics.mean(values) for name, values in losses.items()}


def draw(losses, path):
    with common.plot(path, (7, 3)) as axes:
        for name, label in {"daily": "Retrained each night", "online": "Online"}.items():
            axes.plot(1 + np.arange(len(losses[name])) / HOURS, losses[name], label=label)
        axes.set(xlabel="Day", ylabel="Log loss of the next hour")


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="use a tenth of the records")
    parser.add_argument("--only", choices=["throughput", "freshness", "faults"])
    parser.add_argument("--drift", type=Path, metavar="SVG", help="draw the drift comparison")
    options = parser.parse_args()
    clusters.PROGRAMS = common.PROGRAMS
    torch.set_num_threads(1)
    scale = 10 if options.quick else 1
    with common.sandbox() as directory, Broker(directory / "kafka") as broker:

        def faults():
            records = 2_000_000 // scale
            topic = exactly_once.produce(broker, records)
            return exactly_once.count_faults(directory, topic, records, broker)

        parts = {
            "throughput": lambda: throughput(directory, broker, 500_000 // scale),
            "freshness": lambda: freshness(directory, broker, 200 // scale),
            "faults": faults,
        }
        report = drift(broker, options.drift) if options.drift else {}
        for part, measure in parts.items():
            if not options.drift and options.only in (None, part):
                print(f"Measuring {part}", file=sys.stderr)
                report |= measure()
    common.print_report(report, options.output)


if __name__ == "__main__":
    main()
