"""The scenario `group`: a group of model servers starts, loses a pod, restarts and is resized under load."""

import contextlib
import json
import subprocess
import time
from pathlib import Path

import steady_client
from harness import IMAGE, expect, forward, log, readme_blocks, run, shell_blocks, start_pod, stop_pod, wait_for
from manifests import ROOT
from releases import SECTION, add_records, prepare_trial, token_of
from steady_client import COUNTS

GUIDE = ROOT.parent.parent / "docs/operations/serving-groups.md"
RELEASE = "ads"
TLS_SECRET = "ads-serve-tls"


def run_groups(sandbox, image):
    start, activate, restart, add, move, remove = shell_blocks(GUIDE.read_text())
    install, serve, *_ = readme_blocks(SECTION)
    figures = {}

    def follow(block):
        sandbox.shell(block.replace("downpour-helm", sandbox.namespace).replace(IMAGE, image))

    @contextlib.contextmanager
    def step(name):
        log(f"step: {name}")
        # The client does not ask for this key, so the version changes and its scores do not.
        add_records(sandbox, RELEASE, [len(COUNTS)] * 100)
        started = time.monotonic()
        yield
        figures[f"{name}_s"] = round(time.monotonic() - started)

    prepare_trial(sandbox, image)
    follow(install)
    add_records(sandbox, RELEASE, [key for key, count in enumerate(COUNTS) for _ in range(count)])
    authority = create_certificate(sandbox)
    follow(serve.replace("--set ", f"--set serving.tlsSecret={TLS_SECRET},"))
    wait_for("one server has all records", lambda: scores_of(sandbox, "deployment/ads-serve", authority) == COUNTS)
    start_client(sandbox, image, authority)

    with step("start"):
        expect_refusal(sandbox, "serving.groups.a.servers=3,serving.activeGroup=a", "0 of 3 servers ready")
        follow(start)
        follow(activate)
    check_scores(sandbox, "a", authority)
    with step("eviction"):
        check_budget(sandbox)
    with step("rolling_restart"):
        follow(restart)
    with step("resize"):
        expect_refusal(sandbox, "serving.groups.a.servers=4", "cannot change its servers")
        for block in (add, move, remove):
            follow(block)
        wait_for("the old group has stopped", lambda: not pods_of(sandbox, "a"))
    check_scores(sandbox, "b", authority)
    figures |= stop_pod(sandbox, "client")
    expect({"ads-serve-a", "ads-serve-b"} < set(figures["answered_by"]), f"the client did not move: {figures}")
    expect(figures["versions"] > 1, "the servers did not follow the job")
    return figures


def create_certificate(sandbox):
    """Creates the Secret of the model servers, and returns its self-signed certificate."""
    certificate = sandbox.directory / "tls.crt"
    key = sandbox.directory / "tls.key"
    names = f"subjectAltName=DNS:{steady_client.HOST},DNS:*.ads-serve-peers.{sandbox.namespace}.svc"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=models -addext basicConstraints=CA:FALSE"
    run(*command.split(), "-addext", names, "-out", certificate, "-keyout", key, stderr=subprocess.DEVNULL)
    files = (f"--from-file={source}" for source in (certificate, key, f"ca.crt={certificate}"))
    sandbox.kubectl("create", "secret", "generic", TLS_SECRET, *files)
    return certificate.read_text()


def start_client(sandbox, image, authority):
    """Starts a pod with the workers' account, which may list the endpoints."""
    sandbox.kubectl("label", "namespace", sandbox.namespace, "downpour/calls-models=true")
    (workers,) = sandbox.get("jobs")["items"]
    spec = workers["spec"]["template"]["spec"] | {"automountServiceAccountToken": True}
    token = {"secretKeyRef": {"name": "ads-serve-token", "key": "token"}}
    variables = [{"name": "TOKEN", "valueFrom": token}, {"name": "AUTHORITY", "value": authority}]
    spec["containers"][0] |= {"image": image, "env": variables}
    script = Path(steady_client.__file__).read_text()
    start_pod(sandbox, "client", {"metadata": {}, "spec": spec}, "python", "-c", script, "ads-serve")
    sandbox.kubectl("wait", "--for=condition=Ready", "--timeout=5m", "pod/client")


def pods_of(sandbox, group):
    return sandbox.kubectl("get", "pods", f"--selector=downpour/group={group}", "--output=name").split()


def scores_of(sandbox, target, authority):
    with (
        forward(f"kubectl --namespace {sandbox.namespace} port-forward {target} :8080") as address,
        contextlib.closing(steady_client.connect(address, authority)) as connection,
    ):
        return steady_client.infer(connection, token_of(sandbox, RELEASE))[1]


def check_scores(sandbox, group, authority):
    pods = pods_of(sandbox, group)
    expect(pods, f"group {group} has no pods")
    for pod in pods:
        expect(scores_of(sandbox, pod, authority) == COUNTS, f"the scores of {pod} differ from those of one server")


def expect_refusal(sandbox, values, words):
    command = ["helm", "upgrade", RELEASE, sandbox.manifests / "chart", "--namespace", sandbox.namespace]
    result = subprocess.run([*command, "--reuse-values", "--set", values], check=False, capture_output=True, text=True)
    expect(result.returncode and words in result.stderr, f"{values} was not refused with {words!r}: {result.stderr}")


def evict(sandbox, pod, dry_run=False):
    """Returns false if the disruption budget refuses the eviction."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/{sandbox.namespace}/pods/{pod}/eviction" + ("?dryRun=All" if dry_run else "")
    command = ["kubectl", "create", "--raw", path, "--filename=-"]
    result = subprocess.run(command, input=json.dumps(eviction), check=False, capture_output=True, text=True)
    expect(not result.returncode or "disruption budget" in result.stderr, f"cannot evict {pod}: {result.stderr}")
    return not result.returncode


def check_budget(sandbox):
    wait_for("the budget allows an eviction", lambda: evict(sandbox, "ads-serve-a-0"))
    for pod in ("ads-serve-a-1", "ads-serve-a-2"):
        expect(not evict(sandbox, pod), f"{pod} was evicted with the last copy of a slice")
    # Like `kubectl drain`, this takes the next pod at the first moment that the budget allows.
    wait_for("the budget allows the next eviction", lambda: evict(sandbox, "ads-serve-a-1"))
    wait_for("the evicted pod is replaced", lambda: evict(sandbox, "ads-serve-a-2", dry_run=True))
