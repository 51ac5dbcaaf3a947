"""Builds and checks the files of a release. `cargo xtask dist` runs this in the repository root.

The wheel is built from the source distribution, which proves that the latter is complete.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

#: maturin puts the root's LICENSE* files into both distributions.
NOTICES = Path("LICENSE-DEPENDENCIES.txt")
NOTICE_PREFIXES = ("licen", "copying", "copyright", "notice", "unlicense")


def run(*command, **options):
    subprocess.run(command, check=True, stdout=sys.stderr, **options)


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


def build(out):
    out.mkdir(parents=True, exist_ok=True)
    text = notices()
    (out / NOTICES).write_text(text)
    NOTICES.write_text(text)
    options = ["--sdist", "--profile=release", "--compatibility=pypi", "--auditwheel=check"]
    try:
        # The unpacked files have old times, so Cargo would take any earlier build for current.
        with tempfile.TemporaryDirectory(dir=out.parent) as target:
            run("maturin", "build", *options, f"--target-dir={target}", f"--out={out}")
    finally:
        NOTICES.unlink()


def check_installed(wheel):
    """Compares the stubs with the installed module, and runs the README's example."""
    run("uv", "pip", "install", "--reinstall-package=downpour", wheel)
    with tempfile.TemporaryDirectory() as elsewhere:
        # PyO3 lists every name in `__all__`, which the stub need not repeat.
        Path(elsewhere, "allowed").write_text("downpour._native.__all__\n")
        stubtest = [sys.executable, "-m", "mypy.stubtest", "--allowlist=allowed"]
        run(*stubtest, "downpour._native", cwd=elsewhere)
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    run(sys.executable, "python/examples/quickstart.py")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="an empty or missing directory")
    args = parser.parse_args()
    build(args.out)
    [wheel] = args.out.glob("*manylinux*.whl")
    [sources] = args.out.glob("*.tar.gz")
    run("auditwheel", "show", wheel)
    run("twine", "check", "--strict", wheel, sources)
    check_installed(wheel)
    sums = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(args.out.iterdir())
    ]
    (args.out / "SHA256SUMS").write_text("".join(sums))
    print(*sorted(args.out.iterdir()), sep="\n")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"`{' '.join(map(str, error.cmd))}` failed with status {error.returncode}")
