"""Renders the manifests with kustomize or helm, and models the pods that they create."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parent.parent


def render(directory):
    """Returns all objects of a kustomization."""
    return objects_from("kubectl", "kustomize", directory)


def render_chart(release, *options):
    """Returns all objects of a release of the chart."""
    return objects_from(*chart_command(release, *options))


def chart_command(release, *options):
    return ["helm", "template", release, ROOT / "chart", "--kube-version=1.29.0", *options]


def objects_from(*command):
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
        """Returns one pod for every StatefulSet, Job and Deployment."""
        return [Pod(workload) for kind in ("StatefulSet", "Job", "Deployment") for workload in self.of(kind)]


class Pod:
    def __init__(self, owner):
        self.owner = owner
        self.name = owner["metadata"]["name"]
        self.labels = owner["spec"]["template"]["metadata"]["labels"]
        self.component = self.labels["app.kubernetes.io/component"]
        self.release = self.labels["app.kubernetes.io/instance"]
        self.spec = owner["spec"]["template"]["spec"]


def environment(container, objects):
    """Returns the variables of a container that do not depend on its pod."""
    variables = {}
    for source in container.get("envFrom", []):
        if "configMapRef" in source:
            variables |= objects.get("ConfigMap", source["configMapRef"]["name"])["data"]
    return variables | {entry["name"]: entry["value"] for entry in container.get("env", []) if "value" in entry}


def quantity(text):
    """Parses a Kubernetes quantity such as 250m or 2Gi."""
    number, unit = re.fullmatch(r"([0-9.]+)([A-Za-z]*)", str(text)).groups()
    units = {"": 1, "m": 0.001, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
    return float(number) * units[unit]
