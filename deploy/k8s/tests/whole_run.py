"""The scenario `run`: the Job of deploy/k8s/run trains, fails, and survives disruptions."""

import json
import re
import time

import yaml

from harness import expect, log, one_node, readme_blocks, replace, variant, wait_for
from manifests import ROOT, Objects, Pod

SECTION = "Run one Job"
NAME = "downpour-run"
PODS = f"--selector=batch.kubernetes.io/job-name={NAME}"
NODES = 3
SCRIPT = ROOT.parent.parent / "python/tests/counting_run.py"
DIRECTORY = "/checkpoints/counting"
# Worker 1 fails, and the others would run for an hour.
FAILING = "import os, sys, time; sys.exit(7) if os.environ['JOB_COMPLETION_INDEX'] == '1' else time.sleep(3600)"


def run_jobs(sandbox, image):
    replace(sandbox.manifests / "run/claim.yaml", r"\[ReadWriteMany\]", "[ReadWriteOnce]")
    path = sandbox.manifests / "run/job.yaml"
    objects = Objects(list(yaml.safe_load_all(path.read_text())))
    pod = Pod(objects.get("Job", NAME)).spec
    pod["nodeSelector"] = one_node()
    (container,) = pod["containers"]
    container["image"] = variant(image, "-python")
    container["resources"]["requests"]["cpu"] = "100m"
    path.write_text(yaml.safe_dump_all(objects.documents))
    figures = run_example(sandbox)

    def start(*arguments):
        sandbox.kubectl("delete", "job", NAME, "--cascade=foreground", "--ignore-not-found")
        container["args"] = ["python", "-c", *arguments]
        sandbox.kubectl("apply", "--filename=-", input=yaml.safe_dump_all(objects.documents))

    start_observer(sandbox, pod)
    # The test needs the process ID to send SIGKILL. Kubernetes turns `$$$$` into `$$`.
    container["command"] = ["sh", "-c", 'echo $$$$ > /tmp/pid; exec "$@"', "sh", *container["command"]]
    start(SCRIPT.read_text(), DIRECTORY)
    figures |= disrupt(sandbox)

    log("running a script that fails")
    start(FAILING)
    message = wait_for("the Job fails", lambda: conditions(sandbox).get("Failed"))
    expect("exit code 7" in message, f"the Job did not fail with the worker's status: {message}")
    return figures


def run_example(sandbox):
    log(f"README: {SECTION}")
    create, finish = (block.replace("downpour-jobs", sandbox.namespace) for block in readme_blocks(SECTION))
    sandbox.shell(create)
    wait_for("the example has ended", lambda: is_complete(sandbox))
    auc = re.search(r"DCN-v2: +test AUC ([\d.]+)", sandbox.kubectl("logs", PODS, "--tail=-1"))
    expect(auc and float(auc[1]) > 0.94, f"the example did not reach an AUC of 0.94: {auc}")
    sandbox.shell(finish)
    return {"example_auc": float(auc[1])}


def disrupt(sandbox):
    """Disrupts counting_run.py, which fails if a step is lost or a row is applied twice."""
    figures = {"first_steps_s": wait_for_steps(sandbox)}

    log("suspending and resuming the Job")
    started = time.monotonic()
    sandbox.kubectl("patch", "job", NAME, '--patch={"spec":{"suspend":true}}')
    wait_for("all pods have stopped", lambda: not sandbox.get("pods", PODS)["items"])
    figures["suspend_s"] = round(time.monotonic() - started)
    sandbox.kubectl("patch", "job", NAME, '--patch={"spec":{"suspend":false}}')
    figures["resume_s"] = wait_for_steps(sandbox)
    survivors = running_pods(sandbox)[1:]

    log("deleting pod 0")
    sandbox.kubectl("delete", running_pods(sandbox)[0])
    figures["rejoin_after_delete_s"] = wait_for_steps(sandbox)
    expect(not sandbox.get("job", NAME)["status"].get("failed"), "a stopped pod counted as a failure")

    log("killing pod 0")
    victim = running_pods(sandbox)[0]
    # The delay lets `kubectl exec` return before its container ends.
    sandbox.kubectl("exec", victim, "--", "sh", "-c", "(sleep 2; kill -KILL $(cat /tmp/pid)) > /dev/null 2>&1 &")
    wait_for("pod 0 has ended", lambda: victim not in running_pods(sandbox))
    figures["rejoin_after_kill_s"] = wait_for_steps(sandbox)
    expect(running_pods(sandbox)[1:] == survivors, "the loss of pod 0 ended another pod")

    figures["steps_until_last_rejoin"] = sum(steps(sandbox))
    observe(sandbox, "touch hurry")
    wait_for("the Job is complete", lambda: is_complete(sandbox))
    expect(len(observe(sandbox, "ls done-*").split()) == NODES, "a worker ended without checking the rows")
    return figures


def start_observer(sandbox, pod):
    """Starts an idle pod with the run's volume, which the test can read while the run has no pod."""
    container = pod["containers"][0] | {"command": ["sleep", "infinity"], "args": [], "resources": {}}
    spec = pod | {"containers": [container]}
    observer = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "observer"}, "spec": spec}
    sandbox.kubectl("create", "--filename=-", input=json.dumps(observer))
    sandbox.kubectl("wait", "--for=condition=Ready", "--timeout=5m", "pod/observer")
    sandbox.kubectl("exec", "observer", "--", "mkdir", DIRECTORY)
    observe(sandbox, "touch " + " ".join(f"steps-{index}" for index in range(NODES)))


def observe(sandbox, command):
    return sandbox.kubectl("exec", "observer", "--", "sh", "-c", f"cd {DIRECTORY} && {command}")


def steps(sandbox):
    return [int(count) for count in observe(sandbox, "grep -hc . steps-* || true").split()]


def wait_for_steps(sandbox):
    """Waits until every worker has made another step, and returns how many seconds that took."""
    started = time.monotonic()
    before = steps(sandbox)

    def have_advanced():
        expect(not is_complete(sandbox), "the run ended before every worker had made another step")
        return all(now > then for now, then in zip(steps(sandbox), before))

    wait_for("every worker has made a step", have_advanced)
    return round(time.monotonic() - started)


def running_pods(sandbox):
    """Returns the names of the running pods, in the order of their indexes."""
    return sorted(sandbox.kubectl("get", "pods", PODS, "--field-selector=status.phase=Running", "-oname").split())


def conditions(sandbox):
    found = sandbox.get("job", NAME)["status"].get("conditions", [])
    return {item["type"]: item.get("message") for item in found if item["status"] == "True"}


def is_complete(sandbox):
    found = conditions(sandbox)
    expect("Failed" not in found, f"the Job failed: {found.get('Failed')}")
    return "Complete" in found
