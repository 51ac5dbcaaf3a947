"""The command line and the directory of a scenario of `cargo xtask chaos`."""

import argparse
import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path


def parser(name, description):
    """Returns a parser with the options that all scenarios have."""
    formatter = argparse.RawDescriptionHelpFormatter
    result = argparse.ArgumentParser(description=description, formatter_class=formatter)
    result.add_argument("--scenario", choices=[name], help=argparse.SUPPRESS)
    result.add_argument("-o", "--output", choices=["table", "json"], default="table")
    return result


@contextmanager
def directory(name):
    """Yields a new directory, which is removed unless the run fails."""
    path = Path(tempfile.mkdtemp(prefix=f"downpour-{name}-"))
    print(f"The logs are in {path}, and are kept if the run fails", file=sys.stderr)
    yield path
    shutil.rmtree(path)
