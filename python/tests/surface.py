"""Lists the names that a program may rely on, and finds those that have gone without a trace.

`python python/tests/surface.py` adds the new names to `surface.txt`. Everything is read from the
sources and the reference pages, so neither a build nor the git history is needed.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import griffe

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = ROOT / "CHANGELOG.md"
RELEASED = Path(__file__).with_name("surface.txt")
HEADER = """\
# Every documented name of every release. `python python/tests/surface.py` adds the new ones.
# Never remove a line: a name that has gone stays here, and CHANGELOG.md has its upgrade step.
"""


def documented(root: Path) -> set[str]:
    """Returns the names that the source tree at `root` documents."""
    reference = root / "docs/reference"
    pages = [page for page in root.glob("docs/*/*.md") if page.parent.name != "internals"]
    manual = "\n".join(page.read_text() for page in pages)
    commands = (reference / "cli.md").read_text()
    servers = (reference / "configuration.md").read_text()
    return {
        *python_names(root),
        *commands_and_flags(commands),
        *commands_and_flags(servers),
        *server_keys(servers),
        *worker_keys(commands),
        *schema_keys((reference / "schema.md").read_text()),
        *metrics((reference / "metrics.md").read_text()),
        *routes(manual),
        *re.findall(r"\bDOWNPOUR_[A-Z_]*[A-Z]\b", manual),
        *chart_values((root / "deploy/k8s/chart/values.yaml").read_text()),
    }


def python_names(root: Path) -> Iterator[str]:
    """Yields what the API reference shows, as `downpour.Job.fit` and `downpour.Job.fit(epochs)`."""
    package = griffe.load("downpour", search_paths=[root / "python"], allow_inspection=False)
    page = (root / "docs/reference/api.md").read_text()
    for name, options in re.findall(r"^::: downpour\.(\S+)\n(.*)", page, re.MULTILINE):
        try:
            item = package[name]
        except KeyError:
            continue
        yield from _python_item(f"downpour.{name}", item, options)


def _python_item(path: str, item: griffe.Object | griffe.Alias, options: str) -> Iterator[str]:
    """`options` are those of mkdocstrings, which hide constructors and show inherited members."""
    yield path
    if item.is_function or (item.is_class and "merge_init_into_class: false" not in options):
        names = (parameter.name for parameter in cast(griffe.Function, item).parameters)
        yield from (f"{path}({name})" for name in names if name not in {"self", "cls"})
    if item.is_module:
        for name, member in item.members.items():
            if member.is_public and (member.is_class or member.has_docstring):
                yield from _python_item(f"{path}.{name}", member, options)
    elif item.is_class:
        sections = item.docstring.parse("google", warnings=False) if item.docstring else []
        attributes = [section for section in sections if section.kind.value == "attributes"]
        described = {attribute.name for section in attributes for attribute in section.value}
        inherited = re.findall(r"\w+", options.partition("inherited_members:")[2])
        for name, member in item.all_members.items():
            is_shown = member.has_docstring and (name in item.members or name in inherited)
            if not name.startswith("_") and (is_shown or name in described):
                yield from _python_item(f"{path}.{name}", member, options)


def _sections(page: str) -> Iterator[tuple[str, str]]:
    """Yields the heading and the text of each section of the second or third level."""
    parts = re.split(r"^###? (.*)\n", page, flags=re.MULTILINE)
    return zip(parts[1::2], parts[2::2], strict=True)


def commands_and_flags(page: str) -> Iterator[str]:
    """Yields `psctl job set` and `psctl job set --lr`. A global flag belongs to its program."""
    found: set[str] = set()
    for command, text in _sections(page):
        found.add(command)
        program = command.split()[0]
        for flags in re.findall(r"^(?:  (-\w), | {6})(--[\w-]+)(?=$|[ \[.])", text, re.MULTILINE):
            own = (flag for flag in flags if flag and f"{program} {flag}" not in found)
            found.update([f"{command} {flag}" for flag in own])
    yield from found


def server_keys(page: str) -> Iterator[str]:
    """Yields the keys that `--dump-config` prints, as `downpour-ps memory_limit`."""
    for program, text in _sections(page):
        yield from (f"{program} {key}" for key in re.findall(r"^(\w+) = ", text, re.MULTILINE))


def worker_keys(page: str) -> Iterator[str]:
    """Yields the keys that the worker's help lists, as `downpour-worker job.shards`."""
    text = dict(_sections(page))["downpour-worker train"].partition("\nKeys of --config")[2]
    # An entry is indented by two spaces, and its further lines by more.
    for name, rest in re.findall(r"^  (\S+)(.*(?:\n {4}.*)*)", text, re.MULTILINE):
        if not name.startswith("["):
            yield f"downpour-worker {name}"
            continue
        if rest.startswith("\n"):
            keys = re.findall(r"^ +(\w+)", rest, re.MULTILINE)
        else:
            listed = (key.strip() for key in rest.rpartition("): ")[2].split(","))
            keys = [key for key in listed if re.fullmatch(r"[\w.]+", key)]
        yield from (f"downpour-worker {name.strip('[]')}.{key}" for key in keys)


def _first_cells(text: str) -> Iterator[tuple[str, list[str]]]:
    """Yields, for each table, its first heading and the code spans of its first column."""
    for table in re.findall(r"(?:^\|.*\n?)+", text, re.MULTILINE):
        heading, *cells = (row.split("|")[1].strip() for row in table.splitlines())
        yield heading, re.findall(r"`([^`]+)`", " ".join(cells))


def schema_keys(page: str) -> Iterator[str]:
    """Yields `schema dim` and `schema key.columns`."""
    for title, text in _sections(page):
        section = re.fullmatch(r"`\[+(\w+)\]+`", title)
        prefix = f"{section[1]}." if section else ""
        for heading, keys in _first_cells(text):
            if heading == "Setting":
                yield from (f"schema {prefix}{key}" for key in keys)


def metrics(page: str) -> Iterator[str]:
    """Yields each metric, and each of its labels as `metric{label}`."""
    for name, labels in re.findall(r"^\| (\w+) \| [a-z]+ \|(.*?)\|", page, re.MULTILINE):
        yield name
        yield from (f"{name}{{{label}}}" for label in re.findall(r"\w+", labels))


def routes(text: str) -> Iterator[str]:
    """Yields `GET /v2` for each path of a table of routes."""
    for heading, spans in _first_cells(text):
        method = ""
        for span in spans if heading == "Route" else []:
            # Further paths in a cell have the method of the first.
            given, _, path = span.rpartition(" ")
            method = given or method
            yield f"{method} {path}"


def chart_values(values: str) -> Iterator[str]:
    """Yields the values of the Helm chart, as `helm server.cpu`."""
    path: list[str] = []
    for indent, key in re.findall(r"^( *)(\w+):", values, re.MULTILINE):
        path[len(indent) // 2 :] = [key]
        yield f"helm {'.'.join(path)}"


def released_names() -> set[str]:
    return {line for line in RELEASED.read_text().splitlines() if not line.startswith("#")}


def named_as_gone(names: set[str], changelog: str) -> set[str]:
    """Returns those of `names` that have an upgrade step in `changelog`.

    A step is a row of a table whose first heading is "Gone", and its first cell has the whole name
    as code. Under "Gone from `PROGRAM`", the cell omits the program and its command. The step for a
    class, function or command also covers what belongs to it. A mention elsewhere does not count.
    """
    patterns = []
    for heading, spans in _first_cells(changelog):
        if gone := re.fullmatch(r"Gone(?: from `(.+)`)?", heading):
            program = rf"{re.escape(gone[1])} (?:\w+ )*" if gone[1] else ""
            patterns += [rf"{program}{re.escape(span)}(?:$|[ .({{])" for span in spans]
    pattern = re.compile("|".join(patterns) or "(?!)")
    return set(filter(pattern.match, names))


def problems(released: set[str], current: set[str], changelog: str) -> list[str]:
    """Returns what keeps the list of released names, the docs and the changelog from agreeing."""
    gone = named_as_gone(released, changelog)
    unexplained = (
        f"has gone; restore it, or give it a row in a table `| Gone |` of {CHANGELOG.name}"
    )
    unlisted = "is new; run `python python/tests/surface.py`"
    return [
        *(f"`{name}` {unexplained}" for name in sorted(released - current - gone)),
        *(f"`{name}` {unlisted}" for name in sorted(current - released)),
        # Such a row would also excuse the name's removal in a later release.
        *(
            f"`{name}` exists, but {CHANGELOG.name} calls it gone"
            for name in sorted(gone & current)
        ),
    ]


def main(root: Path) -> None:
    """`root` may also be the source tree of an earlier release."""
    before = released_names()
    names = before | documented(root)
    RELEASED.write_text(HEADER + "".join(f"{name}\n" for name in sorted(names)))
    print(f"Added {len(names - before)} names to {RELEASED.name}")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else ROOT)
