"""A server that stops or crashes leaves a whole model, or an error."""

import json
import subprocess
from subprocess import PIPE

import pytest
from clusters import JOB, Cluster, Counter, counts, new_address, wait_until
from support import PROGRAMS

import downpour


def in_sync(cluster):
    shards = json.loads(cluster.psctl("shard", "list", "-o", "json").stdout)
    return [sorted(shard["in_sync"]) for shard in shards]


def test_new_job_has_two_replicas_if_two_servers_accept_them(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.job()
        cluster.add_server()
        cluster.add_server()
        cluster.job(worker=1)
        assert cluster.describe()["replicas"] == 1, "an existing job keeps its number"
        cluster.leave()
        cluster.job(fresh=True)
        assert cluster.describe()["replicas"] == 2
        cluster.leave()
        cluster.connection.delete_job(JOB)
        for name in ("ps-1", "ps-2"):
            cluster.psctl("node", "cordon", name)
        cluster.job()
        assert cluster.describe()["replicas"] == 1


def test_stopping_server_hands_over_what_it_cannot_save(tmp_path):
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(shards=8, replicas=1)
        counter = Counter(job)
        counter.push(times=3)
        first, second = cluster.servers
        cluster.stop(first)
        first.start()
        counter.push()
        assert set(counts(job)) == {4}
        wait_until(lambda: in_sync(cluster) == [["ps-1"]] * 8)

        # The server has returned without a cordon, and takes the shards back.
        cluster.stop(second)
        second.start()
        assert set(counts(job)) == {4}
        second.kill()
        cluster.leave()
        first.child.terminate()
        assert first.child.wait(120) == 1
        assert first.count("discarding the last replicas")


def test_supervised_server_that_discards_a_job_does_not_succeed(tmp_path):
    with Cluster(tmp_path, servers=0) as cluster:
        flags = ["--supervised", f"--listen={new_address()}", f"--coordinators={cluster.address}"]
        command = [PROGRAMS / "downpour-ps", "--name=ps", *flags]
        with subprocess.Popen(command, stdin=PIPE, stderr=PIPE, text=True) as server:
            Counter(cluster.job()).push()
            cluster.leave()
            _, log = server.communicate("save\n", timeout=120)
        assert server.returncode == 3 and "discarding the last replicas" in log


def test_lost_shard_returns_the_whole_job_to_its_checkpoint(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(location, replicas=1)
        counter = Counter(job)
        counter.push(times=2)
        job.save()
        counter.push(times=3)
        cluster.lose_shards(cluster.servers[:1])
        with pytest.raises(downpour.RolledBackError):
            counter.push()
        cluster.leave()
        assert set(counts(cluster.job(location))) == {2}
