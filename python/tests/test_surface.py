"""A documented name cannot go without an upgrade step (docs/reference/compatibility.md)."""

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


def test_planted_removals_fail_until_the_changelog_names_them(
    current: set[str], tmp_path: Path
) -> None:
    for folder in ("python/downpour", "docs", "deploy/k8s/chart"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.so"))
    # Each name, and the file and text that define it. Renaming removes a name and adds another.
    planted = {
        "downpour.Table.write(keep_state)": (
            "python/downpour/_training/tables/_table.py",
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
