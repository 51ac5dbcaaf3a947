"""What the scripts of `cargo xtask bench` share: options, data, clusters and reports.

The environments of the peers import this module too, so it needs only NumPy.
"""

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

#: The columns of the Criteo click logs, whose shape most generated data has.
KEY_COLUMNS = [f"c{index}" for index in range(26)]
NUMBER_COLUMNS = [f"x{index}" for index in range(13)]
#: Where the package installs its programs.
PROGRAMS = Path(sys.executable).parent
#: The longest wait for a process, in seconds.
TIMEOUT_S = 120


# Options


def parser(description):
    """Returns a parser that has `--output`."""
    formatter = argparse.RawDescriptionHelpFormatter
    result = argparse.ArgumentParser(description=description, formatter_class=formatter)
    result.add_argument("-o", "--output", choices=["text", "json"], default="text")
    return result


# Data


def click_schema(dim, keys=KEY_COLUMNS, numbers=()):
    """Returns a schema that has one table per key column, and the label `click`."""
    schema = {"dim": dim, "key": [{"columns": keys}], "label": [{"column": "click"}]}
    if numbers:
        schema["number"] = [{"columns": numbers}]
    return schema


def power_law_ids(random, rows):
    """Returns the key columns by name. They have 10 to 10 million values, which follow Zipf."""
    sizes = np.logspace(1, 7, len(KEY_COLUMNS))
    return {
        name: (size ** random.random(rows)).astype(np.int64)
        for name, size in zip(KEY_COLUMNS, sizes, strict=True)
    }


# Clusters


@contextmanager
def sandbox():
    """Yields a temporary directory. From now on, `downpour.connect()` starts a new cluster."""
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


def run(*command):
    """Returns the output of a command. If the command fails, the benchmark ends with its error."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command[0]} failed:\n{done.stderr}")
    return done.stdout


def run_json(*command):
    """Returns the last line of a command's output, parsed. Its stderr stays visible."""
    return json.loads(subprocess.check_output(command).splitlines()[-1])


def wait_until(condition, what, interval=0.02):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(interval)


@contextmanager
def started(*command, **options):
    """Yields a process, and stops it at the end. Its stderr is shown only if the block fails."""
    with (
        tempfile.TemporaryFile("a+") as log,
        subprocess.Popen(list(map(str, command)), stderr=log, text=True, **options) as process,
    ):
        try:
            yield process
        except BaseException:
            log.seek(0)
            sys.stderr.write(log.read())
            raise
        finally:
            process.terminate()


@contextmanager
def local_cluster(*flags, programs=PROGRAMS):
    """Runs `psctl local` with one coordinator. Yields its address and the servers' process IDs."""
    command = [programs / "psctl", "local", "--coordinators=1", *flags, "-o", "json"]
    with started(*command, stdout=subprocess.PIPE) as process:
        lines = []
        while lines[-1:] != ["}\n"]:
            lines.append(process.stdout.readline() or sys.exit("the cluster did not start"))
        nodes = json.loads("".join(lines))
        if nodes.get("tls_dir"):
            os.environ["DOWNPOUR_TLS_DIR"] = nodes["tls_dir"]
        yield nodes["coordinators"][0]["address"], [server["pid"] for server in nodes["servers"]]


def process_family():
    """Returns the IDs of this process and its descendants."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
    family = {os.getpid()}
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    return family


def process_cpu_ns(pid):
    """Returns the CPU time of a process, including its threads that have ended."""
    # Python lacks clock_getcpuclockid, which computes this ID on Linux.
    return time.clock_gettime_ns(~pid << 3 | 2)


def fetch(port, path, body=None):
    """Returns the JSON response of a server on loopback. With a body, the request is a POST."""
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(f"http://127.0.0.1:{port}{path}", body, TIMEOUT_S) as response:
        return json.load(response)


@contextmanager
def model_server(command, request, interval=0.02, **options):
    """Runs `command(port)`, and yields the process and the port once the server answers.

    Args:
        command: Returns the command line, given a free port on loopback.
        request: Sends a request to a port. It raises `OSError` until the server is ready.
        interval: The seconds between two requests.
        options: Further arguments of `subprocess.Popen`.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with started(*command(port), **options) as process:

        def answers():
            if process.poll() is not None:
                sys.exit(f"the model server exited with status {process.returncode}")
            with suppress(OSError):
                request(port)
                return True
            return False

        wait_until(answers, "the model server", interval)
        yield process, port


# Reports


def summarize(rounds, statistic=statistics.median):
    """Returns the statistic of each figure, given one dictionary of figures per round."""
    return {name: statistic([figures[name] for figures in rounds]) for name in rounds[0]}


def show(value):
    return f"{value:,.0f}" if value > 100 else f"{value:.4g}"


def describe(case, figures):
    return f"{case}: " + ", ".join(f"{name} {show(value)}" for name, value in figures.items())


def print_progress(case, figures):
    print(describe(case, figures), file=sys.stderr)


def print_report(report, output):
    """Prints figures by name, or such figures by case, in the format that `--output` selects."""
    if output == "json":
        print(json.dumps(report))
        return
    for name, value in report.items():
        print(describe(name, value) if isinstance(value, dict) else f"{name:30}{show(value):>16}")


@contextmanager
def plot(path, inches):
    """Yields axes, and saves them with a legend as an SVG file that has no date."""
    from matplotlib import pyplot

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, axes = pyplot.subplots(figsize=inches, layout="constrained")
    yield axes
    axes.legend()
    figure.savefig(path, metadata={"Date": None})
