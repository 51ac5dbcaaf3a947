"""The scenario `chart`: two releases of the chart train, scale and serve in one namespace."""

import base64
import json
import time
import urllib.error
from pathlib import Path

import yaml

import counting
from harness import IMAGE, expect, forward, log, one_node, readme_blocks, run, variant, wait_for

SECTION = "Install with Helm"
# The releases train jobs of the same name, so only these numbers of records tell their models apart.
RECORDS = {"ads": 300, "feed": 500}


def prepare_trial(sandbox, image):
    """Gives the values of the README's release the images, and a worker that counts records."""
    path = sandbox.manifests / "chart/examples/trial.yaml"
    values = yaml.safe_load(path.read_text())
    values |= {"image": image, "nodeSelector": one_node()}
    values["workers"] |= {
        "image": variant(image, "-python"),
        "command": ["python", "-c", Path(counting.__file__).read_text(), "train"],
        "count": 1,
    }
    path.write_text(yaml.safe_dump(values))


def run_releases(sandbox, image):
    prepare_trial(sandbox, image)
    install, serve, scale, uninstall = readme_blocks(SECTION)

    def follow(block, release):
        sandbox.shell(block.replace("ads", release).replace("downpour-helm", sandbox.namespace).replace(IMAGE, image))

    started = time.monotonic()
    for release in RECORDS:
        log(f"installing the release {release}")
        follow(install, release)
        add_records(sandbox, release, [0] * RECORDS[release])
    figures = {"two_installs_s": round(time.monotonic() - started)}

    # The upgrade that adds the model servers must keep this size, and the workers.
    follow(scale, "ads")
    workers = sandbox.kubectl("get", "jobs", "--output=name")
    for release in RECORDS:
        follow(serve, release)
    expect(sandbox.kubectl("get", "jobs", "--output=name") == workers, "`helm upgrade` replaced unchanged workers")
    for release, other, size in (("ads", "feed", 4), ("feed", "ads", 3)):
        names = {node["name"] for node in sandbox.psctl("node", "list", release=release)}
        expect(names == {f"{release}-ps-{index}" for index in range(size)}, f"{release} has the servers {names}")
        expect(sandbox.get("statefulset", f"{release}-ps")["spec"]["replicas"] == size, f"{release} was resized")
        check_model_server(sandbox, release, RECORDS[release], ["", token_of(sandbox, other)])

    log("removing one release, and replacing the servers and the workers of the other")
    sandbox.kubectl("delete", "jobs", "--selector=app.kubernetes.io/instance=ads", "--cascade=foreground")
    sandbox.psctl("job", "delete", "clicks", "--yes", release="ads")
    follow(uninstall, "ads")
    for claim in sandbox.get("pvc", "ads-checkpoints", "ads-results")["items"]:
        expect("deletionTimestamp" not in claim["metadata"], f"`helm uninstall` deleted {claim['metadata']['name']}")
    changes = ("--reuse-values", "--set=server.memory=600Mi,workers.count=2")
    run("helm", "upgrade", "feed", sandbox.manifests / "chart", "--namespace", sandbox.namespace, *changes)
    sandbox.kubectl("rollout", "status", "statefulset/feed-ps")
    add_records(sandbox, "feed", [0] * RECORDS["feed"])
    check_model_server(sandbox, "feed", 2 * RECORDS["feed"], [""])
    sandbox.expect_no_failed_hook()
    return figures


def add_records(sandbox, release, keys):
    script = f"mkdir -p {counting.EVENTS} && cd {counting.EVENTS} && cat > .new && mv .new {time.time_ns()}.jsonl"
    records = "".join(json.dumps({"key": key}) + "\n" for key in keys)
    sandbox.kubectl("exec", "--stdin", f"{release}-psctl-0", "--", "sh", "-c", script, input=records)


def token_of(sandbox, release):
    return base64.b64decode(sandbox.get("secret", f"{release}-serve-token")["data"]["token"]).decode()


def check_model_server(sandbox, release, records, wrong_tokens):
    log(f"calling the model server of {release}")
    token = token_of(sandbox, release)
    with forward(f"kubectl --namespace {sandbox.namespace} port-forward service/{release}-serve :8080") as address:
        wait_for(f"{release} serves {records} records", lambda: counting.scores(address, token)[0] >= records)
        expect(counting.scores(address, token)[0] == records, f"{release} counted more than its {records} records")
        for wrong in wrong_tokens:
            status = status_of(address, wrong)
            expect(status == 401, f"{release} answered a request without its token with status {status}")
    sandbox.kubectl("exec", f"deployment/{release}-serve", "--", "sh", "-c", "[ -r /checkpoints -a ! -w /checkpoints ]")


def status_of(address, token):
    try:
        counting.scores(address, token)
    except urllib.error.HTTPError as error:
        return error.code
    return 200
