"""Notices that a model computes something else than the network that its job has stored."""

import ast
import hashlib
import inspect
import logging
import re
import sys
import textwrap
import threading
from functools import cache, partial
from itertools import chain
from types import CodeType, FunctionType, ModuleType

from torch import nn

from downpour import _native
from downpour._base import _torch_private
from downpour._training import _wrappers

_log = logging.getLogger("downpour")

#: The attributes that do not affect a result in evaluation mode.
_TRAINING_ONLY = re.compile("training|dropout|momentum|inplace")
_LIBRARIES = {"downpour", "torch", *sys.stdlib_module_names}
#: On Python 3.11, `ast.parse` can raise a `SystemError` if two threads call it at once.
_parsing = threading.Lock()


def fingerprint(model: nn.Module) -> str:
    """Returns a hash of the model's layers and code, which is far cheaper than a conversion."""
    layers = (module for module in model.modules() if _torch_private.uncompiled(module) is module)
    text = "\n".join(filter(None, map(_describe, layers)))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def has_changed(job: _native.Job, own: str) -> bool:
    stored = job.graph_fingerprint()
    return stored is not None and stored != own


def withdraw_if_changed(job: _native.Job, own: str) -> None:
    """Keeps servers and exports from running new weights through an old network."""
    if has_changed(job, own):
        job.withdraw_graph()
        _log.warning(
            "the model's layers or code differ from the network that job %r has stored, so model "
            "servers keep their version until job.export or job.fit on a stream stores the new one",
            job.name(),
        )


def _describe(module: nn.Module) -> str:
    kind = _wrappers.original_class(module)
    if kind.__module__.startswith(("torch.nn.parallel", "torch.nn.modules.dropout")):
        return ""
    code, used = _code(kind)
    settings = (
        f"{name}={value.__name__ if inspect.isroutine(value) else value}"
        for name, value in sorted(vars(module).items())
        if name in used
        and not _TRAINING_ONLY.search(name)
        and (isinstance(value, int | float | str) or inspect.isroutine(value))
    )
    # The code of a library's layer changes with its version, and still computes the same.
    is_library = kind.__module__.startswith(("torch.", "downpour.nn"))
    return " ".join([kind.__name__ if is_library else code, *settings])


@cache
def _code(kind: type) -> tuple[str, set[str]]:
    """Returns the source of `forward` and of what it calls, and the names that they use."""
    sources = {}
    used = ["forward"]
    for name in used:
        method = getattr(kind, name, None)
        if (
            name in sources
            or not isinstance(method, FunctionType)
            or method is getattr(nn.Module, name, None)
        ):
            continue
        if isinstance(function := inspect.unwrap(method), FunctionType):
            sources[name] = "\n".join(map(_source, _with_helpers(function)))
            used += function.__code__.co_names
    return "\n".join(sorted(sources.values())), {*used} - sources.keys()


def _with_helpers(function: FunctionType) -> list[FunctionType]:
    """Returns a function and the user's own functions that it names, directly or through others."""
    found = [function]
    for caller in found:
        names = _names(caller.__code__)
        named = [caller.__globals__.get(name) for name in names]
        modules = [value for value in named if isinstance(value, ModuleType)]
        for value in named + [vars(module).get(name) for module in modules for name in names]:
            value = value.func if isinstance(value, partial) else value
            value = inspect.unwrap(value) if inspect.isroutine(value) else value
            if isinstance(value, FunctionType) and _is_users(value) and value not in found:
                found.append(value)
    return [function, *sorted(found[1:], key=_source)]


def _names(code: CodeType) -> list[str]:
    nested = (_names(inner) for inner in code.co_consts if isinstance(inner, CodeType))
    return [*code.co_names, *chain.from_iterable(nested)]


def _is_users(function: FunctionType) -> bool:
    package = str(function.__module__).partition(".")[0]
    return package not in _LIBRARIES and "-packages/" not in function.__code__.co_filename


def _source(function: FunctionType) -> str:
    """Returns a function's code without comments or formatting, and its constants of type float."""
    try:
        with _parsing:
            tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, SyntaxError):
        return " ".join(function.__code__.co_names)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    # Other globals, such as a rank or a device, may differ between the workers of one model.
    names = sorted({name for name in _names(function.__code__) if name.isupper()})
    values = map(function.__globals__.get, names)
    return ast.unparse(tree) + "".join(f" {value}" for value in values if isinstance(value, float))
