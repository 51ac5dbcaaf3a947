"""Writes the licenses of the crates that Downpour ships. Run this in the repository root."""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

#: maturin puts the root's LICENSE* files into both distributions.
NOTICES = Path("LICENSE-DEPENDENCIES.txt")
NOTICE_PREFIXES = ("licen", "copying", "copyright", "notice", "unlicense")


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def linked_packages():
    """Returns the metadata of the crates in the native module and in the Rust worker."""
    selection = ["--package=downpour-python", "--package=downpour"]
    tree = cargo("tree", *selection, "--edges=normal", "--prefix=none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    platform = "--filter-platform=host-tuple"
    packages = json.loads(cargo("metadata", "--format-version=1", platform))["packages"]
    return [
        package
        for package in packages
        if package["source"] and (package["name"], f"v{package['version']}") in linked
    ]


def own_texts(package):
    # Crates that wrap a C library have its license in a subdirectory.
    paths = sorted(Path(package["manifest_path"]).parent.rglob("*"))
    return [
        path.read_text(errors="replace").strip()
        for path in paths
        if path.name.lower().startswith(NOTICE_PREFIXES) and path.suffix != ".rs" and path.is_file()
    ]


def texts(package, packages):
    """Returns a crate's license texts. A repository may ship them with only one of its crates."""
    candidates = [package]
    if package["repository"]:
        candidates += [
            other
            for other in packages
            if all(other[field] == package[field] for field in ("repository", "license"))
        ]
    found = next(filter(None, map(own_texts, candidates)), [])
    # Downpour's own LICENSE has the text of Apache-2.0, which names no copyright holder.
    if not found and "Apache-2.0" not in package["license"]:
        sys.exit(f"the crate {package['name']} ships no text of its license; use another crate")
    return found


def notices():
    """Returns the licenses of the linked crates, with each distinct text once."""
    packages = linked_packages()
    lines = ["Downpour's native module and its Rust worker contain these crates:", ""]
    users = defaultdict(dict)
    for package in packages:
        name = f"{package['name']} {package['version']}"
        lines.append(f"{name}: {package['license']}, {package['repository'] or 'crates.io'}")
        for text in texts(package, packages):
            users[text][name] = None
    for text, names in users.items():
        lines += ["", "=" * 100, f"From {', '.join(names)}", "", text]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    NOTICES.write_text(notices())
