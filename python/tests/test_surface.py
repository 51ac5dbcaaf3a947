"""A documented name cannot go without an upgrade step (docs/reference/compatibility.md)."""

import pkgutil
import shutil
from pathlib import Path

import pytest
import surface
from surface import ROOT

CHANGELOG = surface.CHANGELOG.read_text()


@pytest.fixture(scope="module")
def current() -> set[str]:
    return surface.documented(ROOT)


def step(cell: str, heading: str = "Gone") -> str:
    return f"\n| {heading} | What to do |\n|---|---|\n| {cell} | Do without. |\n"


def test_every_released_name_exists_or_has_an_upgrade_step(current: set[str]) -> None:
    problems = surface.problems(surface.released_names(), current, CHANGELOG)
    assert not problems, "\n".join(problems)


#: The private names in users' pickles of models, histories and the like.
PICKLED = {
    "_evaluation._history": "History Record",
    "_evaluation._report": "Report",
    "_predict": "_reload",
    "_training._loader": "Validation",
    "_training._metric_events": "Event ValidationResult",
    "_training._model": "_after_load _before_load _choose_weights _make_exact",
    "_training._table": "RowInfo",
    "data._batch": "Batch SparseFeatures",
    "data._item_side": "ItemSide",
    "data._schema": "Feature Schema",
    "data._signature": "Output Signature",
    "models._two_tower": "Tower TwoTower",
    "nn": "_Group",
    "nn._fill": "Fill _Data",
    "nn._items": "ItemSet",
    "nn._migration": "lift_state_dict",
    "nn._numbers": "NumberEncoder",
    "nn._rows": "InitialRows TableDefinition _DefaultInit",
}


def test_names_in_pickles_stay_in_their_modules() -> None:
    for module, names in PICKLED.items():
        for name in names.split():
            assert callable(pkgutil.resolve_name(f"downpour.{module}:{name}"))


def test_planted_removals_fail_until_the_changelog_names_them(
    current: set[str], tmp_path: Path
) -> None:
    for folder in ("python/downpour", "docs", "deploy/k8s/chart"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.so"))
    # Each name, and the file and text that define it. Renaming removes a name and adds another.
    planted = {
        "downpour.Table.write(keep_state)": (
            "python/downpour/_training/_table.py",
            "keep_state",
        ),
        "psctl checkpoint create --barrier": ("docs/reference/cli.md", "--barrier"),
        "downpour-worker job.min_in_sync": ("docs/reference/cli.md", "min_in_sync"),
        "downpour-ps disk_limit": ("docs/reference/configuration.md", "disk_limit"),
        "schema column.max_missing": ("docs/reference/schema.md", "max_missing"),
        "downpour_ps_backups": ("docs/reference/metrics.md", "downpour_ps_backups"),
        "GET /openapi.json": ("docs/reference/serving.md", "/openapi.json"),
        "helm server.initialCount": ("deploy/k8s/chart/values.yaml", "initialCount"),
    }
    for file, text in planted.values():
        (tmp_path / file).write_text((tmp_path / file).read_text().replace(text, f"{text}2"))
    changed = surface.documented(tmp_path)

    def reported(released: set[str], changelog: str, problem: str) -> set[str]:
        problems = surface.problems(released, changed, changelog)
        return {line.split("`")[1] for line in problems if problem in line}

    assert reported(current, CHANGELOG, "has gone") == set(planted)
    assert "downpour.Table.write(keep_state2)" in reported(current, CHANGELOG, "is new")
    steps = "".join(step(f"`{name}`") for name in planted)
    assert surface.problems(current | changed, changed, CHANGELOG + steps) == []


@pytest.mark.parametrize(
    ("changelog", "expected"),
    [
        ("`downpour.Job.fit(seed)` and `psctl run --seed` are faster.", []),
        (step("`downpour.Job.fit(seed)`", heading="What has changed"), []),
        (step("`seed`, `--seed`, `downpour.Job.loader(seed)`, `downpour.Job.f`"), []),
        (step("`--seed`", heading="Gone from `downpour-worker`"), []),
        (step("`--seed`", heading="Gone from `psctl`"), ["psctl run --seed"]),
        (step("`downpour.Job.fit(seed)`"), ["downpour.Job.fit(seed)"]),
        (step("`downpour.Job.fit`"), ["downpour.Job.fit", "downpour.Job.fit(seed)"]),
    ],
)
def test_only_a_step_with_the_whole_name_counts(changelog: str, expected: list[str]) -> None:
    names = {"downpour.Job.fit", "downpour.Job.fit(seed)", "psctl run --seed", "psctl run --seeds"}
    assert sorted(surface.named_as_gone(names, changelog)) == expected


def test_a_step_may_not_call_an_existing_name_gone() -> None:
    names = {"downpour.load"}
    (problem,) = surface.problems(names, names, step("`downpour.load`"))
    assert problem.startswith("`downpour.load` exists")
