"""Everything private to PyTorch that the package uses, and the oldest PyTorch that it supports.

Any release may change these names. Each use says why no public name will do, and has a test in
test_torch_private.py. That file also fails if another module uses such a name.

PyTorch in turn reads some private members of our subclasses, which must define them themselves:

- `Module._apply`, because no hook reports a conversion by `Module.to`.
- `Module._save_to_state_dict` and `_load_from_state_dict`, because hooks only run around them, and
  a table's parameter must be neither saved nor loaded.
- `Optimizer._step_supports_amp_scaling`, without which a gradient scaler skips `step` after an
  overflow. With it, the scaler sets the optimizer's `found_inf` and `grad_scale`.
"""

import math
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import takewhile
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor, nn

# The type of the ATen operators that a dispatch mode receives has no public name.
from torch._ops import OpOverload as Operator
from torch.amp.grad_scaler import GradScaler
from torch.profiler import record_function

# The types that get the fast path of clipping are listed only here.
from torch.utils import _foreach_utils

# Libraries register their containers with this module, such as the outputs of Transformers.
from torch.utils import _pytree as pytree

# PyTorch documents this class under its private name. No other mode sees the ATen operators.
from torch.utils._python_dispatch import TorchDispatchMode

if TYPE_CHECKING:
    from torch._guards import ShapeGuard

__all__ = ["Operator", "TorchDispatchMode", "pytree"]

_Tensor = TypeVar("_Tensor", bound=Tensor)
_Function = TypeVar("_Function", bound=Callable[..., object])
_Hooks = dict[int, Callable[..., object]]

#: pyproject.toml declares the same version, but pip enforces it only with an extra.
OLDEST = "2.10"

if torch.__version__ < f"{OLDEST}.dev0":
    raise ImportError(
        f"Downpour needs PyTorch {OLDEST} or later, but {torch.__version__} is installed; run "
        f"`pip install 'torch>={OLDEST}'`",
        name="torch",
    )


#: Counts a tensor's writes in place. A comparison of values would wait for the device.
version: Callable[[Tensor], int] = attrgetter("_version")
#: A module's children and its parameters by name, without a copy or a generator.
own_members: Callable[[nn.Module], tuple[dict[str, Any], dict[str, Any]]]
own_members = attrgetter("_modules", "_parameters")
#: Turns `__torch_function__` off. Its default would convert every result to the subclass.
ignoring_subclasses: Callable[[], AbstractContextManager[None]]
ignoring_subclasses = torch._C.DisableTorchFunctionSubclass


def own_parameters(modules: Iterable[nn.Module], names: Iterable[str]) -> list[Tensor | None]:
    """Returns a parameter of each module, or `None` where there is no such parameter."""
    return list(map(dict.get, map(attrgetter("_parameters"), modules), names))


def own_tensor(module: nn.Module, name: str) -> Tensor:
    """Returns a parameter or a buffer. `getattr` takes ten times as long, many times per step."""
    tensor: Tensor | None = module._parameters.get(name)
    if tensor is None:
        tensor = module._buffers.get(name)
    found: Tensor = getattr(module, name) if tensor is None else tensor
    return found


def joined(tensors: list[Tensor]) -> Tensor:
    """Returns a new flat tensor with all elements. Public functions flatten each in Python."""
    with torch.no_grad():
        flat: Tensor = torch._C._nn.flatten_dense_tensors(tensors)
        # One tensor is only viewed.
        return flat.clone() if len(tensors) == 1 else flat


def copy_all(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copies many tensors in one kernel. PyTorch documents this under its private name."""
    if targets:
        torch._foreach_copy_(targets, sources)


def profiled(name: str) -> AbstractContextManager[object]:
    """Labels a block for PyTorch's profiler. `record_function` is slow even without one."""
    return record_function(name) if torch._C._autograd._profiler_enabled() else nullcontext()


def viewed(tensor: Tensor) -> Tensor:
    """Returns the tensor that `tensor` is a view of, or else `tensor`. No public name gives it."""
    return tensor if tensor._base is None else tensor._base


def is_view_of(view: Tensor, base: object) -> bool:
    """Returns whether `view` was made from `base`. Addresses cannot tell that of empty tensors."""
    return view._base is base


def without_storage(kind: type[_Tensor], like: Tensor, device: torch.device, error: str) -> _Tensor:
    """Returns a tensor whose operators all go to the `__torch_dispatch__` of its class.

    PyTorch documents such tensors under this private name. Code that takes their address would
    crash, so it gets a `RuntimeError` with the message `error`.
    """
    # Autograd cannot make an inference tensor a view of an ordinary one.
    with torch.inference_mode(False), torch._C.DisableTorchFunction():
        tensor: _Tensor = Tensor._make_wrapper_subclass(
            kind, like.shape, like.stride(), like.storage_offset(), dtype=like.dtype, device=device
        )
        forbid_access(tensor.untyped_storage(), error)
    return tensor


def forbid_access(storage: torch.UntypedStorage, error: str) -> None:
    """Makes every read or write of a storage raise a `RuntimeError`, through any of its tensors.

    Nothing public reaches all views of a tensor. The memory stays valid for NumPy's arrays.
    """
    torch._C._set_storage_data_ptr_access_error_msg(storage._cdata, error)


def written_arguments(
    operator: Operator, args: Sequence[object], kwargs: Mapping[str, object]
) -> list[object]:
    """Returns the arguments that a call changes. Only the operator's private schema tells."""
    return [
        args[position] if position < len(args) else kwargs.get(argument.name)
        for position, argument in enumerate(operator._schema.arguments)
        if argument.alias_info is not None and argument.alias_info.is_write
    ]


def allow_in_foreach(subclass: type[Tensor]) -> None:
    """Lets clipping treat all gradients in one call, which it does only for types that it knows."""
    _foreach_utils._foreach_supported_types.append(subclass)


def is_checkpointing() -> bool:
    """Returns True in the first pass of reentrant activation checkpointing.

    That pass runs in an `autograd.Function`, which also disables forward-mode gradients.
    `torch.no_grad()` does not, and no public state tells the two apart.
    """
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


def uncompiled(module: nn.Module) -> nn.Module:
    """Returns the argument of `torch.compile`, for which its wrapper has no accessor."""
    return getattr(module, "_orig_mod", module)


def uncompiled_path(path: str) -> str:
    """Removes what `torch.compile` adds to a name, so that compiling renames no weights."""
    return path.replace("_orig_mod.", "")


def compiled_like(module: nn.Module, function: _Function) -> _Function:
    """Compiles a function as `module` was, if it was. Its wrapper has no accessor for that."""
    if uncompiled(module) is module:
        return function
    compiled: _Function = module.dynamo_ctx(function)  # type: ignore[operator]
    return compiled


def find_backend(backend: str | _Function) -> _Function:
    """Returns the function for a backend of `torch.compile`, which only lists their names."""
    found: _Function = torch._dynamo.lookup_backend(backend)  # type: ignore[arg-type, assignment]
    return found


def noticing_new_hooks() -> AbstractContextManager[None]:
    """Makes what is compiled in a block run hooks that are added later, which it would ignore."""
    noticing: AbstractContextManager[None]
    noticing = torch._dynamo.config.patch(skip_nnmodule_hook_guards=False)
    return noticing


def compile_failure(error: Exception) -> str:
    """Says briefly why a function could not be compiled. PyTorch's message fills a screen."""
    if isinstance(error, torch._dynamo.exc.FailOnRecompileLimitHit):
        return (
            "the model depends on a Python value or a shape that keeps changing, which "
            "TORCH_LOGS=recompiles shows"
        )
    summary = str(error).strip().partition("\n")[0]
    frames = getattr(error, "real_stack", None) or []
    own = (str(Path(torch.__file__).parent), str(Path(__file__).parents[1] / "_"))
    for frame in reversed(frames):
        if not frame.filename.startswith(own) and "downpour/nn/" not in frame.filename:
            line = f"{Path(frame.filename).name}:{frame.lineno}"
            return f"torch.compile cannot make one graph of {line} ({summary})"
    return f"torch.compile has failed ({summary})"


def multiply_each(tensors: Sequence[Tensor], factor: Tensor) -> Sequence[Tensor]:
    """Multiplies in one kernel. PyTorch documents this under its private name."""
    return torch._foreach_mul(list(tensors), factor)


def is_batch_norm(module: nn.Module) -> bool:
    """The batch norms, including those of other libraries, share only a private base class."""
    return isinstance(module, nn.modules.batchnorm._BatchNorm)


def is_persistent(module: nn.Module, buffer: str) -> bool:
    """Returns whether a state dict has the buffer. Calling `state_dict` would run its hooks."""
    return buffer not in module._non_persistent_buffers_set


def with_parameters(
    state: Mapping[str, object], parameters: Mapping[str, Tensor]
) -> dict[str, object]:
    """Replaces the parameters in the result of `Module.__getstate__`, whose keys are private."""
    return {**state, "_parameters": dict(parameters)}


def has_hooks(module: nn.Module) -> bool:
    """Returns whether a pass runs hooks of the module or its parameters. PyTorch lists none."""
    hooks = (module._forward_hooks, module._forward_pre_hooks, module._backward_hooks)
    return any(hooks) or any(parameter._backward_hooks for parameter in module.parameters())


def forward_hooks(module: nn.Module) -> tuple[_Hooks, _Hooks]:
    """Returns the hooks before and after a forward pass. Their handles cannot replace them."""
    return module._forward_pre_hooks, module._forward_hooks


def remove_hooks(module: nn.Module, functions: Collection[Callable[..., object]]) -> None:
    """Removes forward hooks and state hooks. A copy of a module has no handles for them."""
    for hooks in (
        module._load_state_dict_pre_hooks,
        module._load_state_dict_post_hooks,
        module._state_dict_pre_hooks,
        module._forward_pre_hooks,
        module._forward_hooks,
    ):
        for key, hook in list(hooks.items()):
            if getattr(hook, "hook", hook) in functions:
                del hooks[key]


@contextmanager
def without_forward_hooks(model: nn.Module, package: str) -> Iterator[None]:
    """Suspends the forward hooks that a package has registered, which keeps their handles."""
    pairs = ((module._forward_pre_hooks, module._forward_hooks) for module in model.modules())
    originals = [(hooks, dict(hooks)) for pair in pairs for hooks in pair]
    for hooks, original in originals:
        for key, hook in original.items():
            if str(getattr(hook, "__module__", None)).startswith(package):
                del hooks[key]
    try:
        yield
    finally:
        for hooks, original in originals:
            hooks.clear()
            hooks.update(original)


def assume(condition: bool) -> None:
    """Tells the tracer a fact about sizes. PyTorch documents this under its private name."""
    torch._check(condition)


def is_mask_check(function: object) -> bool:
    """Returns whether this call is a transformer's test for a causal mask.

    The tracer cannot follow that branch, and only the model could avoid it, with `is_causal`.
    """
    if function is not Tensor.__bool__:
        return False
    code = nn.modules.transformer._detect_is_causal_mask.__code__
    return any(frame.f_code is code for frame, _ in traceback.walk_stack(sys._getframe()))


def run_load_hooks(module: nn.Module, *arguments: object) -> None:
    """Runs a module's `load_state_dict` pre-hooks, which only its `_load_from_state_dict` calls."""
    for hook in module._load_state_dict_pre_hooks.values():
        hook(*arguments)


def is_called_by_clipping() -> bool:
    """Returns whether PyTorch's clipping has called this function's caller. It has no hook."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(2)))
    own = list(takewhile(lambda frame: frame.f_globals is vars(nn.utils.clip_grad), frames))
    # Programs pass infinity to get the norm without clipping.
    return bool(own) and all(frame.f_locals.get("max_norm") != math.inf for frame in own)


def is_called_by_initializer() -> bool:
    """Returns whether `nn.init` has called this function's caller. Few of those have a hook."""
    return sys._getframe(2).f_globals is vars(nn.init)


def is_reset_by_its_loader(iterator: object) -> bool:
    """Returns whether a `DataLoader` starts this same iterator anew for each epoch."""
    return getattr(iterator, "_persistent_workers", False) is True


def is_unscaling(function: object) -> bool:
    """Returns whether a gradient scaler checks its list of gradients with this function."""
    return function is torch._amp_foreach_non_finite_check_and_unscale_


def note_overflow() -> None:
    """Tells the gradient scaler that is calling an optimizer's `step` that it has overflowed.

    The scaler passes neither itself nor its own record of overflows, only a copy of their sum.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code is GradScaler.step.__code__:
            scaler = frame.f_locals["self"]
            state = scaler._per_optimizer_states[id(frame.f_locals["optimizer"])]
            state["found_inf_per_device"] = {torch.device("cpu"): torch.ones((), device="cpu")}
            return


def when_cuda_starts(callback: Callable[[], None]) -> None:
    """Runs a callback before the first use of a GPU, or at once if CUDA has started.

    Any public way would start CUDA, also in a program that never uses it or that forks later.
    """
    torch.cuda._lazy_call(callback)


def has_used_gpu(index: int) -> bool:
    """Returns whether this process has a context on a GPU. No public call asks for that."""
    return bool(torch._C._cuda_hasPrimaryContext(index))  # type: ignore[attr-defined]


def disable_autocast(program: torch.export.ExportedProgram) -> None:
    """Turns off the autocast blocks of a traced model, which no outer context can do."""
    for module in program.graph_module.modules():
        if isinstance(module, torch.fx.GraphModule):
            for node in module.graph.nodes:
                if getattr(node.target, "__name__", None) == "wrap_with_autocast":
                    node.update_arg(2, False)
            module.recompile()


class Guards:
    """Reads what a trace assumes about sizes. PyTorch reports that at its end, without a line."""

    def __init__(self, size: torch.SymInt) -> None:
        self._shapes = size.node.shape_env
        self._seen: set[object] = set()

    def new_violation(self, sizes: Collection[int]) -> traceback.FrameSummary | None:
        """Returns the origin of a new assumption that one of `sizes` violates."""
        for guard in self._shapes.guards:
            origin = guard.sloc.framework_loc
            if isinstance(origin, traceback.FrameSummary) and self._is_new_violation(guard, sizes):
                return origin
        return None

    def _is_new_violation(self, guard: "ShapeGuard", sizes: Collection[int]) -> bool:
        if guard.expr in self._seen:
            return False
        self._seen.add(guard.expr)
        results = [guard.expr.subs(dict.fromkeys(guard.expr.free_symbols, size)) for size in sizes]
        return any(result.is_Atom and not result for result in results)
