"""Tests deploy/k8s with real pods, on the cluster that KUBECONFIG names.

Runs the commands of deploy/k8s/README.md, then restarts and upgrades a cluster while workers and
`psctl verify` push to it. With `python`, the workers run Python, and model servers follow them.
`chart` installs two Helm releases side by side, `group` restarts and resizes a group of model
servers under load, and `run` disrupts a Job that is a whole run.
Works on a copy of the manifests, in new namespaces that it deletes.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import yaml

import groups
import releases
import whole_run
from harness import (
    IMAGE,
    FailureError,
    Sandbox,
    expect,
    forward,
    log,
    one_node,
    readme_blocks,
    readme_sections,
    replace,
    run,
    start_pod,
    stop_pod,
    wait_for,
)
from manifests import ROOT, Objects, render

OVERLAYS = ("dev", "prod", "python")
SCENARIOS = (*OVERLAYS, "chart", "group", "run")
RESTARTED = ("statefulset/downpour-coordinator", "statefulset/downpour-ps")
WORKERS = "--selector=app.kubernetes.io/component=worker"
EXAMPLES = """examples:
  kind create cluster --kubeconfig /tmp/kind.yaml
  kind load docker-image downpour{,-python,-worker}:0.1.0
  KUBECONFIG=/tmp/kind.yaml cargo xtask k8s
  KUBECONFIG=/tmp/kind.yaml cargo xtask k8s --only prod --restarts 1 --next-image downpour:0.2.0
"""


def parse_arguments():
    parser = argparse.ArgumentParser(
        "cargo xtask k8s", description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--only", choices=SCENARIOS, help="run only this scenario")
    add("--restarts", type=int, default=5, metavar="N", help="number of rolling restarts (default: 5)")
    add("--image", default=IMAGE, help=f"workers add -worker or -python to its name (default: {IMAGE})")
    add("--next-image", metavar="IMAGE", help="the image to upgrade to (default: --image under its full name)")
    add("--keep", action="store_true", help="do not delete the namespace after a failure")
    add("-o", "--output", choices=("text", "json"), default="text", help="format of the figures (default: text)")
    arguments = parser.parse_args()
    if not os.environ.get("KUBECONFIG"):
        parser.error("set KUBECONFIG to the configuration of a test cluster; ~/.kube/config is not used by default")
    if arguments.restarts < 0:
        parser.error("--restarts must not be negative")
    if not arguments.next_image:
        if "/" in arguments.image:
            parser.error("--next-image is required for an image in a registry")
        arguments.next_image = f"docker.io/library/{arguments.image}"
    if arguments.next_image == arguments.image:
        parser.error("--next-image must differ from --image")
    if any(":" not in image.rpartition("/")[2] for image in (arguments.image, arguments.next_image)):
        parser.error("--image and --next-image need a tag")
    return arguments


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    figures = {}
    for scenario in [arguments.only] if arguments.only else SCENARIOS:
        with tempfile.TemporaryDirectory() as directory:
            cluster = (Cluster if scenario in OVERLAYS else Sandbox)(Path(directory), scenario)
            try:
                figures[scenario] = run_scenario(cluster, scenario, arguments)
            except BaseException:
                cluster.print_diagnostics()
                if not arguments.keep:
                    cluster.delete()
                raise
            cluster.delete()
        if arguments.output == "text":
            lines = (f"  {name:28} {value}" for name, value in figures[scenario].items())
            print(f"{scenario} passed", *lines, sep="\n")
    if arguments.output == "json":
        print(json.dumps(figures))


def run_scenario(cluster, scenario, arguments):
    if scenario == "chart":
        return releases.run_releases(cluster, arguments.image)
    if scenario == "group":
        return groups.run_groups(cluster, arguments.image)
    if scenario == "run":
        return whole_run.run_jobs(cluster, arguments.image)
    cluster.configure(scenario, arguments.image)
    figures = run_readme(cluster) if scenario == "dev" else {}
    start_cluster(cluster)
    run_workers = run_python_workers if scenario == "python" else run_rust_workers
    figures |= run_workers(cluster, arguments.restarts, arguments.next_image)
    cluster.stop_training()
    return figures


class Cluster(Sandbox):
    """A sandbox that runs an overlay."""

    def configure(self, overlay, image):
        overlays = self.manifests / "overlays"
        self.overlay = overlays / ("dev" if overlay == "python" else overlay)
        self.training = self.overlay / "training"
        self.python = overlays / "python"
        self.serving = overlays / "serving"
        for path in (*self.overlay.rglob("kustomization.yaml"), self.serving / "kustomization.yaml"):
            replace(path, r"(?m)^namespace: .*", f"namespace: {self.namespace}")
        replace(self.overlay / "setup/namespace.yaml", r"(?m)^  name: .*", f"  name: {self.namespace}")
        if overlay == "prod":
            self.shrink()
        self.pin_to_one_node()
        self.set_image(self.overlay, image)
        self.set_image(self.serving, image)
        self.set_image(self.training, image, "-worker")
        self.set_image(self.python, image, "-python")

    def shrink(self):
        """Gives prod the resources, the volumes and the synthetic data of dev."""
        for name in ("coordinator.yaml", "ps.yaml", "training/worker.yaml"):
            shutil.copy(self.overlay.with_name("dev") / name, self.overlay / name)
        shutil.copy(ROOT / "setup/claims.yaml", self.overlay / "setup")
        replace(self.overlay / "config/ps.toml", r"memory_limit = \d+", f"memory_limit = {460 << 20}")
        for path in (self.overlay / "config/ps.toml", self.training / "worker.toml"):
            replace(path, r"threads = \d+", "threads = 1")
        replace(self.training / "worker.toml", r"checkpoint_every = .*", 'checkpoint_every = "30s"')

    def pin_to_one_node(self):
        patch = json.dumps([{"op": "add", "path": "/spec/template/spec/nodeSelector", "value": one_node()}])
        target = {"kind": "StatefulSet|Job|Deployment"}
        for directory in (self.overlay, self.training, self.serving):
            path = directory / "kustomization.yaml"
            kustomization = yaml.safe_load(path.read_text())
            kustomization.setdefault("patches", []).append({"patch": patch, "target": target})
            path.write_text(yaml.safe_dump(kustomization))

    @staticmethod
    def set_image(directory, image, suffix=""):
        name, _, tag = image.rpartition(":")
        replace(directory / "kustomization.yaml", "newName: .*", f"newName: {name}{suffix}")
        replace(directory / "kustomization.yaml", "newTag: .*", f'newTag: "{tag}"')

    def wait_for_rollout(self):
        self.kubectl("rollout", "status", "statefulset/downpour-psctl", *RESTARTED)

    def is_healthy(self):
        command = f"kubectl --namespace {self.namespace} exec downpour-psctl-0 -- psctl status --healthy"
        return subprocess.run(command.split(), check=False, stdout=subprocess.DEVNULL).returncode == 0

    def stop_training(self):
        """Deletes all jobs. Otherwise, the last server tries to save them until `save_timeout_ms` has passed."""
        self.kubectl("delete", "jobs", "--all", "--cascade=foreground")
        for job in self.psctl("job", "list"):
            self.psctl("job", "delete", job["name"], "--yes")


def run_readme(cluster):
    """Runs the README's `sh` blocks for `dev`, and checks after each section what it promises."""
    figures = {}
    checks = {"Start a cluster": check_start, "Get the results": check_results, "Upgrade": check_scale_is_kept}
    for title in readme_sections():
        if title in (releases.SECTION, whole_run.SECTION):
            continue
        started = time.monotonic()
        log(f"README: {title}")
        for block in readme_blocks(title):
            execute = check_dashboard if "port-forward" in block else cluster.shell
            execute(block.replace("downpour-dev", cluster.namespace))
        if title in checks:
            figures |= checks.pop(title)(cluster, time.monotonic() - started) or {}
    expect(not checks, f"the README has no sections {list(checks)}")
    wait_for("all pods have stopped", lambda: not cluster.get("pods")["items"])
    cluster.expect_no_failed_hook()
    # run_upgrades() checks that the checkpoints are still on the volume.
    cluster.get("pvc", "downpour-checkpoints", "downpour-results")
    return figures


def check_start(cluster, seconds):
    logs = cluster.kubectl(
        "logs", "--selector=app.kubernetes.io/component in (coordinator,parameter-server)", "--tail=-1"
    )
    expect("dns error" not in logs, "a pod looked up a coordinator's name before it existed")
    expect(len(cluster.psctl("node", "list")) == 3, "the cluster did not start with three servers")
    return {"first_start_s": round(seconds)}


def check_dashboard(block):
    """Runs the block in the background, with a free local port."""
    command = re.sub(r"(\d+)$", r":\1", block.strip())
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with forward(command) as address, opener.open(f"http://{address}/", timeout=60) as page:
        expect(b"Downpour" in page.read(), "the forwarded port does not serve the dashboard")


def check_results(cluster, _):
    results = cluster.directory / "results"
    expect(any(path.stat().st_size for path in results.glob("downpour-worker-*/metrics.jsonl")), "no metrics were kept")
    expect(any(results.glob("model/**/*.onnx")), "the exported model was not copied")


def check_scale_is_kept(cluster, _):
    expect(cluster.get("statefulset", "downpour-ps")["spec"]["replicas"] == 4, "`kubectl apply` undid `psctl scale`")


def start_cluster(cluster):
    log("starting a cluster")
    run(cluster.directory / "deploy/k8s/setup.sh", cluster.overlay)
    cluster.kubectl("apply", "--kustomize", cluster.overlay)
    cluster.wait_for_rollout()
    # Removes the fourth server of the README's cluster, which the coordinators still remember.
    cluster.psctl("scale", "ps", str(cluster.get("statefulset", "downpour-ps")["spec"]["replicas"]), "--yes")


def run_rust_workers(cluster, restarts, next_image):
    replace(cluster.training / "worker.toml", r"epochs = \d+", "epochs = 100000")
    cluster.kubectl("create", "--kustomize", cluster.training)
    return run_upgrades(cluster, restarts, next_image)


def run_python_workers(cluster, restarts, next_image):
    """Runs the overlay as it is. Then upgrades everything while the pods of counting.py run."""
    log("training the example of the overlay")
    cluster.kubectl("create", "--kustomize", cluster.python)

    def has_succeeded():
        phases = list(worker_pods(cluster).values())
        expect("Failed" not in phases, "a Python worker failed")
        return phases == 2 * ["Succeeded"]

    wait_for("the example has ended", has_succeeded)
    auc = re.search(r"DCN-v2: +test AUC ([\d.]+)", cluster.kubectl("logs", WORKERS, "--tail=-1"))
    expect(auc and float(auc[1]) > 0.94, f"the example did not reach an AUC of 0.94: {auc}")
    cluster.kubectl("delete", "--kustomize", cluster.python, "--cascade=foreground")
    cluster.psctl("job", "delete", "census", "--yes")

    log("starting the workers, the model servers and their client")
    script = Path(__file__).with_name("counting.py").read_text()
    objects = Objects(render(cluster.python))
    template = objects.get("Job", "downpour-worker")["spec"]["template"]
    template["spec"]["containers"][0] |= {"command": ["python", "-c", script, "train"], "args": []}
    cluster.kubectl("create", "--filename=-", input=yaml.safe_dump_all(objects.documents))
    cluster.kubectl("label", "namespace", cluster.namespace, "downpour/calls-models=true")
    client = {"metadata": {}, "spec": template["spec"] | {"automountServiceAccountToken": True}}
    token = {"secretKeyRef": {"name": "downpour-serve-token", "key": "token"}}
    client["spec"]["containers"][0]["env"].append({"name": "TOKEN", "valueFrom": token})
    start_pod(cluster, "client", client, "python", "-c", script, "ask")
    replace(cluster.directory / "deploy/k8s/serving/serve.yaml", 'cpu: "1"', "cpu: 100m")

    def roll_out_model_servers():
        cluster.kubectl("apply", "--kustomize", cluster.serving)
        cluster.kubectl("rollout", "status", "deployment/downpour-serve")

    roll_out_model_servers()
    figures = run_upgrades(cluster, restarts, next_image)
    log(f"changing the image of the model servers to {next_image}")
    cluster.set_image(cluster.serving, next_image)
    roll_out_model_servers()
    return {"example_auc": float(auc[1])} | figures | stop_pod(cluster, "client")


def run_upgrades(cluster, restarts, next_image):
    """Restarts and upgrades the cluster while its two workers train, and returns the figures."""
    start_verify(cluster)
    workers = wait_for("both workers have joined", lambda: len(found := worker_steps(cluster)) == 2 and found)
    pods = worker_pods(cluster)
    expect("Failed" not in pods.values(), f"a worker has failed: {pods}")
    # A worker opens its session before it restores the job.
    wait_for("both workers have finished a step", lambda: all(worker_steps(cluster).values()))
    if (cluster.directory / "results").exists():
        logs = cluster.kubectl("logs", WORKERS, "--container=worker", "--tail=-1")
        expect("resuming job" in logs, "training did not resume from the checkpoints of the deleted cluster")

    def disturb(description, *command):
        """Runs the kubectl command, waits for its rollout and returns how many seconds that took."""
        log(description)
        started = time.monotonic()
        cluster.kubectl(*command)
        cluster.wait_for_rollout()
        wait_for("`psctl status` reports no problem", cluster.is_healthy)
        seconds = round(time.monotonic() - started)
        before = worker_steps(cluster)

        def workers_advanced():
            expect(worker_pods(cluster) == pods, f"a worker was restarted: {pods} became {worker_pods(cluster)}")
            return all(worker_steps(cluster).get(name, 0) > before.get(name, 0) for name in workers)

        wait_for("the workers continue", workers_advanced)
        cluster.expect_no_failed_hook()
        return seconds

    figures = {
        "rolling_restarts_s": [
            disturb(f"rolling restart {number} of {restarts}", "rollout", "restart", *RESTARTED)
            for number in range(1, restarts + 1)
        ]
    }
    cluster.set_image(cluster.overlay, next_image)
    figures["image_change_s"] = disturb(f"changing the image to {next_image}", "apply", "--kustomize", cluster.overlay)
    for pod in cluster.get("pods", "--selector=statefulset.kubernetes.io/pod-name")["items"]:
        expect(pod["spec"]["containers"][0]["image"] == next_image, f"{pod['metadata']['name']} has the old image")
    cluster.psctl("scale", "ps", "2", "--yes")
    figures["restart_without_spare_s"] = disturb("restarting two servers", "rollout", "restart", RESTARTED[1])

    verdict = stop_verify(cluster)
    expect(not any(worker["rolled_back"] for worker in cluster.psctl("worker", "list")), "a worker lost pushes")
    expect(worker_pods(cluster) == pods, "a worker was restarted")
    return figures | verdict | {"workers_restarted": 0, "worker_steps": sum(worker_steps(cluster).values())}


def worker_pods(cluster):
    """Returns the phase of each worker pod. The Job replaces a worker that exits by a pod with another name."""
    return {pod["metadata"]["name"]: pod["status"]["phase"] for pod in cluster.get("pods", WORKERS)["items"]}


def worker_steps(cluster):
    return {worker["name"]: worker["clock"] for worker in cluster.psctl("worker", "list") if worker["job"] == "clicks"}


def start_verify(cluster):
    """Starts `psctl verify` in a copy of the psctl pod, because a new image replaces the original."""
    template = cluster.get("statefulset", "downpour-psctl")["spec"]["template"]
    del template["spec"]["initContainers"]
    start_pod(cluster, "verify", template, "psctl", "verify", "--seconds=86400", "--timeout=60s", "-ojson")

    def is_pushing():
        expect(cluster.get("pod", "verify")["status"]["phase"] != "Failed", "`psctl verify` failed to start")
        return any(worker["job"].startswith("verify-") for worker in cluster.psctl("worker", "list"))

    wait_for("`psctl verify` pushes", is_pushing)


def stop_verify(cluster):
    """Makes `psctl verify` read back its pushes, and returns its counts."""
    verdict = stop_pod(cluster, "verify")
    expect(
        verdict["pushes_acked"] and not verdict["lost"] and not verdict["duplicated"], f"unexpected counts: {verdict}"
    )
    del verdict["job"]
    return verdict


if __name__ == "__main__":
    try:
        main()
    except (FailureError, subprocess.TimeoutExpired) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
