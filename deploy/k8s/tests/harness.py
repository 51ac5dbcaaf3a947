"""What the scenarios on real pods share: commands, waits and a namespace."""

import contextlib
import json
import re
import secrets
import shutil
import subprocess
import sys
import time

from manifests import ROOT

# The limit for one command or wait, in seconds. A rolling restart on a busy node takes ten minutes.
TIMEOUT_S = 1800
IMAGE = "downpour:0.1.0"


class FailureError(Exception):
    """A command or an expectation failed."""


def log(message):
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def expect(condition, message):
    if not condition:
        raise FailureError(message)


def wait_for(description, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        expect(time.monotonic() < deadline, f"timed out waiting until {description}")
        time.sleep(1)
    return result


def run(*command, **options):
    """Runs a command and returns its output."""
    options = {"stdout": subprocess.PIPE, "text": True, "timeout": TIMEOUT_S} | options
    result = subprocess.run(command, check=False, **options)
    expect(result.returncode == 0, f"`{' '.join(map(str, command))}` exited with status {result.returncode}")
    return result.stdout


def replace(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, path.read_text())
    expect(count, f"{path.name} does not contain {pattern}")
    path.write_text(text)


def variant(image, suffix):
    name, _, tag = image.rpartition(":")
    return f"{name}{suffix}:{tag}"


def one_node():
    """Returns a selector of one node, because the pods share ReadWriteOnce volumes."""
    nodes = json.loads(run("kubectl", "get", "nodes", "--output=json"))["items"]
    nodes = [node for node in nodes if not node["spec"].get("taints")]
    expect(nodes, "the cluster has no node without taints")
    return {"kubernetes.io/hostname": nodes[0]["metadata"]["labels"]["kubernetes.io/hostname"]}


def readme_sections():
    sections = (ROOT / "README.md").read_text().split("\n## ")[1:]
    return dict(section.split("\n", 1) for section in sections)


def readme_blocks(title):
    """Returns the `sh` blocks of a section of the README, except those marked as not tested."""
    return shell_blocks(readme_sections()[title])


def shell_blocks(text):
    blocks = re.findall(r"(<!-- not tested: [^\n]*\n)?```sh\n(.*?)```", text, re.DOTALL)
    return [block for exempt, block in blocks if not exempt]


@contextlib.contextmanager
def forward(command):
    """Runs a `kubectl port-forward` command in the background, and yields its local address."""
    with subprocess.Popen(["bash", "-c", f"exec {command}"], stdout=subprocess.PIPE, text=True) as process:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", process.stdout.readline())
            expect(address, f"`{command}` failed")
            yield address[0]
        finally:
            process.terminate()


class Sandbox:
    """A copy of the manifests in `directory`, and a new namespace."""

    def __init__(self, directory, scenario):
        self.directory = directory
        self.namespace = f"downpour-test-{scenario}-{secrets.token_hex(4)}"
        self.manifests = shutil.copytree(ROOT, directory / "deploy/k8s")
        namespace = (ROOT / "overlays/dev/setup/namespace.yaml").read_text().replace("downpour-dev", self.namespace)
        # This fails if the namespace exists, so the test never deletes one that is not its own.
        run("kubectl", "create", "--save-config", "--filename=-", input=namespace)
        log(f"testing {scenario} in namespace {self.namespace}")

    def shell(self, block):
        block = block.replace(f"kubectl create namespace {self.namespace}\n", "")
        run("bash", "-euxo", "pipefail", "-c", block, cwd=self.directory, stdout=sys.stderr)

    def kubectl(self, *arguments, **options):
        return run("kubectl", "--namespace", self.namespace, *arguments, **options)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def psctl(self, *arguments, release="downpour"):
        return json.loads(
            self.kubectl("exec", f"{release}-psctl-0", "--", "psctl", *arguments, "--timeout=60s", "-ojson")
        )

    def expect_no_failed_hook(self):
        events = self.get("events", "--field-selector=reason=FailedPreStopHook")["items"]
        expect(not events, f"a preStop hook failed in {[event['involvedObject']['name'] for event in events]}")

    def print_diagnostics(self):
        for arguments in ("get pods,pvc", "events --types=Warning", "logs -l app.kubernetes.io/name --prefix"):
            command = ["kubectl", "--namespace", self.namespace, *arguments.split()]
            subprocess.run(command, check=False, stdout=sys.stderr)

    def delete(self):
        log(f"deleting namespace {self.namespace}")
        run("kubectl", "delete", "namespace", self.namespace, "--wait=false")
        # Servers that still have shards would use their whole grace period to look for a coordinator.
        self.kubectl("delete", "statefulsets,jobs,deployments", "--all")
        self.kubectl("delete", "pods", "--all", "--now", "--ignore-not-found")
        run("kubectl", "delete", "namespace", self.namespace, "--ignore-not-found")


def start_pod(cluster, name, template, *command):
    """Starts a pod whose command prints a JSON report after SIGINT."""
    template["metadata"]["name"] = name
    template["spec"]["restartPolicy"] = "Never"
    template["spec"]["containers"][0]["command"] = ["sh", "-c", 'exec "$@" > /dev/termination-log', "sh", *command]
    cluster.kubectl("create", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "Pod", **template}))


def stop_pod(cluster, name):
    """Stops a pod of `start_pod`, and returns its report."""

    def exit_state():
        return cluster.get("pod", name)["status"]["containerStatuses"][0]["state"].get("terminated")

    expect(not exit_state(), f"pod {name} ended early: {exit_state()}\n{cluster.kubectl('logs', name)}")
    cluster.kubectl("exec", name, "--", "sh", "-c", "kill -INT 1")
    state = wait_for(f"pod {name} exits", exit_state)
    expect(state["exitCode"] == 0, f"pod {name} failed: {state}\n{cluster.kubectl('logs', name)}")
    return json.loads(state["message"])
