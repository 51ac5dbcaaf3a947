"""Validates the manifests against Kubernetes schemas and Downpour's own rules, without a cluster."""

import copy
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import kubernetes_validate
import yaml

from manifests import ROOT, Objects, Pod, chart_command, environment, quantity, render, render_chart

# The oldest supported Kubernetes version and the newest one with schemas.
VERSIONS = ("1.29", "1.37")
LABELS = {f"app.kubernetes.io/{name}" for name in ("name", "instance", "version", "component", "part-of", "managed-by")}
MEMORY_FRACTION = 0.9
DISK_FRACTION = 0.9
# Exit status of a worker after `psctl worker evict`.
EVICTED = 76
# Exit status of a Python worker after SIGTERM.
TERMINATED = 143
# Each cluster, and the kustomizations that can run on it.
COMBINATIONS = (
    ("dev", "dev/training", "serving"),
    ("dev", "online/training", "online/serving"),
    ("dev", "python", "serving-group"),
    ("prod", "prod/training"),
)
# The certificate of each component. Model servers do not connect to the cluster.
ROLES = {"coordinator": "coordinator", "parameter-server": "server", "worker": "worker", "psctl": "operator"}
# Two releases that between them use every optional part of the chart.
RELEASES = {
    "ads": (
        f"--values={ROOT}/chart/examples/gpu.yaml",
        "--set=server.env.DOWNPOUR_TRANSFER_BYTES_PER_S=100000000",
        "--set=server.disk=2Ti,server.diskClassName=local-ssd",
        "--set=serving.tlsSecret=ads-serve-tls",
    ),
    "feed": (
        f"--values={ROOT}/chart/examples/trial.yaml",
        "--set=storage.bucket=s3://bucket/feed",
        "--set=server.disk=500Gi",
        "--set=serving.groups.b.servers=6,serving.groups.b.copies=3,serving.groups.b.resources.requests.cpu=4",
        "--set=serving.activeGroup=b",
    ),
}
OPTIONAL_PARTS = "--set=serving.job=clicks,serving.groups.a.servers=3,podMonitor.enabled=true,certManager=true"
# Changes to OPTIONAL_PARTS that the chart must refuse, and words of each error.
REFUSED_VALUES = {
    "server.disk=500G": "whole number of Gi or Ti",
    "server.diskClassName=local-ssd": "needs server.disk",
    "serving.activeGroup=b": "no such group",
    "serving.activeGroup=a,serving.groups.a.servers=0": "no such group",
    "serving.job=": "needs serving.job",
    "serving.groups.a.copies=1": "at least 2 copies",
    "serving.groups.a.copies=4": "no more copies than servers",
    "serving.groups.b.copies=2": "servers",
    "serving.groups.a.replicas=4": "replicas",
    f"serving.groups.{'b' * 43}.servers=2": "52 characters",
}
# Kubernetes has no schemas for these.
CUSTOM_KINDS = ("Certificate", "Issuer", "PodMonitor")
# The seconds that `psctl run` may take after SIGTERM to stop its workers and to save the job.
RUN_STOP_S = 15 + 60


def main():
    if subprocess.run([sys.executable, ROOT / "render.py", "--check"], check=False).returncode:
        sys.exit(1)
    names = {name for cluster, *rest in COMBINATIONS for name in (cluster, f"{cluster}/setup", *rest)}
    rendered = {name: render(ROOT / "overlays" / name) for name in sorted(names)}
    for name, documents in rendered.items():
        validate_schemas(name, documents)
        report(name, check_lifetimes(name, {document["kind"] for document in documents}))
    check_validation_is_strict(Objects(rendered["dev"]))
    for combination in COMBINATIONS:
        names = (f"{combination[0]}/setup", *combination)
        report(" + ".join(combination), check_overlay(Objects([item for name in names for item in rendered[name]])))
    report("cert-manager", check_certificates())
    report("disk", check_disk_component())
    report("chart", check_chart())
    report("values", check_refused_values())
    report("run", check_run())


def report(name, problems):
    if problems := list(problems):
        sys.exit(f"{name}:\n  " + "\n  ".join(problems))


def validate_schemas(overlay, documents):
    for version in VERSIONS:
        for document in documents:
            name = f"{overlay}: {document['kind']} {document['metadata']['name']}, Kubernetes {version}"
            try:
                kubernetes_validate.validate(document, version, strict=True)
            except kubernetes_validate.ValidationError as error:
                sys.exit(f"{name}: {'.'.join(map(str, error.path))}: {error.message}")
    print(f"{overlay}: {len(documents)} objects are valid for Kubernetes {' and '.join(VERSIONS)}")


def check_validation_is_strict(objects):
    misspelled = copy.deepcopy(objects.of("StatefulSet")[0])
    misspelled["spec"]["template"]["spec"]["terminationGracePeriodSecond"] = 1
    for version in VERSIONS:
        try:
            kubernetes_validate.validate(misspelled, version, strict=True)
        except kubernetes_validate.ValidationError:
            continue
        sys.exit(f"the schemas of Kubernetes {version} accepted a misspelled field")


def check_lifetimes(name, kinds):
    if not name.endswith("/setup") and kinds & {"Namespace", "PersistentVolumeClaim"}:
        yield "move the namespace and the claims to setup/, so that `kubectl delete -k` keeps the checkpoints"
    if {"Job", "StatefulSet"} <= kinds:
        yield "move the Job to training/, because its immutable template would block upgrades"


def check_disk_component():
    with tempfile.TemporaryDirectory() as directory:
        paths = [ROOT / "overlays/prod", ROOT / "components/disk"]
        overlay, component = (os.path.relpath(path, Path(directory).resolve()) for path in paths)
        Path(directory, "kustomization.yaml").write_text(f"resources: [{overlay}]\ncomponents: [{component}]")
        objects = Objects(render(directory))
    validate_schemas("disk", objects.of("StatefulSet"))
    (server,) = (pod for pod in objects.pods() if pod.component == "parameter-server")
    if "DOWNPOUR_DISK" not in environment(server.spec["containers"][0], objects):
        yield "the servers have no disk"
    yield from check_disk(server, objects)


def check_disk(pod, objects):
    (container,) = pod.spec["containers"]
    variables = environment(container, objects)
    if "DOWNPOUR_DISK" not in variables:
        return
    (mount,) = (mount for mount in container["volumeMounts"] if mount["mountPath"] == variables["DOWNPOUR_DISK"])
    (volume,) = (volume for volume in pod.spec["volumes"] if volume["name"] == mount["name"])
    if "emptyDir" in volume:
        size = volume["emptyDir"]["sizeLimit"]
        if container["resources"]["requests"].get("ephemeral-storage") != size:
            yield "the request for ephemeral storage must equal the size of the volume for rows"
    else:
        size = volume["ephemeral"]["volumeClaimTemplate"]["spec"]["resources"]["requests"]["storage"]
    fraction = int(variables["DOWNPOUR_DISK_LIMIT"]) / quantity(size)
    if not DISK_FRACTION - 0.01 < fraction <= DISK_FRACTION:
        yield f"DOWNPOUR_DISK_LIMIT is {fraction:.3f} of the volume, expected {DISK_FRACTION}"


def check_certificates():
    with tempfile.TemporaryDirectory() as directory:
        component = os.path.relpath(ROOT / "components/cert-manager", Path(directory).resolve())
        Path(directory, "kustomization.yaml").write_text(f"components: [{component}]")
        objects = Objects(render(directory))
    for role in (*ROLES.values(), "reader"):
        spec = objects.get("Certificate", f"downpour-{role}")["spec"]
        objects.get("Issuer", spec["issuerRef"]["name"])
        if (spec["secretName"], spec["subject"]["organizationalUnits"]) != (f"downpour-tls-{role}", [role]):
            yield f"the certificate of {role} has another Secret or role"
        if "client auth" not in spec["usages"] or ("server auth" in spec["usages"]) != (
            role in ("coordinator", "server")
        ):
            yield f"the certificate of {role} has the wrong usages"


def check_chart():
    releases = {name: Objects(render_chart(name, OPTIONAL_PARTS, *options)) for name, options in RELEASES.items()}
    validate_schemas("chart", [item for item in releases["ads"].documents if item["kind"] not in CUSTOM_KINDS])
    for release, objects in releases.items():
        yield from check_cluster(objects, release)
        strangers = [pod for name, others in releases.items() if name != release for pod in others.pods()]
        for item in objects.documents:
            name = f"{item['kind']} {item['metadata']['name']}"
            if not item["metadata"]["name"].startswith(release):
                yield f"{name}: start the name with that of the release"
            if any(matches(selector, pod.labels) for selector in selectors_in(item) for pod in strangers):
                yield f"{name} selects pods of another release; add the instance label to its selector"
        yield from check_gpus(objects, 1 if release == "ads" else 0)
        claims = {item["metadata"]["name"] for item in objects.of("PersistentVolumeClaim")}
        for pod in objects.pods():
            for volume in pod.spec["volumes"]:
                if "persistentVolumeClaim" in volume and volume["persistentVolumeClaim"]["claimName"] not in claims:
                    yield f"{pod.name}: the release has no claim for the volume {volume['name']}"


def check_refused_values():
    for values, words in REFUSED_VALUES.items():
        command = chart_command("ads", OPTIONAL_PARTS, f"--set={values}")
        result = subprocess.run(command, check=False, capture_output=True, text=True)
        if result.returncode == 0 or words not in result.stderr:
            yield f"{values} must be refused with the words {words!r}, found {result.stderr!r}"


def check_gpus(objects, expected):
    for pod in objects.pods():
        if pod.labels["app.kubernetes.io/component"] != "worker":
            continue
        (container,) = pod.spec["containers"]
        if container["resources"]["limits"].get("nvidia.com/gpu", 0) != expected:
            yield f"{pod.name} must have {expected} GPUs"
        if any(item["key"] == "nvidia.com/gpu" for item in pod.spec.get("tolerations", ())) != bool(expected):
            yield f"{pod.name} must tolerate the nodes with GPUs exactly if it has one"
        if (environment(container, objects).get("NVIDIA_VISIBLE_DEVICES") == "void") == bool(expected):
            yield f"{pod.name} must see a GPU exactly if it has one"


def selectors_in(value):
    """Yields every selector of pods in an object, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from selectors_in(item)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key in ("selector", "podSelector", "labelSelector"):
                yield item if item.keys() <= {"matchLabels", "matchExpressions"} else {"matchLabels": item}
            else:
                yield from selectors_in(item)


def check_run():
    objects = Objects([item for path in (ROOT / "run").glob("*.yaml") for item in yaml.safe_load_all(path.read_text())])
    validate_schemas("run", objects.documents)
    (pod,) = objects.pods()
    job = pod.owner["spec"]
    options = dict(word.split("=") for word in pod.spec["containers"][0]["command"] if "=" in word)
    yield from check_containers(pod)
    yield from check_headless(objects.get("Service", pod.spec["subdomain"]))
    if not job["completions"] == job["parallelism"] == int(options["--nodes"]):
        yield "completions, parallelism and --nodes must be equal"
    hosts = ",".join(f"{pod.name}-{index}.{pod.spec['subdomain']}" for index in range(min(3, job["completions"])))
    if options["--hosts"] != hosts:
        yield f"--hosts must be {hosts}"
    if pod.spec["terminationGracePeriodSeconds"] < RUN_STOP_S + 10:
        yield "the grace period is shorter than the workers' stop, the save and the shutdown"


def check_headless(service):
    if service["spec"]["clusterIP"] != "None" or not service["spec"]["publishNotReadyAddresses"]:
        yield "its Service must be headless and set publishNotReadyAddresses"


def check_overlay(objects):
    names = {item["metadata"]["namespace"] for item in objects.documents if "namespace" in item["metadata"]}
    if names != {item["metadata"]["name"] for item in objects.of("Namespace")}:
        yield f"the namespaces in use, {names}, differ from the declared Namespace"
    yield from check_cluster(objects, "downpour")
    for pod in objects.pods():
        if not LABELS <= set(pod.labels):
            yield f"{pod.name}: labels {LABELS - set(pod.labels)} are missing"
        (container,) = pod.spec["containers"]
        if container["command"][0] == "python":
            script = ROOT.parent.parent / container["command"][1]
            for option in (arg.partition("=")[0] for arg in container["args"]):
                if f'"{option}"' not in script.read_text():
                    yield f"{pod.name}: {script.name} has no option {option}"


def check_cluster(objects, release):
    for kind in ("NetworkPolicy", "PodDisruptionBudget", "PodMonitor", "Service"):
        for resource in objects.of(kind):
            yield from check_selector(resource, objects)
    yield from check_connectivity(objects)
    yield from check_routing(objects, release)
    for item in objects.of("StatefulSet"):
        for claim in item["spec"].get("volumeClaimTemplates", []):
            if "app.kubernetes.io/version" in claim["metadata"].get("labels", {}):
                yield f"{item['metadata']['name']}: remove the version label from the immutable volumeClaimTemplates"
    for role in objects.of("Role"):
        for rule in role["rules"]:
            for name in rule.get("resourceNames", []):
                objects.get("StatefulSet", name)
    for pod in objects.pods():
        yield from (f"{pod.name}: {problem}" for problem in check_pod(pod, objects))
    if "replicas" in objects.get("StatefulSet", f"{release}-ps")["spec"]:
        yield f"{release}-ps: remove `replicas`, which `psctl scale` sets"
    for autoscaler in objects.of("HorizontalPodAutoscaler"):
        target = autoscaler["spec"]["scaleTargetRef"]
        if "replicas" in objects.get(target["kind"], target["name"])["spec"]:
            yield f"{target['name']}: remove `replicas`, which the autoscaler sets"
    for job in objects.of("Job"):
        spec = job["spec"]
        counts = {spec["completions"], spec["parallelism"]}
        if len(counts) != 1:
            yield f"{job['metadata']['name']}: completions and parallelism must be equal, found {counts}"
        ignored = [rule["onExitCodes"]["values"] for rule in spec["podFailurePolicy"]["rules"] if "onExitCodes" in rule]
        is_python = spec["template"]["spec"]["containers"][0]["command"][0] == "python"
        stopped = TERMINATED if is_python else int_option(spec, "--set=stopped_status")
        # The API server requires ascending exit codes.
        if ignored != [sorted([stopped, EVICTED])]:
            yield f"{job['metadata']['name']}: podFailurePolicy must ignore stopped and evicted workers"


def int_option(spec, name):
    (found,) = [arg for arg in spec["template"]["spec"]["containers"][0]["args"] if arg.startswith(name + "=")]
    return int(found.removeprefix(name + "="))


def check_selector(resource, objects):
    spec = resource["spec"]
    selector = spec.get("podSelector") or spec.get("selector")
    if resource["kind"] == "Service":
        selector = {"matchLabels": selector}
    selected = [pod for pod in objects.pods() if matches(selector, pod.labels)]
    if not selected:
        yield f"{resource['kind']} {resource['metadata']['name']} selects no pod"
    port_names = [port["port"] for rule in spec.get("ingress", []) for port in rule["ports"]]
    port_names += [port["targetPort"] for port in spec.get("ports", [])]
    port_names += [endpoint["port"] for endpoint in spec.get("podMetricsEndpoints", [])]
    for pod in selected:
        missing = set(port_names) - {port["name"] for port in pod.spec["containers"][0].get("ports", [])}
        if missing:
            yield f"{resource['kind']} {resource['metadata']['name']}: {pod.name} has no ports {missing}"


def check_connectivity(objects):
    """Yields each required connection that no NetworkPolicy allows.

    This includes coordinator to server: a coordinator probes servers that miss heartbeats, and a
    connection refused by a policy would make a live server look dead.
    """
    for source, target in [
        ("coordinator", "coordinator"),
        ("coordinator", "parameter-server"),
        ("parameter-server", "coordinator"),
        ("parameter-server", "parameter-server"),
        ("worker", "coordinator"),
        ("worker", "parameter-server"),
        ("psctl", "coordinator"),
        ("psctl", "parameter-server"),
    ]:
        endpoints = [[pod for pod in objects.pods() if pod.component == name] for name in (source, target)]
        for caller in endpoints[0]:
            for callee in endpoints[1]:
                if not any(allows(policy, caller, callee) for policy in objects.of("NetworkPolicy")):
                    yield f"no policy lets {caller.name} reach {callee.name}"


def check_routing(objects, release):
    """Requests must go to the Deployment or to one group, and no Deployment may idle beside that group."""
    servers = [pod for pod in objects.pods() if pod.component in ("model-server", "model-group")]
    if not servers:
        return
    selector = {"matchLabels": objects.get("Service", f"{release}-serve")["spec"]["selector"]}
    selected = [pod.name for pod in servers if matches(selector, pod.labels)]
    if len(selected) != 1:
        yield f"{release}-serve must select one Deployment or group, found {selected}"
    if any(pod.component == "model-server" and pod.name not in selected for pod in servers):
        yield "remove the Deployment of model servers, which gets no requests"
    clients = objects.get("NetworkPolicy", f"{release}-serve")["spec"]["podSelector"]
    for pod in servers:
        if not matches(clients, pod.labels):
            yield f"no policy lets clients reach {pod.name}"
        if not all(matches(item["spec"]["selector"], pod.labels) for item in objects.of("PodMonitor")):
            yield f"the PodMonitor does not select {pod.name}"


def allows(policy, caller, callee):
    port = callee.spec["containers"][0]["ports"][0]["name"]
    rules = policy["spec"].get("ingress", []) if matches(policy["spec"]["podSelector"], callee.labels) else []
    return any(
        port in [item["port"] for item in rule["ports"]]
        and any(matches(item["podSelector"], caller.labels) for item in rule["from"] if "podSelector" in item)
        for rule in rules
    )


def matches(selector, labels):
    exact = all(labels.get(key) == value for key, value in selector.get("matchLabels", {}).items())
    return exact and all(labels.get(item["key"]) in item["values"] for item in selector.get("matchExpressions", []))


def check_containers(pod):
    if not pod.spec["securityContext"]["runAsNonRoot"]:
        yield "runAsNonRoot must be true"
    for container in pod.spec.get("initContainers", []) + pod.spec["containers"]:
        security, resources = container["securityContext"], container["resources"]
        if security["allowPrivilegeEscalation"] or not security["readOnlyRootFilesystem"]:
            yield f"{container['name']} must have a read-only root file system and no privilege escalation"
        if "cpu" in resources["limits"]:
            yield f"{container['name']}: remove the CPU limit; throttling delays heartbeats"
        if quantity(resources["requests"]["memory"]) > quantity(resources["limits"]["memory"]):
            yield f"{container['name']} requests more memory than its limit"


def check_pod(pod, objects):
    objects.get("ServiceAccount", pod.spec["serviceAccountName"])
    if pod.spec["automountServiceAccountToken"] != (pod.component == "psctl"):
        yield "automountServiceAccountToken must be true for psctl only"
    yield from check_containers(pod)
    for volume in pod.spec["volumes"]:
        if "configMap" in volume:
            objects.get("ConfigMap", volume["configMap"]["name"])
    yield from check_tls(pod, objects)
    if pod.component in ("coordinator", "parameter-server"):
        yield from check_server(pod, objects)
    elif pod.spec["containers"][0]["command"][0] == "python":
        yield from check_python_worker(pod, objects)
    elif pod.spec["containers"][0]["command"][0] == "downpour-serve":
        yield from check_model_server(pod, objects)


def check_tls(pod, objects):
    (container,), role = pod.spec["containers"], ROLES.get(pod.component)
    secrets = {volume["name"]: volume["secret"]["secretName"] for volume in pod.spec["volumes"] if "secret" in volume}
    mounted = {
        mount["mountPath"]: secrets[mount["name"]] for mount in container["volumeMounts"] if mount["name"] in secrets
    }
    if role:
        expected = {environment(container, objects).get("DOWNPOUR_TLS_DIR"): f"{pod.release}-tls-{role}"}
    else:
        expected = {"/etc/downpour-token": f"{pod.release}-serve-token"}
        if pod.component == "model-group":
            expected["/etc/downpour-peer-token"] = f"{pod.release}-serve-peer-token"
        for name, path in options_of(container).items():
            if name.startswith("--tls-"):
                expected[str(Path(path).parent)] = f"{pod.release}-serve-tls"
    if mounted != expected:
        yield f"it must mount only the Secret of its role: expected {expected}, found {mounted}"
    if role and any(mount["name"] == "startup" for mount in container["volumeMounts"]):
        yield "only init containers may mount the token in `startup`"


def settings_of(pod, objects):
    (config,) = [volume["configMap"]["name"] for volume in pod.spec["volumes"] if "configMap" in volume]
    (text,) = [text for name, text in objects.get("ConfigMap", config)["data"].items() if name.endswith(".toml")]
    return tomllib.loads(text)


def options_of(container):
    return dict(argument.split("=", 1) for argument in container["args"])


def check_model_server(pod, objects):
    (container,), settings = pod.spec["containers"], settings_of(pod, objects)
    if [port["containerPort"] for port in container["ports"]] != [
        int(settings[name].rpartition(":")[2]) for name in ("listen", "http")
    ]:
        yield "the container's ports must be those of `listen` and `http`"
    if "--token-file=/etc/downpour-token/token" not in container["args"]:
        yield "--token-file must name the mounted token"
    if [source["secretRef"]["name"] for source in container["envFrom"]] != [f"{pod.release}-store-read-only"]:
        yield "it must load only the read-only credentials of the store"
    if any(mount["name"] != "tmp" and not mount.get("readOnly") for mount in container["volumeMounts"]):
        yield "every mount but /tmp must be read-only"
    if pod.spec["terminationGracePeriodSeconds"] < (settings["drain_ms"] + settings["shutdown_ms"]) / 1000 + 10:
        yield "the grace period is shorter than the drain and the shutdown"
    threads = int(environment(container, objects).get("DOWNPOUR_THREADS", settings["threads"]))
    if threads != max(1, int(quantity(container["resources"]["requests"]["cpu"]))):
        yield "threads must equal the CPU request"
    # Kubernetes refuses to evict a pod that has two budgets.
    budgets = [item["spec"] for item in objects.of("PodDisruptionBudget")]
    budgets = [budget for budget in budgets if matches(budget["selector"], pod.labels)]
    if len(budgets) != 1:
        yield f"it must have one disruption budget, found {len(budgets)}"
    elif pod.component == "model-group":
        yield from check_group(pod, budgets[0], objects)


def check_group(pod, budget, objects):
    (container,) = pod.spec["containers"]
    spec = pod.owner["spec"]
    options = options_of(container)
    servers = spec["replicas"]
    copies = int(options["--copies"])
    yield from check_headless(objects.get("Service", spec["serviceName"]))
    peers = [f"{pod.name}-{index}.{spec['serviceName']}.$(POD_NAMESPACE).svc:8080" for index in range(servers)]
    if options["--peers"].split(",") != peers:
        yield "--peers must list the pods of the StatefulSet in their order"
    fields = {f"$({item['name']})": item["valueFrom"]["fieldRef"] for item in container["env"] if "valueFrom" in item}
    if fields.get(options["--member"]) != {"fieldPath": "metadata.labels['apps.kubernetes.io/pod-index']"}:
        yield "--member must be the index of the pod"
    if not 0 < budget["maxUnavailable"] < copies:
        yield "the disruption budget must allow an eviction, and keep a copy of every slice"
    if [other.name for other in objects.pods() if matches(budget["selector"], other.labels)] != [pod.name]:
        yield "the disruption budget must count the pods of this group alone"
    if spec["podManagementPolicy"] != "Parallel":
        yield "podManagementPolicy must be Parallel, because the first pod is not ready alone"
    if container["readinessProbe"]["httpGet"]["path"] != "/readyz":
        yield "the readiness probe must be /readyz, which waits for a holder of every slice"
    if spec["selector"]["matchLabels"].get("downpour/layout") != f"{servers}-servers-{copies}-copies":
        yield "the selector must have the numbers of servers and copies, so that they cannot change"
    if not any(allows(policy, pod, pod) for policy in objects.of("NetworkPolicy")):
        yield "no policy lets its pods reach each other"
    if "--token-file=/etc/downpour-peer-token/token" not in container["args"]:
        yield "a second --token-file must name the mounted token of the peers"
    if ("--tls-cert" in options) != ("--tls-peer-ca" in options):
        yield "--tls-cert and --tls-peer-ca must be set together"


def check_python_worker(pod, objects):
    (container,) = pod.spec["containers"]
    variables = environment(container, objects)
    if not variables.get("DOWNPOUR_COORDINATORS"):
        yield "DOWNPOUR_COORDINATORS is not set"
    if int(variables["DOWNPOUR_WORKERS"]) != pod.owner["spec"]["completions"]:
        yield "DOWNPOUR_WORKERS must equal completions"
    (initial_size,) = Pod(objects.get("StatefulSet", f"{pod.release}-psctl")).spec["initContainers"]
    if int(variables["DOWNPOUR_REPLICAS"]) > int(environment(initial_size, objects)["SERVERS"]):
        yield "DOWNPOUR_REPLICAS exceeds the number of servers"
    if int(variables["OMP_NUM_THREADS"]) != max(1, int(quantity(container["resources"]["requests"]["cpu"]))):
        yield "OMP_NUM_THREADS must equal the CPU request"
    if not any(mount["mountPath"] == "/tmp" and not mount.get("readOnly") for mount in container["volumeMounts"]):
        yield "PyTorch needs a writable /tmp"


def check_server(pod, objects):
    (container,) = pod.spec["containers"]
    yield from check_headless(objects.get("Service", pod.owner["spec"]["serviceName"]))
    settings = settings_of(pod, objects)
    hook = container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", [""])[-1]
    drain = 0
    if hook:
        # The hook waits up to --timeout for a coordinator, then up to --deadline for the drain.
        limits = dict(re.findall(r"--(timeout|deadline) (\S+)", hook))
        drain = sum(int(limit.removesuffix("s")) for limit in (limits["deadline"], limits.get("timeout", "0s")))
    if (
        pod.spec["terminationGracePeriodSeconds"]
        < drain + (settings.get("save_timeout_ms", 0) + settings["shutdown_ms"]) / 1000 + 10
    ):
        yield "the grace period is shorter than a drain, a save and the shutdown"
    resources = container["resources"]
    if "memory_limit" in settings:
        fraction = settings["memory_limit"] / quantity(resources["limits"]["memory"])
        if not MEMORY_FRACTION - 0.01 < fraction <= MEMORY_FRACTION:
            yield f"memory_limit is {fraction:.3f} of the container's limit, expected {MEMORY_FRACTION}"
        if resources["requests"]["memory"] != resources["limits"]["memory"]:
            yield "the memory request must equal the limit"
        if settings["data_threads"] != max(1, int(quantity(resources["requests"]["cpu"]))):
            yield "data_threads must equal the CPU request"
    yield from check_disk(pod, objects)
    if settings.get("insecure"):
        yield "remove `insecure`"
    if pod.component == "coordinator":
        peers, members = [peer.partition("=")[2] for peer in settings["peers"]], pod.owner["spec"]["replicas"]
        if len(peers) != members:
            yield f"the StatefulSet has {members} replicas, but `peers` lists {len(peers)}"
        if ",".join(peers) != environment(container, objects)["DOWNPOUR_COORDINATORS"]:
            yield "DOWNPOUR_COORDINATORS must list the addresses in `peers`"
        if not settings["dashboard"].startswith("127."):
            yield "`dashboard` must be a loopback address"


if __name__ == "__main__":
    main()
