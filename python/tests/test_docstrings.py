"""Runs the examples in the docstrings of the public API, on the shared cluster."""

import doctest
import inspect
import re

import pytest
from pages import DOCS, blocks, few_shards

import downpour


def public(module):
    """Yields the full name and the object of each public class and function."""
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.ismodule(value):
            yield from public(value)
        elif callable(value):
            yield f"{module.__name__}.{name}", value


PUBLIC = dict(public(downpour))
#: The examples of each object and of its methods.
EXAMPLES = [
    test
    for name, value in PUBLIC.items()
    for test in doctest.DocTestFinder().find(value, name, globs={})
    if test.examples
]


@pytest.fixture(scope="module")
def variables(cluster, tmp_path_factory):
    """Runs the lines that docs/reference/api.md puts before all examples."""
    [preamble] = blocks("reference/api.md")
    earlier_jobs = set(cluster.jobs())
    with pytest.MonkeyPatch.context() as patch, few_shards():
        patch.chdir(tmp_path_factory.mktemp("examples"))
        patch.setenv("DOWNPOUR_COORDINATORS", cluster.address)
        scope = {}
        exec(preamble.code, scope)
        with scope["cluster"]:
            yield scope
    for name in set(cluster.jobs()) - earlier_jobs:
        cluster.delete_job(name)


@pytest.mark.parametrize("test", EXAMPLES, ids=lambda test: test.name)
def test_example_prints_what_it_shows(test, variables):
    test.globs = dict(variables)
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    assert runner.run(test).failed == 0


def test_every_public_class_has_an_example():
    classes = {name for name, value in PUBLIC.items() if inspect.isclass(value)}
    assert "downpour.nn.Embedding" in classes
    assert classes - {test.name for test in EXAMPLES} == set()


def test_api_page_lists_every_public_name():
    listed = re.findall(r"^::: (\S+)$", (DOCS / "reference/api.md").read_text(), re.MULTILINE)
    missing = [
        name
        for name, value in PUBLIC.items()
        if not {name, name.rpartition(".")[0], value.__module__} & set(listed)
    ]
    assert missing == []
