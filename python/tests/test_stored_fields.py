"""Fails if a stored field changes within one format, or if a fixture changes at all.

As a program, this file records the fields of a new format (docs/reference/compatibility.md).
"""

import difflib
import re
import subprocess
from pathlib import Path

import pytest

from downpour._native import FORMAT

ROOT = Path(__file__).resolve().parents[2]
FIXTURES = ["python/tests/releases", "crates/psctl/tests/fixtures"]
RECORD = ROOT / f"python/tests/releases/format-{FORMAT}/fields.txt"
#: The sources whose deserializable types are stored.
RUST = [
    "crates/checkpoint/src/*.rs",
    "crates/core/src/cluster/checkpoint.rs",
    "crates/data/src/source/inventory.rs",
    "crates/data/src/stream/**/*.rs",
    "crates/engine/src/train/validation/early_stopping.rs",
    "crates/engine/src/train/loops/passes.rs",
    "crates/features/src/**/*.rs",
    "crates/mlflow/src/link.rs",
    "crates/model/src/**/*.rs",
]
_TYPE = re.compile(r"^#\[derive\([^)]*Deserialize[^)]*\)\]\n(.*?(?:^\}|\);)\n)", re.M | re.S)
_PROPERTY = re.compile(r'(?:PROPERTY: &str = |Property::\w+\(|key: )"([^"]+)"')


def read_sources():
    patterns = [*RUST, "proto/build.rs", "proto/downpour/v1/*.proto"]
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    paths.append(ROOT / "python/downpour/nn/_stamp.py")
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


def normalized(definition):
    """Returns a definition on one line, without its comments and visibilities."""
    return " ".join(re.sub(r"//.*|\bpub(\(\w+\))? ", "", definition).split())


def fields(sources):
    """Returns a line for each stored type and each property."""
    lines = set()
    stored = sources["proto/build.rs"].partition("IN_CHECKPOINTS")[2].partition("];")[0]
    for path, text in sources.items():
        if path.endswith(".proto"):
            for found in re.finditer(r"^(?:message|enum) (\w+) \{(?:\}|.*?^\})", text, re.M | re.S):
                if f'"{found[1]}"' in stored:
                    lines.add(normalized(found[0]))
        elif path.endswith(".py"):
            lines |= {
                f"stamp {field}" for field in re.findall(r"^    (\w+: [^=\n]*[^= \n])", text, re.M)
            }
        else:
            text = text.partition("#[cfg(test)]\nmod tests")[0]
            lines |= set(map(normalized, _TYPE.findall(text)))
            lines |= {f"property {key}" for key in _PROPERTY.findall(text)}
    return sorted(lines)


def changes(sources):
    recorded = RECORD.read_text().splitlines()
    return "\n".join(difflib.unified_diff(recorded, fields(sources), n=0, lineterm=""))


def test_stored_fields_are_those_of_their_format():
    found = changes(read_sources())
    assert not found, (
        f"{found}\nRaise FORMAT, add a step to the migration, and write the new format's fixtures, "
        "as docs/reference/compatibility.md says"
    )


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("crates/checkpoint/src/manifest.rs", "    properties: BTreeMap", "    labels: BTreeMap"),
        ("crates/model/src/graph.rs", "pub sigmoid: bool,", "pub sigmoid: bool,\n    exp: bool,"),
        ("crates/model/src/properties.rs", '"list-features"', '"lists"'),
        ("proto/downpour/v1/task_queue.proto", "uint32 buffer_tasks", "uint32 tasks_per_buffer"),
        ("python/downpour/nn/_stamp.py", "    life: ", "    lives: "),
    ],
)
def test_a_planted_change_of_a_stored_field_is_found(path, old, new):
    sources = read_sources()
    assert old in sources[path]
    assert fields(sources | {path: sources[path].replace(old, new)}) != fields(sources)


def test_fixtures_are_only_added():
    """Compares each file with the commit that gave it its place in the list of formats."""
    if not (ROOT / ".git").exists():
        pytest.skip("only a Git checkout has the history of the fixtures")

    def git(*arguments):
        return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True).split()

    record = git("log", "--format=%H", "--diff-filter=A", "--", "*/format-1/models.tar.xz")
    changed = ["--name-only", "--no-renames", "--diff-filter=MD"]
    later = [f"{commit}..HEAD" for commit in record[-1:]]
    assert not (later and git("log", "--format=", *changed, *later, "--", *FIXTURES))
    assert not git("diff", *changed, "HEAD", "--", *FIXTURES)


if __name__ == "__main__":
    with RECORD.open("x") as file:
        file.writelines(f"{line}\n" for line in fields(read_sources()))
