"""`psctl run` on several nodes, and what a scheduler's signals do to a job."""

import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from clusters import KEYS, Cluster, Counter, counts, new_address, run_psctl, wait_until
from test_streams import Folder

import downpour

COUNTING = [sys.executable, Path(__file__).with_name("counting_run.py"), "."]


def ip(command):
    subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture
def namespaces():
    """Three hosts from 10.77.0.1, on a switch that leads nowhere else."""
    if not shutil.which("ip") or subprocess.call(["unshare", "--net", "true"]):
        pytest.skip("network namespaces need root and iproute2")
    switch, *hosts = names = [f"downpour-{os.getpid()}-{name}" for name in ("switch", 0, 1, 2)]
    with ExitStack() as stack:
        for name in names:
            ip(f"netns add {name}")
            stack.callback(ip, f"netns delete {name}")
        ip(f"-n {switch} link add name switch up type bridge")
        for number, host in enumerate(hosts, 1):
            ip(f"-n {switch} link add port{number} type veth peer name eth0 netns {host}")
            ip(f"-n {switch} link set port{number} master switch up")
            ip(f"-n {host} address add 10.77.0.{number}/24 dev eth0")
            ip(f"-n {host} link set eth0 up")
            ip(f"-n {host} link set lo up")
        yield hosts


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts a process in a session of its own. Its home and all its files are in `tmp_path`."""
    for name in ("HOME", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("DOWNPOUR_SESSION_TIMEOUT_MS", "10000")
    with ExitStack() as stack:

        def start(*command, **variables):
            options = {"cwd": tmp_path, "env": os.environ | variables, "start_new_session": True}
            process = stack.enter_context(subprocess.Popen(command, **options))
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def node(start):
    """Starts a node on loopback, whose workers run a shell script."""
    host = new_address().split(":")[0]

    def node(rank, nodes, script, *options, **variables):
        options = [f"--hosts={host}", f"--nodes={nodes}", f"--node-rank={rank}", *options]
        return start("psctl", "run", *options, "--", "sh", "-c", script, **variables)

    return node


def signal_all(processes, number):
    """Signals the processes and all their children, as Slurm does."""
    sessions = {process.pid for process in processes}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(ProcessLookupError):
            if os.getsid(pid) in sessions:
                os.kill(pid, number)


def reach_time_limit(processes):
    for _ in range(2):
        signal_all(processes, signal.SIGTERM)
        time.sleep(0.04)


def statuses(processes):
    return [process.wait(180) for process in processes]


def wait_for_steps(directory, *workers):
    def sizes():
        logs = [directory / f"steps-{worker}" for worker in workers]
        return [log.stat().st_size if log.exists() else 0 for log in logs]

    before = sizes()
    wait_until(lambda: all(map(int.__gt__, sizes(), before)), 180)


@pytest.mark.parametrize(
    "victim", [0, *(pytest.param(rank, marks=pytest.mark.full) for rank in (1, 2))]
)
def test_a_killed_node_and_a_time_limit_lose_nothing(namespaces, start, tmp_path, capfd, victim):
    def node(rank):
        command = ["psctl", "run", "--hosts=10.77.0.1", "--", *COUNTING]
        return start(
            "ip", "netns", "exec", namespaces[rank], *command, PMI_RANK=str(rank), PMI_SIZE="3"
        )

    nodes = list(map(node, range(3)))
    wait_for_steps(tmp_path, 0, 1, 2)
    signal_all(nodes, signal.SIGUSR1)
    wait_until(lambda: len(list(tmp_path.glob("warned-*"))) == 3)
    nodes[victim].kill()
    for _ in range(2):
        wait_for_steps(tmp_path, (victim + 1) % 3)
    nodes[victim] = node(victim)
    wait_for_steps(tmp_path, 0, 1, 2)
    # The job has only the checkpoint of its start, so the replicas have kept the steps.
    assert len(list(tmp_path.glob("counting/*/manifest.json"))) == 1
    reach_time_limit(nodes)
    assert statuses(nodes) == [143] * 3
    (tmp_path / "hurry").touch()
    assert statuses(list(map(node, range(3)))) == [0] * 3
    output = capfd.readouterr().err
    assert 'saved job "counting"' in output
    assert (tmp_path / ".config/downpour/secret").read_text() not in output


@pytest.mark.full
def test_nodes_that_are_stopped_in_turn_save_the_job(node, tmp_path):
    script = f"exec {' '.join(map(str, COUNTING))}"
    nodes = [node(rank, 3, script) for rank in range(3)]
    for rank in range(2):
        wait_for_steps(tmp_path, *range(rank, 3))
        nodes[rank].terminate()
        nodes[rank].wait(180)
    assert statuses(nodes) == [143] * 3
    (tmp_path / "hurry").touch()
    assert statuses([node(rank, 2, script) for rank in range(2)]) == [0, 0]


def test_all_nodes_exit_with_the_status_of_a_failed_worker(node, tmp_path, capfd):
    script = """touch ran-$RANK-$LOCAL_RANK-$WORLD_SIZE-$DOWNPOUR_REPLICAS$DOWNPOUR_SECRET
        until [ $RANK = 3 -a $(ls ran-* | wc -l) = 4 ]; do sleep 0.1; done; exit 7"""
    secret = {"DOWNPOUR_SECRET": secrets.token_hex()}
    assert statuses([node(rank, 2, script, "--workers=2", **secret) for rank in range(2)]) == [7, 7]
    assert {path.name for path in tmp_path.glob("ran-*")} == {
        f"ran-{rank}-{rank % 2}-4-2" for rank in range(4)
    }
    assert capfd.readouterr().err.count("node 1: worker-3 failed") == 2
    assert not list(tmp_path.rglob("*.key"))


@pytest.mark.parametrize(
    ("status", "number"),
    [(0, signal.SIGTERM), pytest.param(7, signal.SIGKILL, marks=pytest.mark.full)],
)
def test_a_node_that_returns_late_has_the_runs_status(node, tmp_path, capfd, status, number):
    script = f"""[ $RANK = 1 ] && exit
        until [ -e go ]; do sleep 0.1; done; exit {status}"""
    nodes = [node(rank, 2, script) for rank in range(2)]
    errors = []

    def has_finished():
        errors.append(capfd.readouterr().err)
        return "node 1 have finished" in "".join(errors)

    wait_until(has_finished, 180)
    nodes[1].send_signal(number)
    nodes[1].wait(180)
    (tmp_path / "go").touch()
    assert statuses(nodes[:1]) == [status]
    assert statuses([node(1, 2, script, "--timeout=1s")]) == [status]
    assert not list(tmp_path.glob(".local/state/downpour/runs/*"))
    assert statuses([node(1, 2, script, "--timeout=1s")]) == [1], "this is another run"


def test_a_failure_after_the_signal_of_a_peer_is_a_stop(node, tmp_path):
    script = """trap 'touch gone; exit' TERM; touch ran-$RANK
        until [ -e gone ]; do sleep 0.1; done; exit 7"""
    nodes = [node(rank, 2, script) for rank in range(2)]
    wait_until(lambda: len(list(tmp_path.glob("ran-*"))) == 2)
    nodes[1].terminate()
    assert statuses(nodes) == [143, 143]


def test_a_run_that_resumes_refuses_a_fresh_start(node, cluster, monkeypatch):
    assert statuses([node(0, 1, "[ $DOWNPOUR_RESUMES ]")]) == [0]
    monkeypatch.setenv("DOWNPOUR_RESUMES", "1")
    with pytest.raises(downpour.UsageError, match="fresh=True would delete job"):
        cluster.job("resumed", fresh=True)


def test_a_restarted_worker_knows_it(node):
    assert statuses([node(0, 1, "[ $DOWNPOUR_RESTARTED ] || kill -KILL $$")]) == [0]


@pytest.mark.parametrize(
    "variable", ["DOWNPOUR_RESTARTED", "TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"]
)
def test_a_restarted_chief_does_not_delete_its_job(cluster, monkeypatch, variable):
    for restarts in "10":
        monkeypatch.setenv(variable, restarts)
        cluster.job("restarted", shards=1, fresh=True).close()
    monkeypatch.setenv(variable, "1")
    with pytest.raises(downpour.UsageError, match="its worker has been restarted"):
        cluster.job("restarted", fresh=True)
    cluster.delete_job("restarted")


def test_a_node_of_another_run_does_not_count_as_arrived(node, capfd):
    options = ["--timeout=5s", "--port=61000"]
    assert statuses([node(rank, 2, "true", *options, f"--name={rank}") for rank in range(2)]) == [
        1,
        1,
    ]
    errors = capfd.readouterr().err
    assert "nodes [1] have not arrived" in errors
    assert "another secret, name or command" in errors


def test_a_node_that_cannot_run_says_why(node, tmp_path, capfd):
    (tmp_path / "public").write_text(secrets.token_hex())
    (tmp_path / "public").chmod(0o644)
    nodes = {
        "too little for a server": node(0, 2, "true", SLURM_MEM_PER_NODE="300"),
        "chmod 600 public": node(0, 2, "true", "--secret-file=public"),
        "fewer than 16 bytes": node(0, 2, "true", DOWNPOUR_SECRET="short"),
        "only 2 nodes": node(2, 2, "true"),
    }
    assert statuses(nodes.values()) == [1, 1, 1, 2]
    errors = capfd.readouterr().err
    assert [message for message in nodes if message not in errors] == []


@pytest.mark.parametrize("launcher", ["", pytest.param("psctl local --", marks=pytest.mark.full)])
def test_a_local_cluster_saves_at_a_time_limit(start, cluster, tmp_path, launcher):
    script = start(*launcher.split(), *COUNTING)
    wait_for_steps(tmp_path, 0)
    signal_all([script], signal.SIGUSR1)
    wait_for_steps(tmp_path, 0)
    reach_time_limit([script])
    assert statuses([script]) != [0]
    with cluster.open("counting", checkpoint=tmp_path) as saved:
        rows = list(map(int, (tmp_path / "steps-0").read_text().split()))
        assert (saved.table("row").read(rows) == 1).all()


def test_a_coordinator_outlives_the_final_save(cluster, tmp_path):
    with Cluster(tmp_path, servers=2) as stopped:
        job = stopped.job(tmp_path / "own", replicas=2)
        Counter(job).push(times=3)
        counts(job)
        stopped.leave()
        processes = [process.child for process in (stopped.coordinator, *stopped.servers)]
        for process in processes * 2:
            process.terminate()
            time.sleep(0.02)
        assert statuses(processes) == [0] * 3
    with cluster.open(job.name, checkpoint=tmp_path / "own") as saved:
        assert counts(saved) == [3] * len(KEYS)


def test_the_second_worker_with_one_index_is_evicted(cluster, job):
    def train(counter):
        wait_until(lambda: counter.push() or second.done())

    # With another address, this process does not take the second handle for a repeated call.
    with downpour.connect([cluster.address] * 2) as other, ThreadPoolExecutor(1) as pool:
        first = Counter(job)
        twin = other.job(job.name)
        second = pool.submit(lambda: train(Counter(twin)))
        train(first)
        with pytest.raises(downpour.EvictedError, match="another worker-0 is training"), twin:
            second.result()


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("SLURM_PROCID=0 SLURM_NTASKS=8", (0, 1)),
        ("SLURM_PROCID=3 SLURM_STEP_NUM_TASKS=8", (3, 8)),
        ("SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=2 RANK=5 WORLD_SIZE=8", (5, 8)),
        ("SLURM_PROCID=1 OMPI_COMM_WORLD_RANK=2 OMPI_COMM_WORLD_SIZE=4", (2, 4)),
    ],
)
def test_the_innermost_launcher_gives_the_rank(monkeypatch, variables, expected):
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    assert (downpour.worker_index(), downpour.worker_count()) == expected


@pytest.mark.full
@pytest.mark.timeout(900)
def test_slurm_requeues_and_ends_a_run_without_a_loss(start, tmp_path):
    if not shutil.which("slurmd") or os.getuid():
        pytest.skip("needs root, and Debian's slurmctld, slurmd, slurm-client and munge")
    isolation = ["unshare", "--net", "--uts", "--pid", "--kill-child", "--mount-proc"]
    assert start(*isolation, "bash", Path(__file__).with_name("slurm.sh"), *COUNTING).wait() == 0
    assert len(list(tmp_path.glob("done-*"))) == 3


STREAMING = """
import sys
import downpour

with downpour.connect() as cluster:
    job = cluster.job("ctr", checkpoints=sys.argv[1] or None, shards=2)
    table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(table, sparse=downpour.optim.SGD(lr=1.0))
    stream = downpour.Stream("events", follow=False)
    schema = {"dim": 1, "key": [{"column": "key", "table": "t", "raw": True}]}
    for batch in job.loader(stream, schema, 4):
        optimizer.zero_grad()
        (-table(batch["key"]).sum()).backward()
        optimizer.step()
"""


@pytest.mark.full
def test_a_run_warns_if_unsaved_and_obeys_an_earlier_skip(node, tmp_path, capfd):
    def run(checkpoints):
        script = f"exec {sys.executable} train.py '{checkpoints}'"
        assert statuses([node(rank, 2, script) for rank in range(2)]) == [0, 0]
        return capfd.readouterr().err.count("without a checkpoint location")

    folder = Folder(tmp_path / "events")
    location = tmp_path / "checkpoints"
    (tmp_path / "train.py").write_text(STREAMING)
    folder.add(key=KEYS[:4], age_s=7200)
    assert (run(""), run(location)) == (1, 0)
    folder.add(key=KEYS[4:12], age_s=3600)
    folder.add(key=KEYS[12:])
    run_psctl("stream", "skip", "ctr", "--from=90m", "--until=30m", f"--checkpoints={location}")
    run(location)
    with Cluster(tmp_path) as cluster:
        assert counts(cluster.job(location)) == [1] * 4 + [0] * 8 + [1] * 4
