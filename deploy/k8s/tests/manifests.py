"""Renders the manifests with `kubectl kustomize` and models the pods that they create."""

import copy
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parent.parent
OVERLAYS = ("dev", "prod")


def render(kubectl, overlay):
    """Returns all objects of an overlay."""
    command = [kubectl, "kustomize", str(ROOT / "overlays" / overlay)]
    text = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    return [document for document in yaml.safe_load_all(text) if document]


@dataclass
class Objects:
    documents: list

    def of(self, kind):
        return [item for item in self.documents if item["kind"] == kind]

    def get(self, kind, name):
        found = [item for item in self.of(kind) if item["metadata"]["name"] == name]
        if not found:
            raise KeyError(f"{kind} {name} not found")
        return found[0]

    def pods(self):
        """Yields the pods of every StatefulSet, Job and Deployment, named by ordinal or index."""
        for workload in self.of("StatefulSet"):
            for ordinal in range(workload["spec"]["replicas"]):
                yield Pod.of(workload, ordinal)
        for workload in self.of("Job"):
            for index in range(workload["spec"]["completions"]):
                yield Pod.of(workload, index)
        for workload in self.of("Deployment"):
            yield Pod.of(workload, 0)


@dataclass
class Pod:
    name: str
    owner: dict
    index: int
    labels: dict
    spec: dict
    claims: dict = field(default_factory=dict)

    @staticmethod
    def of(workload, index):
        template = workload["spec"]["template"]
        name = f"{workload['metadata']['name']}-{index}"
        claims = workload["spec"].get("volumeClaimTemplates", [])
        claims = {claim["metadata"]["name"]: f"{claim['metadata']['name']}-{name}" for claim in claims}
        labels = dict(template["metadata"]["labels"])
        return Pod(name, workload, index, labels, copy.deepcopy(template["spec"]), claims)

    @property
    def is_server(self):
        return self.owner["kind"] == "StatefulSet"

    @property
    def host(self):
        """The pod's DNS name within its namespace, or None for a Job's pod."""
        return f"{self.name}.{self.owner['spec']['serviceName']}" if self.is_server else None

    def downward_field(self, path):
        """Returns a downward API field. A missing label is an empty string."""
        label = re.fullmatch(r"metadata\.labels\['(.+)'\]", path)
        if label:
            return self.labels.get(label[1], "")
        if path == "metadata.name":
            return self.name
        if path == "status.podIP":
            return "0.0.0.0"  # run.py replaces this with the pod's own address.
        raise ValueError(f"{self.name}: field {path} is not supported by this test")

    def environment(self, container, objects):
        """Builds a container's environment like the kubelet: $(NAME) expands earlier entries."""
        environment = {}
        for source in container.get("envFrom", []):
            if not source.get("secretRef", {}).get("optional"):
                raise ValueError(f"{self.name}: this test cannot provide the required {source}")
        for entry in container.get("env", []):
            source = entry.get("valueFrom", {})
            if "fieldRef" in source:
                value = self.downward_field(source["fieldRef"]["fieldPath"])
            elif "configMapKeyRef" in source:
                reference = source["configMapKeyRef"]
                value = objects.get("ConfigMap", reference["name"])["data"][reference["key"]]
            elif "value" in entry:
                value = expand(entry["value"], environment)
            else:
                raise ValueError(f"{self.name}: {entry} is not supported by this test")
            environment[entry["name"]] = value
        if self.owner["kind"] == "Job":
            environment["JOB_COMPLETION_INDEX"] = str(self.index)
        return environment


def expand(text, environment):
    """Expands $(NAME) for defined variables, and $$ to a dollar sign."""
    substitute = lambda match: "$" if match[0] == "$$" else environment.get(match[1], match[0])
    return re.sub(r"\$\$|\$\((\w+)\)", substitute, text)


def quantity(text):
    """Parses a Kubernetes quantity such as 250m or 2Gi."""
    number, unit = re.fullmatch(r"([0-9.]+)([A-Za-z]*)", str(text)).groups()
    units = {"": 1, "m": 0.001, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
    return float(number) * units[unit]
