"""Runs the pods of each overlay as local processes, exercises the cluster and stops it.

    run.py KUBECTL BINARIES

Each pod gets its own loopback address, so it can use the ports in the manifests. Commands,
arguments, environment, ConfigMap files, probes, hooks and grace periods are used unchanged, with
three substitutions: pod DNS names become addresses, 0.0.0.0 becomes the pod's address, and mount
paths become temporary directories. Images, users, resource limits and network policies are not
emulated.
"""

import concurrent.futures
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

from api import FakeApiServer
from manifests import OVERLAYS, Objects, Pod, expand, render

TIMEOUT_S = 120
POLL_INTERVAL_S = 0.1


class Failure(Exception):
    pass


class Node:
    """Emulates a Kubernetes node that runs all pods of an overlay."""

    def __init__(self, overlay, objects, binaries, directory):
        self.objects, self.binaries, self.directory = objects, binaries, directory
        # Derive the subnet from the process ID so that concurrent runs are unlikely to collide.
        self.network = f"127.{64 + os.getpid() % 128}.{OVERLAYS.index(overlay)}"
        self.pods = {}
        for pod in objects.pods():
            self.add(pod)

    def add(self, pod):
        self.pods[pod.name] = PodProcess(pod, self, f"{self.network}.{10 + len(self.pods)}")
        return self.pods[pod.name]

    def hosts(self):
        return {running.pod.host: running.cached_address for running in self.pods.values() if running.pod.host}

    def shared_mounts(self):
        """Returns the checkpoint mount. Workers refer to its path without mounting it."""
        servers = self.of("StatefulSet")
        mounts = [mount for server in servers for mount in server.mounts(server.container).items()]
        return {
            path: directory
            for path, directory in mounts
            if directory == self.directory / "claims" / "downpour-checkpoints"
        }

    def of(self, kind):
        return [running for running in self.pods.values() if running.pod.owner["kind"] == kind]

    def client_environment(self):
        """Returns the environment for a client of the cluster."""
        addresses = next(
            item for item in self.objects.of("ConfigMap") if item["metadata"]["name"].startswith("downpour-addresses")
        )
        return {"DOWNPOUR_COORDINATORS": self.localize(addresses["data"]["coordinators"])} | self.path()

    def path(self):
        return {"PATH": f"{self.binaries}:/usr/bin:/bin"}

    def localize(self, text, address=None, mounts=()):
        for host, host_address in self.hosts().items():
            text = re.sub(rf"(?<![\w.-]){re.escape(host)}(?![\w.-])", host_address, text)
        if unresolved := re.search(r"[\w-]+\.downpour-\w+:\d+", text):
            raise Failure(f"{unresolved[0]} does not match any pod")
        if address:
            text = re.sub(r"(?<![\d.])0\.0\.0\.0(?![\d.])", address, text)
        for path, directory in mounts:
            text = re.sub(rf"(?<![\w.-]){re.escape(path)}(?![\w-])", str(directory), text)
        return text

    def psctl(self, *arguments, **environment):
        command = [self.binaries / "psctl", *arguments]
        done = subprocess.run(
            command, env=self.client_environment() | environment, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S
        )
        if done.returncode:
            raise Failure(f"psctl {' '.join(arguments)}: exited with status {done.returncode}")
        return done.stdout


class PodProcess:
    """A pod and the process of its only container."""

    def __init__(self, pod, node, address):
        self.pod, self.node, self.address = pod, node, address
        # The address that DNS returns for the pod. It goes stale when the pod is replaced.
        self.cached_address = address
        (self.container,) = pod.spec["containers"]
        self.directories = {volume["name"]: self.volume_directory(volume) for volume in pod.spec["volumes"]}
        self.directories |= {name: node.directory / "claims" / claim for name, claim in pod.claims.items()}
        for directory in self.directories.values():
            directory.mkdir(parents=True, exist_ok=True)
        self.log = node.directory / f"{pod.name}.log"
        self.process = None

    def volume_directory(self, volume):
        claim = volume.get("persistentVolumeClaim")
        if claim:
            return self.node.directory / "claims" / claim["claimName"]
        if not {"configMap", "emptyDir"} & set(volume):
            raise Failure(f"{self.pod.name}: volume {volume} is not supported by this test")
        return self.node.directory / self.pod.name / volume["name"]

    def localize(self, text, container):
        mounts = self.node.shared_mounts() | self.mounts(container)
        # /tmp is passed through TMPDIR only. Substituting it would corrupt this test's own paths.
        mounts.pop("/tmp", None)
        return self.node.localize(text, self.address, sorted(mounts.items(), key=lambda mount: -len(mount[0])))

    def mounts(self, container):
        return {mount["mountPath"]: self.directories[mount["name"]] for mount in container["volumeMounts"]}

    def environment(self, container):
        environment = self.pod.environment(container, self.node.objects)
        return {name: self.localize(value, container) for name, value in environment.items()}

    def spawn(self, container, command=None):
        environment = self.environment(container)
        # Kubernetes does not expand the commands of hooks.
        argv = command or [expand(arg, environment) for arg in container["command"] + container["args"]]
        argv = [self.localize(arg, container) for arg in argv]
        log = open(self.log, "a")
        print("$", *argv, file=log, flush=True)
        directory = self.node.directory / self.pod.name
        directory.mkdir(exist_ok=True)
        environment |= self.node.path()
        # The root file system is read-only, so TMPDIR is writable only if /tmp is mounted.
        environment["TMPDIR"] = str(self.mounts(container).get("/tmp", directory / "read-only"))
        return subprocess.Popen(argv, env=environment, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start(self):
        for volume in self.pod.spec["volumes"]:
            if "configMap" in volume:
                files = self.node.objects.get("ConfigMap", volume["configMap"]["name"])["data"]
                for name, text in files.items():
                    (self.directories[volume["name"]] / name).write_text(self.localize(text, self.container))
        for container in self.pod.spec.get("initContainers", []):
            if status := self.spawn(container).wait(TIMEOUT_S):
                raise Failure(f"{self.pod.name}: {container['name']} exited with status {status}")
        self.process = self.spawn(self.container)

    def probe(self, kind):
        request = self.container[kind]["httpGet"]
        url = f"http://{self.address}:{self.port(request['port'])}{request['path']}"
        try:
            with urllib.request.urlopen(url, timeout=self.container[kind]["timeoutSeconds"]) as response:
                return None if 200 <= response.status < 400 else f"{url}: {response.status}"
        except urllib.error.HTTPError as error:
            return f"{url}: {error.code} {error.read().decode().strip()}"
        except OSError as error:
            return f"{url}: {error}"

    def port(self, name):
        return next(port["containerPort"] for port in self.container["ports"] if port["name"] == name)

    def wait_until_ready(self):
        def readiness_problem():
            problem = self.probe("readinessProbe")
            if problem and self.process.poll() is not None:
                raise Failure(f"{self.pod.name} exited with status {self.process.returncode}")
            return problem and f"{self.pod.name} did not become ready: {problem}"

        wait_while(readiness_problem)
        if problem := self.probe("livenessProbe"):
            raise Failure(f"{self.pod.name} is ready but fails its liveness probe: {problem}")
        for port in self.container["ports"]:
            socket.create_connection((self.address, port["containerPort"]), timeout=5).close()

    def stop(self):
        """Runs the preStop hook, then sends SIGTERM, all within the grace period.

        Returns the hook's exit status, or None if there is no hook.
        """
        deadline = time.monotonic() + self.pod.spec["terminationGracePeriodSeconds"]
        hook = self.container.get("lifecycle", {}).get("preStop")
        status = None
        try:
            if hook:
                status = self.spawn(self.container, hook["exec"]["command"]).wait(deadline - time.monotonic())
            self.process.send_signal(signal.SIGTERM)
            exit_status = self.process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.pod.name} did not stop within its grace period") from None
        if exit_status:
            raise Failure(f"{self.pod.name} stopped with status {exit_status}")
        return status

    def peak_resident_mib(self):
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) // 1024

    def kill(self):
        if self.process and self.process.poll() is None:
            self.process.kill()
            self.process.wait()


def wait_while(problem):
    """Polls `problem` until it returns None. At the deadline, fails with its last message."""
    deadline = time.monotonic() + TIMEOUT_S
    while found := problem():
        if time.monotonic() > deadline:
            raise Failure(found)
        time.sleep(POLL_INTERVAL_S)


def run(overlay, node):
    servers = node.of("StatefulSet")
    for server in servers:
        server.start()
    for server in servers:
        server.wait_until_ready()
    print(f"{overlay}: {len(servers)} pods are ready", flush=True)
    report = json.loads(node.psctl("verify", "--seconds", "3", "-o", "json"))
    print(
        f"{overlay}: psctl verify: {report['pushes_acked']} pushes, "
        f"lost {report['lost']}, duplicated {report['duplicated']}",
        flush=True,
    )

    workers = node.of("Job")
    fill_training_data(node, workers)
    for worker in workers:
        worker.start()
    for worker in workers:
        if status := worker.process.wait(TIMEOUT_S):
            raise Failure(f"{worker.pod.name} exited with status {status}")
    rows = sum(shard["rows"] for shard in json.loads(node.psctl("shard", "list", "--job", "clicks", "-o", "json")))
    if not rows:
        raise Failure("the workers finished, but the job has no rows")
    print(f"{overlay}: {len(workers)} workers trained {rows} rows", flush=True)

    checkpoints = node.shared_mounts().popitem()[1]
    if not list(checkpoints.rglob("*.safetensors")):
        raise Failure(f"no checkpoint found in {checkpoints}")
    replace_server(overlay, node)
    scale(overlay, node)
    # Delete the job first, as the documentation advises, so that servers have nothing to drain.
    node.psctl("job", "delete", "clicks", "--yes")
    print(
        f"{overlay}: peak resident memory: "
        f"{', '.join(f'{server.pod.name} {server.peak_resident_mib()} MiB' for server in servers)}",
        flush=True,
    )
    with concurrent.futures.ThreadPoolExecutor() as pool:
        stopping = [pool.submit(server.stop) for server in servers]
        [item.result() for item in stopping]
    print(f"{overlay}: all pods stopped within their grace periods", flush=True)


def fill_training_data(node, workers):
    """Generates training data for overlays that expect a user-provided volume."""
    directory = workers[0].directories["data"]
    if workers[0].pod.spec.get("initContainers"):
        return
    command = [
        node.binaries / "downpour-gen",
        "clicks",
        "--rows=20000",
        "--test-rows=1000",
        "--ids-per-field=1000",
        f"--out={directory}",
    ]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def replace_server(overlay, node):
    """Replaces the last server while clients push. Its name keeps resolving to the old address."""
    last = [
        running
        for running in node.of("StatefulSet")
        if running.pod.labels["app.kubernetes.io/component"] == "parameter-server"
    ][-1]
    command = [node.binaries / "psctl", "verify", "--seconds", "10", "-o", "json"]
    with subprocess.Popen(command, env=node.client_environment(), stdout=subprocess.PIPE, text=True) as verifying:
        # Wait for the job to exist. It needs two servers, so with only two it cannot be created
        # once one of them is drained.
        def job_missing():
            jobs = json.loads(node.psctl("job", "list", "-o", "json"))
            return (
                None
                if any(job["name"].startswith("verify-") for job in jobs)
                else "psctl verify did not create its job"
            )

        wait_while(job_missing)
        hook_status = last.stop()
        last.address = f"{node.network}.200"
        last.start()
        last.wait_until_ready()
        shards = json.loads(node.psctl("shard", "list", "-o", "json"))
        if under_replicated := [shard for shard in shards if len(shard["in_sync"]) < 2]:
            raise Failure(f"{last.pod.name} is ready while shards are under-replicated: {under_replicated}")
        report = json.loads(verifying.communicate(timeout=TIMEOUT_S)[0])
    if verifying.returncode or report["lost"] or report["duplicated"]:
        raise Failure(f"psctl verify failed while {last.pod.name} was replaced: {report}")
    # With as many servers as replicas, the drain has no destination and is expected to fail.
    servers = last.pod.owner["spec"]["replicas"]
    if servers > 2 and hook_status != 0:
        raise Failure(f"the preStop hook of {last.pod.name} exited with status {hook_status}")

    def admission_problem():
        found = next(
            item["admission"]
            for item in json.loads(node.psctl("node", "list", "-o", "json"))
            if item["name"] == last.pod.name
        )
        return None if found == "open" else f"{last.pod.name} is {found} after restarting, expected open"

    wait_while(admission_problem)
    print(
        f"{overlay}: {last.pod.name} was replaced: {report['pushes_acked']} pushes, lost 0, duplicated 0, "
        f"longest pause {report['longest_ack_gap_ms']} ms",
        flush=True,
    )


def scale(overlay, node):
    """Adds a server and removes it again, using `psctl scale` and its service account."""
    workload = node.objects.get("StatefulSet", "downpour-ps")
    count, namespace = workload["spec"]["replicas"], workload["metadata"]["namespace"]
    extra = Pod.of(workload, count)

    def controller(replicas):
        if replicas > count:
            node.add(extra).start()
        elif extra.name in node.pods:
            hook = node.pods[extra.name].stop()
            del node.pods[extra.name]
            if hook != 0:
                raise Failure(f"the preStop hook of {extra.name} failed after the server was drained")

    account = node.directory / "service-account"
    command = [node.binaries / "psctl", "verify", "--seconds", "8", "-o", "json"]
    with FakeApiServer(node.objects, account, namespace, "downpour-psctl", controller) as api:
        with subprocess.Popen(command, env=node.client_environment(), stdout=subprocess.PIPE, text=True) as verifying:
            for replicas in (count + 1, count):
                node.psctl("scale", "ps", str(replicas), "--yes", f"--service-account={account}", **api.environment)
                api.wait_for_controller()
                names = [item["name"] for item in json.loads(node.psctl("node", "list", "-o", "json"))]
                if len(names) != replicas:
                    raise Failure(f"expected {replicas} servers, found {names}")
            report = json.loads(verifying.communicate(timeout=TIMEOUT_S)[0])
    if verifying.returncode or report["lost"] or report["duplicated"]:
        raise Failure(f"psctl verify failed during scaling: {report}")
    print(
        f"{overlay}: psctl scale: {count} -> {count + 1} -> {count} servers: "
        f"{report['pushes_acked']} pushes, lost 0, duplicated 0",
        flush=True,
    )


def main():
    kubectl, binaries = sys.argv[1], Path(sys.argv[2]).resolve()
    for overlay in OVERLAYS:
        with tempfile.TemporaryDirectory(prefix="downpour-k8s-") as directory:
            node = Node(overlay, Objects(render(kubectl, overlay)), binaries, Path(directory))
            try:
                run(overlay, node)
            except (Failure, subprocess.SubprocessError, OSError) as failure:
                for running in node.pods.values():
                    text = running.log.read_text() if running.log.exists() else ""
                    print(f"--- {running.pod.name}", *text.splitlines()[-10:], sep="\n", file=sys.stderr)
                sys.exit(f"{overlay}: {failure}")
            finally:
                for running in node.pods.values():
                    running.kill()


if __name__ == "__main__":
    main()
