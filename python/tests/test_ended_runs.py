"""The commands of an operator whose run has ended, and has left only its checkpoints."""

import json
from contextlib import closing

import pytest
from clusters import JOB, KEYS, Cluster, Counter, Follower, counts, run_psctl, wait_until
from test_streams import CLICKS, Clicks, Folder, count

import downpour


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "events")


@pytest.fixture
def location(tmp_path):
    return tmp_path / "checkpoints"


def stream_command(location, command, *flags, check=True):
    return run_psctl("stream", command, JOB, *flags, f"--checkpoints={location}", check=check)


def show(location):
    return json.loads(stream_command(location, "show", "--output=json").stdout)


def files(location):
    return sorted(location.rglob("*"))


def test_the_next_run_obeys_a_skip_and_a_seek(tmp_path, folder, location):
    for hours, keys in enumerate((KEYS[:4], KEYS[4:12], KEYS[12:])):
        folder.add(key=keys, age_s=3600 * hours)
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        count(job, Counter(job), folder.new(), steps=1, batch_size=2)
        job.save()
        before = counts(job)

    unchanged = files(location)
    stream_command(location, "skip", "--from=1d", "--until=now", "--dry-run")
    refused = stream_command(location, "seek", "1d", check=False)
    assert refused.returncode == 1 and "keeps its position" in refused.stderr
    assert files(location) == unchanged
    stream_command(location, "skip", "--from=90m", "--until=60m")
    stream_command(location, "skip", "--from=60m", "--until=30m")
    assert len(show(location)["skipped_ranges"]) == 2
    run_psctl("checkpoint", "verify", location, JOB)

    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, keep_checkpoints=1)
        count(job, Counter(job), folder.new(), batch_size=2)
        job.save()
        assert counts(job) == [1] * 4 + before[4:12] + [1] * 4
        stream_command(location, "seek", "30m", "--repeat")
        # This run had not ended after all. Its next save would have undone the change.
        with pytest.raises(downpour.DownpourError, match="taken over"):
            job.save()

    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        count(job, Counter(job), folder.new())
        assert counts(job) == [2] * 4 + before[4:12] + [1] * 4


@pytest.mark.parametrize(
    "remedy",
    [
        "accept",
        *(pytest.param(name, marks=pytest.mark.full) for name in ("restore", "accept the first")),
    ],
)
def test_a_breach_is_settled_without_a_cluster(tmp_path, folder, location, remedy):
    stream = downpour.Stream(folder.path, min_auc=0.7, window="1ms", max_delay="20ms")

    def train_a_window(**options):
        for _ in range(2):
            folder.add_clicks(rows=512, **options)
            model.step(next(batches))
            wait_until(lambda: cluster.describe()["stream"]["lag_records"] == 0)
        job.save()
        return pytest.approx(counts(job))

    def served():
        wait_until(follower.counts)
        follower.catch_up()
        return follower.counts()

    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Clicks(job)
        if remedy != "accept the first":
            folder.add_clicks()
            for batch in job.loader(folder.new(), CLICKS, 128):
                model.step(batch)
            job.export(tmp_path / "model", outputs="values")
        with closing(iter(job.loader(stream, CLICKS))) as batches:
            good = train_a_window()
            train_a_window()
            latest = train_a_window(inverted=True)
        if remedy == "accept the first":
            job.export(tmp_path / "model", outputs="values", checkpoint=job.save())
            job.save()
    assert show(location)["breach"]

    follower = Follower(tmp_path, location)
    try:
        if remedy == "restore":
            run_psctl("checkpoint", "restore", location, JOB, "--no-cluster")
            stream_command(location, "skip", "--from=1d", "--until=now")
        else:
            assert remedy == "accept the first" or served() == good
            run_psctl("checkpoint", "accept", JOB, f"--checkpoints={location}")
        expected = good if remedy == "restore" else latest
        assert served() == expected
        follower.kill()
        follower.start()
        assert served() == expected
    finally:
        follower.kill()
    with Cluster(tmp_path) as cluster:
        assert counts(cluster.job(location)) == expected
        assert not cluster.describe()["stream"]["breach"]


def test_a_command_without_a_cluster_names_the_option():
    failed = run_psctl(
        "checkpoint", "accept", JOB, "--coordinators=127.0.0.1:1", "--timeout=100ms", check=False
    )
    assert failed.returncode == 1 and "--checkpoints" in failed.stderr


@pytest.mark.parametrize(
    ("local_workers", "is_saved", "warnings"), [(1, False, 1), (1, True, 0), (2, False, 0)]
)
def test_several_nodes_without_a_location_warn_once(
    cluster, location, monkeypatch, caplog, local_workers, is_saved, warnings
):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(local_workers))
    with cluster.job("nodes", shards=1, checkpoints=location if is_saved else None) as job:
        counter = Counter(job)
        for key in KEYS[:2]:
            count(job, counter, {"key": [key]})
    cluster.delete_job("nodes")
    assert caplog.text.count("without a checkpoint location") == warnings
