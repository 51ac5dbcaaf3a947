"""Runs the code blocks of a documentation page. docs/internals/testing.md describes the rules.

It needs only the package, so that `python pages.py PAGE...` also works in a user's environment.
"""

import logging
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch

import downpour

DOCS = Path(__file__).parents[2] / "docs"

_PROJECT = ("getting-started/training-script.md", "Create the project")
_CLUSTER = ("operations/cluster.md", "Start a cluster")
_JOB = ("operations/cluster.md", "Train a job")
#: The sections that run before the blocks that follow a link.
_SETUP = {
    "training-script.md#create-the-project": [_PROJECT],
    "cluster.md#start-a-cluster": [_CLUSTER],
    "cluster.md#train-a-job": [_CLUSTER, _PROJECT, _JOB],
}
_TOKEN = re.compile(
    r"^(?P<indent> *)```(?P<language>\S*)\n(?P<code>.*?)^(?P=indent)```$"
    r"|^## (?P<section>[^\n]+)"
    r"|<!-- (?P<exempt>page not tested|not tested): "
    rf"|(?P<link>{'|'.join(map(re.escape, _SETUP))})",
    re.MULTILINE | re.DOTALL,
)


class Block(NamedTuple):
    page: str
    section: str
    line: int
    language: str
    code: str


def parse(page: str, text: str, side: str = "+") -> Iterator[Block | str]:
    """Yields the tested blocks and the links to setup sections. A diff gives one of its sides."""
    section = ""
    is_exempt = False
    for token in _TOKEN.finditer(text):
        if token["exempt"] == "page not tested":
            return
        if token["exempt"]:
            is_exempt = True
        elif token["section"]:
            section = token["section"]
        elif token["link"]:
            yield token["link"]
        elif is_exempt:
            is_exempt = False
        elif token["language"] in ("sh", "python", "diff"):
            language = token["language"]
            code = textwrap.dedent(token["code"]) if token["indent"] else token["code"]
            if language == "diff":
                lines = code.splitlines()
                assert all(line[:1] in " +-" for line in lines), f"{page} has an invalid diff"
                code = "\n".join(line[1:] if line[:1] in (" ", side) else "" for line in lines)
                language = "python"
            line = text.count("\n", 0, token.start("code")) + 1
            yield Block(page, section, line, language, code)


def _read(page: str, side: str = "+") -> list[Block | str]:
    return list(parse(page, (DOCS / page).read_text(), side))


def blocks(page: str, side: str = "+") -> list[Block]:
    """Returns the blocks of a page, each preceded by the setup that the page has linked to."""
    found: list[Block] = []
    setup: list[Block] = []
    for item in _read(page, side):
        if isinstance(item, Block):
            found += [*setup, item]
            continue
        for source, section in _SETUP[item]:
            own = [block for block in _read(source) if isinstance(block, Block)]
            setup += [block for block in own if block.section == section]
    return list(dict.fromkeys(found))


class _Shell:
    """One bash for all blocks of a page, so that variables and background jobs carry over."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._log = directory / "shell.log"
        # This pipe closes even if the test is killed, which then ends the page's processes.
        watched, self._lifeline = os.pipe()
        self._bash = subprocess.Popen(
            ["bash", "-euo", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
            pass_fds=[watched],
            start_new_session=True,
        )
        os.close(watched)
        print(f"( (read -r <&{watched} || kill -KILL 0) >/dev/null 2>&1 & )", file=self._bash.stdin)

    def run(self, block: Block) -> None:
        script = self._directory / "block.sh"
        script.write_text(f"set -x\n{block.code}set +x\n")
        print(f"source '{script}' </dev/null >>'{self._log}' 2>&1; echo", file=self._bash.stdin)
        if not self._bash.stdout.readline():
            status = self._bash.wait()
            raise AssertionError(f"docs/{block.page}:{block.line} exited with status {status}")

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        os.close(self._lifeline)
        self._bash.communicate()
        print(self._log.read_text(errors="replace"))


def few_shards() -> Any:
    """Returns a context in which new jobs have 2 shards, because test servers are unoptimized."""
    return patch.dict(downpour.Cluster.job.__kwdefaults__, shards=2)


def run(program: Iterable[Block], directory: Path) -> dict[str, Any]:
    """Runs blocks in an empty directory, and returns the variables of the Python blocks."""
    scope: dict[str, Any] = {"__name__": "__main__"}
    project = directory / "project"
    scratch = directory / "tmp"
    project.mkdir()
    scratch.mkdir()
    # Each run has its own loopback address, so its fixed ports collide with nothing.
    host = "127.{}.{}.{}:".format(*(byte % 253 + 2 for byte in os.urandom(3)))
    environment = {
        # Only the programs of the wheel and of the system are in reach.
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
        "TMPDIR": str(scratch),
        "XDG_STATE_HOME": str(scratch),
    }
    logger = logging.getLogger("downpour")
    connect = downpour.connect
    torch.manual_seed(0)
    with ExitStack() as cleanup:
        cleanup.enter_context(patch.dict(os.environ, environment))
        cleanup.enter_context(patch.object(sys, "path", [str(project), *sys.path]))
        cleanup.enter_context(patch.object(logging.root, "handlers", [*logging.root.handlers]))
        cleanup.enter_context(few_shards())
        cleanup.callback(logger.setLevel, logger.level)
        cleanup.callback(sys.modules.pop, "model", None)
        cleanup.callback(os.chdir, os.getcwd())
        cleanup.callback(_kill_children, scope)
        os.chdir(project)

        def connect_until_the_end(*args: Any, **options: Any) -> downpour.Cluster:
            return cleanup.enter_context(connect(*args, **options))

        cleanup.enter_context(patch.object(downpour, "connect", connect_until_the_end))
        shell = None
        for block in program:
            code = block.code.replace("/tmp/", f"{scratch}/").replace("127.0.0.1:", host)
            if block.language == "python":
                # The blank lines give tracebacks the line numbers of the page.
                exec(compile("\n" * (block.line - 1) + code, DOCS / block.page, "exec"), scope)
                continue
            if shell is None:
                shell = _Shell(directory)
                cleanup.callback(shell.close)
            shell.run(block._replace(code=code))
    return scope


def _kill_children(scope: dict[str, Any]) -> None:
    for value in scope.values():
        if isinstance(value, subprocess.Popen):
            value.kill()
            value.wait()


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            run(blocks(name), Path(temporary))
