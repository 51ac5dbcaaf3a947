"""Builds and checks the files of a release. `cargo xtask dist` runs this in the repository root.

The wheel is built from the source distribution, which proves that the latter is complete.
"""

import argparse
import hashlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from notices import NOTICES, notices


def run(*command, **options):
    subprocess.run(command, check=True, stdout=sys.stderr, **options)


def build(out):
    out.mkdir(parents=True, exist_ok=True)
    text = notices()
    (out / NOTICES).write_text(text)
    NOTICES.write_text(text)
    options = ["--sdist", "--profile=release", "--compatibility=pypi", "--auditwheel=check"]
    try:
        # The unpacked files have old times, so Cargo would take any earlier build for current.
        run("cargo", "clean", "--locked", "--release", "--workspace")
        run("maturin", "build", *options, f"--target-dir={out.parent}", f"--out={out}")
    finally:
        NOTICES.unlink()


def check_installed(wheel):
    """Compares the stubs with the installed module, and runs the README's example."""
    run("uv", "pip", "install", "--reinstall-package=downpour-ml", wheel)
    with tempfile.TemporaryDirectory() as elsewhere:
        # PyO3 lists every name in `__all__`, which the stub need not repeat.
        Path(elsewhere, "allowed").write_text("downpour._native.__all__\n")
        stubtest = [sys.executable, "-m", "mypy.stubtest", "--allowlist=allowed"]
        run(*stubtest, "downpour._native", cwd=elsewhere)
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    run(sys.executable, "python/examples/quickstart.py")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="a new directory in Cargo's target directory")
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
