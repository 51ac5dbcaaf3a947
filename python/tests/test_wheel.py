"""Builds the wheel as `pip install .` does, and uses it in an empty environment."""

import os
import re
import shutil
import subprocess
import sys
from email import message_from_bytes
from pathlib import Path
from zipfile import ZipFile

import pytest
import torch

import downpour

ROOT = Path(__file__).parents[2]

# The first build compiles the whole cluster with optimizations.
pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(
        not (shutil.which("uv") and shutil.which("maturin")), reason="needs uv and maturin on PATH"
    ),
]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("dist")
    # This calls the backend of pyproject.toml. An isolated build would recompile PyO3 every time.
    build = ["uv", "build", "--wheel", "--no-build-isolation", "--python", sys.executable]
    subprocess.run([*build, "--out-dir", out], cwd=ROOT, check=True)
    [wheel] = out.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def programs(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of a new environment with only the wheel and some extras."""
    venv = tmp_path_factory.mktemp("installed") / "venv"
    subprocess.run(["uv", "venv", "--python", sys.executable, venv], check=True)
    # This version of PyTorch is already in uv's cache.
    packages = [
        f"{wheel}[onnx,pandas,interactions,report]",
        f"torch=={torch.__version__.partition('+')[0]}",
    ]
    subprocess.run(["uv", "pip", "install", "--python", venv, *packages], check=True)
    return venv / "bin"


def run(programs: Path, *command: str) -> str:
    """Runs a command in the repository root, with no other copy of the programs in reach."""
    env = {**os.environ, "PATH": f"{programs}{os.pathsep}{os.defpath}"}
    env.pop("PYTHONPATH", None)
    return subprocess.check_output(command, cwd=ROOT, env=env, text=True)


def test_one_wheel_serves_python_3_10_and_later(wheel: Path) -> None:
    assert wheel.name.startswith(f"downpour_ml-{downpour.__version__}-cp310-abi3-")


def test_wheel_contains_the_package_and_nothing_else(wheel: Path) -> None:
    with ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if ".dist-info/" not in name]
    sources = [path.relative_to(ROOT / "python") for path in ROOT.glob("python/downpour/**/*.py")]
    others = [f"downpour/{name}" for name in ("_native.abi3.so", "_native.pyi", "py.typed")]
    assert sorted(names) == sorted([*map(str, sources), *others])


def test_wheel_neither_pins_torch_nor_links_it(wheel: Path, tmp_path: Path) -> None:
    with ZipFile(wheel) as archive:
        metadata = archive.read(f"downpour_ml-{downpour.__version__}.dist-info/METADATA")
        module = archive.extract("downpour/_native.abi3.so", tmp_path)
    requirements = message_from_bytes(metadata).get_all("Requires-Dist", [])
    needs_torch = [
        requirement.replace(" ", "") for requirement in requirements if "torch" in requirement
    ]
    assert needs_torch and all(
        re.match(r"torch>=[\d.]+;extra==", requirement) for requirement in needs_torch
    )
    libraries = subprocess.check_output(["ldd", module], text=True)
    assert not any(name in libraries for name in ("libtorch", "libc10", "libpython"))


@pytest.mark.parametrize(
    "program", ["psctl", "downpour-ps", "downpour-coordinator", "downpour-serve"]
)
def test_wheel_installs_the_programs(programs: Path, program: str) -> None:
    assert downpour.__version__ in run(programs, program, "--version")


def test_psctl_local_runs_python_workers(programs: Path) -> None:
    code = "import downpour; print('worker', downpour.connect().job('a').worker, 'joined')"
    output = run(programs, "psctl", "local", "--workers", "2", "--", "python", "-c", code)
    assert "worker 0 joined" in output
    assert "worker 1 joined" in output


def test_getting_started_needs_only_the_wheel(programs: Path) -> None:
    pages = [f"getting-started/{path.name}" for path in ROOT.glob("docs/getting-started/*.md")]
    run(programs, "python", "python/tests/pages.py", *pages, "guides/end-to-end.md")


def test_readme_example_reaches_its_auc(programs: Path) -> None:
    output = run(programs, "python", "python/examples/quickstart.py")
    assert float(output.removeprefix("Test AUC: ")) >= 0.945
