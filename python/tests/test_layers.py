"""What the modules of the package may import (docs/internals/architecture.md)."""

import ast
from pathlib import Path

import pytest

import downpour

#: Each of these imports none of the later ones.
LAYERS = ["_mirror", "_saves", "_session", "_step", "_worker", "_job", "_cluster"]


def imports(module):
    """Returns the modules and top-level names of the package that a module imports."""
    [file] = Path(downpour.__file__).parent.rglob(f"{module}.py")
    source = file.read_text()
    paths = [
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    own = (path for path in paths if path.startswith("downpour."))
    return {path.replace("._training.", ".").split(".")[1] for path in own}


@pytest.mark.parametrize("module", LAYERS)
def test_no_layer_imports_a_higher_one(module):
    assert not imports(module) & set(LAYERS[LAYERS.index(module) :])


@pytest.mark.parametrize("adapter", ["accelerate", "lightning", "transformers"])
def test_adapters_import_only_public_names(adapter):
    assert {"Job"} <= imports(adapter) <= set(downpour.__all__)
