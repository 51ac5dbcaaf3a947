"""Writes the licenses of the native module's dependencies. Run this in the repository root."""

import json
import subprocess
from collections import defaultdict
from pathlib import Path

#: maturin puts the root's LICENSE* files into both distributions.
NOTICES = Path("LICENSE-DEPENDENCIES.txt")
NOTICE_PREFIXES = ("licen", "copying", "copyright", "notice", "unlicense")


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def notices():
    """Returns the licenses of the crates in the native module, with each distinct text once."""
    tree = cargo("tree", "--package=downpour-python", "--edges=normal", "--prefix=none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    platform = "--filter-platform=x86_64-unknown-linux-gnu"
    packages = json.loads(cargo("metadata", "--format-version=1", platform))["packages"]
    lines = ["Downpour's native module contains these crates:", ""]
    users = defaultdict(dict)
    for package in packages:
        if package["source"] is None or (package["name"], f"v{package['version']}") not in linked:
            continue
        name = f"{package['name']} {package['version']}"
        lines.append(f"{name}: {package['license']}, {package['repository'] or 'crates.io'}")
        # Crates that wrap a C library have its license in a subdirectory.
        for path in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            is_notice = path.name.lower().startswith(NOTICE_PREFIXES) and path.suffix != ".rs"
            if is_notice and path.is_file():
                users[path.read_text(errors="replace").strip()][name] = None
    for text, names in users.items():
        lines += ["", "=" * 100, f"From {', '.join(names)}", "", text]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    NOTICES.write_text(notices())
