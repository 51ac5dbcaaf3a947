"""Who owns a server's shards and a checkpoint location, and what a resume or a follower gets."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack

import azurite
import pandas as pd
import pytest
import seaweedfs
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Counter,
    Follower,
    counts,
    current,
    export,
    listed,
    run_psctl,
    wait_until,
)

import downpour


@pytest.fixture(scope="module")
def azure(tmp_path_factory):
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        try:
            variables = stack.enter_context(azurite.start(tmp_path_factory.mktemp("azure")))
        except seaweedfs.NotInstalled as error:
            pytest.skip(str(error))
        for name, value in variables.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    """A bucket that is mounted as a directory, which has no hard links."""
    if not (shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("needs fuse3, and access to /dev/fuse")
    directory = tmp_path_factory.mktemp("mount")
    command = [seaweedfs.install("rclone", "rclone=1.73.3"), "mount", ":memory:data", directory]
    with subprocess.Popen(
        [*command, "--vfs-cache-mode=writes", f"--cache-dir={directory}-cache"]
    ) as rclone:
        try:
            wait_until(directory.is_mount)
            yield directory
        finally:
            rclone.terminate()


@pytest.fixture(
    params=[
        "directory",
        *(pytest.param(kind, marks=pytest.mark.full) for kind in ("s3", "az", "mount")),
    ]
)
def location(request, tmp_path):
    if request.param == "directory":
        return tmp_path / "checkpoints"
    if request.param == "mount":
        return request.getfixturevalue("mount") / tmp_path.name
    request.getfixturevalue("store" if request.param == "s3" else "azure")
    return f"{request.param}://data/{tmp_path.name}"


def all_keys(count):
    return [count] * len(KEYS)


def test_servers_outlast_a_coordinator_with_an_empty_disk(tmp_path):
    with Cluster(tmp_path, servers=2) as cluster:
        with cluster.job(shards=1, replicas=1) as job:
            Counter(job).push(times=5)
        cluster.start_once_on_an_empty_disk()
        assert counts(cluster.job(shards=1)) == all_keys(5)
        # The server without a shard is free to change clusters.
        assert sorted(ps.count("dropping all state") > 0 for ps in cluster.servers) == [False, True]


def test_best_model_is_restored_after_a_move_to_another_location(tmp_path):
    data = tmp_path / "data.parquet"
    pd.DataFrame({"key": KEYS}).to_parquet(data)
    schema = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}

    def train(job, last_epoch):
        model = Counter(job)
        validation = downpour.Validation(
            lambda: {"steps": counts(job)[0]}, monitor="steps:min", keep_best=True
        )
        for batch in job.loader(data, schema, epochs=3, validation=validation):
            if batch.epoch > last_epoch:
                break
            model.push(batch["key"])

    with Cluster(tmp_path) as old:
        job = old.job(tmp_path / "first")
        train(job, last_epoch=1)
        job.save(tmp_path / "second")
    with Cluster(tmp_path) as new:
        with new.job(tmp_path / "second") as job:
            train(job, last_epoch=2)
            assert counts(job) == all_keys(1)
        with new.connection.open(JOB, checkpoint=tmp_path / "second") as saved:
            assert counts(saved) == all_keys(1)


def test_old_cluster_stops_writing_after_a_resume_elsewhere(tmp_path, location):
    with Cluster(tmp_path) as old, Cluster(tmp_path) as new:
        job = old.job(location, checkpoint_every="1s", keep_checkpoints=1)
        model = Counter(job)
        model.push(times=5)
        job.save()
        old.psctl("checkpoint", "schedule", JOB, "--off")
        # Reading takes nothing from the writer.
        new.connection.open(JOB, checkpoint=location).close()
        job.save()
        resumed = new.job(location)
        Counter(resumed).push(times=2)
        saved = resumed.save()
        with pytest.raises(downpour.DownpourError, match="another cluster has taken over"):
            job.save()
        schedule = ["checkpoint", "schedule", JOB, "--to", location, "--every=1s"]
        assert "another cluster has taken over" in old.psctl(*schedule, check=False).stderr
        assert listed(location)[-1]["checkpoint"] == saved
        old.connection.delete_job(JOB)
        assert counts(old.job(location)) == all_keys(7)

        # Now the other cluster has lost the location of its schedule.
        with pytest.raises(downpour.DownpourError, match="another cluster has taken over"):
            resumed.save()
        with pytest.raises(downpour.EvictedError, match="taken over"):
            wait_until(lambda: resumed.table("t").write([1], [[0.0, 0.0]]))
        status = new.psctl("status", check=False)
        assert "no longer saved" in status.stdout + status.stderr


def test_refused_resume_leaves_the_location_to_its_writer(tmp_path, location):
    with Cluster(tmp_path) as old, Cluster(tmp_path) as new:
        job = old.job(location)
        model = Counter(job)
        model.push()
        job.save()
        for options in [{"seed": 3}, {"warm_start": location}]:
            with pytest.raises(downpour.DownpourError, match=r"seed|already has weights"):
                new.job(location, **options)
            model.push(times=2)
            job.save()
        # The copy that the refused attempts have loaded is out of date.
        assert (
            "taken over"
            in new.psctl("checkpoint", "create", JOB, "--to", location, check=False).stderr
        )
        assert counts(new.job(location)) == all_keys(5)
        model.push()
        old.leave()
        with pytest.raises(AssertionError, match="another cluster has taken over"):
            old.stop(*old.servers)


def test_restore_from_elsewhere_is_saved_before_training_resumes(tmp_path):
    own = tmp_path / "own"
    other = tmp_path / "other"
    with Cluster(tmp_path) as cluster, cluster.job(own) as job:
        counter = Counter(job)
        counter.push()
        chosen = job.save(other)
        counter.push()
    rejected = current(own)
    with Cluster(tmp_path) as cluster:
        assert counts(cluster.job(own)) == all_keys(2)
        cluster.restore(other, chosen)
        wait_until(lambda: current(own) != rejected)
    with Cluster(tmp_path) as cluster:
        assert counts(cluster.job(own)) == all_keys(1)


def test_failed_restore_does_not_change_the_current_model(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Counter(job).push()
        damaged = job.save()
        cluster.psctl("checkpoint", "create", JOB)
        good = current(location)
        cluster.connection.delete_job(JOB)
        file = next((location / JOB / damaged).glob("*.safetensors"))
        file.write_bytes(file.read_bytes()[:-4] + b"oops")
        with pytest.raises(AssertionError, match="partly restored"):
            cluster.restore(location, damaged)
        assert current(location) == good


def test_only_a_fresh_start_makes_a_resume_start_over(tmp_path):
    location = tmp_path / "checkpoints"
    backup = tmp_path / "backup"
    with Cluster(tmp_path) as cluster:

        def reopen(*arguments, **options):
            cluster.leave()
            cluster.connection.delete_job(JOB)
            return cluster.job(*arguments, **options)

        job = cluster.job(location)
        Counter(job).push(times=3)
        name = job.save(backup)
        shutil.copytree(backup / JOB / name, location / JOB / name)
        assert counts(reopen(location)) == all_keys(3)

        # Neither an empty job nor one that was never saved hides the checkpoint.
        reopen()
        assert counts(cluster.job(location)) == all_keys(3)
        Counter(reopen()).push()
        cluster.psctl("checkpoint", "schedule", JOB, "--to", location, "--every-steps=1000")
        assert counts(reopen(location)) == all_keys(3)

        for fresh in [True, False]:
            job = reopen(location, warm_start=backup, fresh=fresh)
            Counter(job).push()
            assert counts(job) == all_keys(4)


def test_final_save_spares_the_location_of_a_single_save(tmp_path):
    with Cluster(tmp_path, server_flags=[f"--save-to={tmp_path}/rescue"]) as cluster:
        job = cluster.job()
        Counter(job).push()
        release = job.save(tmp_path / "release")
        cluster.leave()
        cluster.stop(*cluster.servers)
    assert current(tmp_path / "release") == release
    assert current(tmp_path / "rescue")


def test_follower_and_resume_get_the_chosen_model(tmp_path, location):
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        job = cluster.job(location)
        model = Counter(job)
        model.push(times=5)
        good = export(job, tmp_path / "export")
        model.push(times=3)
        job.save()
        follower = Follower(tmp_path, location)
        stack.callback(follower.kill)
        wait_until(lambda: follower.counts() == all_keys(8))
        cluster.restore(location, good)
        wait_until(lambda: follower.counts() == all_keys(5))
        cluster.connection.delete_job(JOB)
        job = cluster.job(location, keep_checkpoints=0)
        assert counts(job) == all_keys(5)
        rollback = run_psctl("model", "rollback", location, JOB, "--before=now", "--dry-run")
        assert good in rollback.stdout, "the rejected checkpoint is not the previous one"

        # A fresh start holds even if the cluster is lost before the first checkpoint.
        Counter(cluster.job(location, fresh=True)).push()
        cluster.connection.delete_job(JOB)
        job = cluster.job(location, keep_checkpoints=1)
        Counter(job).push()
        assert counts(job) == all_keys(1)
        first = job.save()
        cluster.psctl("checkpoint", "create", JOB)
        wait_until(lambda: first not in [entry["checkpoint"] for entry in listed(location)])
        assert good in [entry["checkpoint"] for entry in listed(location)]
        follower.catch_up()
        assert follower.counts() == all_keys(5)
        wait_until(lambda: follower.count("has started fresh"))
        assert "has no network" in run_psctl("model", "promote", location, JOB, check=False).stderr
        export(job, tmp_path / "second")
        follower.obey("promote")
        assert follower.counts() == all_keys(1)
        follower.obey("rollback", "--release")
        assert follower.counts() == all_keys(5)


def test_jobs_write_only_to_the_allowed_locations(tmp_path):
    flags = [f"--checkpoint-locations={tmp_path}/models"]
    with Cluster(tmp_path, coordinator_flags=flags) as cluster:
        with pytest.raises(downpour.DownpourError, match="--checkpoint-locations"):
            cluster.job(tmp_path / "models-2")
        job = cluster.job(tmp_path / "models" / "ads")
        Counter(job).push()
        job.save()
        with pytest.raises(downpour.DownpourError, match="--checkpoint-locations"):
            job.save(tmp_path / "models-2")
        assert not (tmp_path / "models-2").exists()


def test_temporary_job_of_a_killed_process_is_deleted(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path, coordinator_flags=["--session-timeout-ms=4000"]) as cluster:
        with cluster.job(location) as job:
            Counter(job).push()
        code = "job = downpour.connect(sys.argv[1]).open('ctr', checkpoint=sys.argv[2])"
        code = f"import os, sys, downpour; {code}; os._exit(0)"
        subprocess.run([sys.executable, "-c", code, cluster.address, location], check=True)
        wait_until(lambda: cluster.connection.jobs() == [JOB])
        assert cluster.coordinator.count("deleting a temporary job")


@pytest.mark.full
def test_large_files_are_saved_exported_and_deleted(tmp_path, location):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=1, keep_checkpoints=1)
        model = Counter(job, 1024)
        model.push(list(range(5000)))
        first = export(job, f"{location}-model")
        assert (
            downpour.load(f"{location}-model").predict(pd.DataFrame({"key": [7]})).iloc[0, 0] == 1
        )
        model.push()
        cluster.psctl("checkpoint", "create", JOB, "--to", location)
        wait_until(
            lambda: (
                first not in str(listed(location)) and cluster.coordinator.count("deleted files")
            )
        )
