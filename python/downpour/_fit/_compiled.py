"""Compiles the loss of `Job.fit` into one graph (docs/reference/gpus.md#compiled-steps)."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from types import FunctionType

import torch
from torch import Tensor
from torch.fx import GraphModule

from downpour._base import _torch_private
from downpour._base._torch_private import pytree
from downpour._base._warnings import warn
from downpour._fit import _cuda_graph, _hoisting
from downpour._fit._cuda_graph import Capture, Traced
from downpour._fit._hoisting import Plan, Results
from downpour._training._model import AttachedModel
from downpour.data._batch import Batch

_Loss = Callable[[Batch], Tensor]
_Compiled = Callable[[_Loss, Results], Tensor]
Backend = Callable[[GraphModule, list[Tensor]], Traced]
CompileSource = bool | str | Backend

#: A program that replaces a tensor of the model in every step would need a capture for each.
_CAPTURES_MAX = 16
_PARTS_ADVICE = "to compile the parts between the lookups, pass torch.compile(model) instead"


@dataclass(frozen=True)
class Method:
    """The checked argument `compile` of `Job.fit`."""

    #: `None` runs the traced operations as they are.
    backend: Backend | None
    captures: bool

    @staticmethod
    def parse(source: CompileSource, module: torch.nn.Module) -> "Method | None":
        if source is False:
            return None
        if _torch_private.uncompiled(module) is not module:
            raise ValueError("compile: the model is already compiled; pass the original one")
        if source == "cudagraphs":
            return Method(None, captures=True)
        name = "inductor" if source is True else source
        if not (callable(name) or name in torch.compiler.list_backends(())):
            raise ValueError(
                'compile must be True, False, "cudagraphs" or another backend of torch.compile, '
                f"got {source!r}"
            )
        return Method(_torch_private.find_backend(name), captures=source is True)


@dataclass
class _Variant:
    """One of the graphs that `torch.compile` chooses from, by the state of the program."""

    traced: Traced
    captures: bool
    #: The outputs of the call that has just run.
    outputs: Sequence[Tensor] = ()
    #: The index of the loss among them. It is known after the first call.
    loss: int | None = None
    capture: Capture | None = None


def _traced_loss(loss_of: _Loss, results: Results) -> Tensor:
    loss = loss_of(results.batch)
    results.require_all_used()
    return loss


class CompiledLoss:
    """Returns what `loss_of` does. If the model allows no single graph, it warns and calls that.

    Args:
        size: Returns the size of a full batch, once the loop runs. Others do not use the graph.
            `None` for batches of lists.
        scaled: Multiplies a loss by the loss scale.
    """

    def __init__(
        self,
        loss_of: _Loss,
        method: Method,
        model: AttachedModel,
        size: Callable[[], int] | None,
        device: torch.device,
        scaled: Callable[[Tensor], Tensor],
    ) -> None:
        self._loss_of = loss_of
        self._method = method
        self._model = model
        self._size = size
        self._device = device
        self._scaled = scaled
        self._captures = method.captures and device.type == "cuda"
        self._hooks = _OwnHooks(model.module)
        self._has_run = False
        self._plan: Plan | None = None
        self._variants: list[_Variant] = []
        self._capture_count = 0
        #: The inputs of the current step, and the graph that has begun to compute it.
        self._results: Results | None = None
        self._running: _Variant | None = None
        # PyTorch limits the graphs for each code object, so runs must not share one.
        own = FunctionType(_traced_loss.__code__.replace(), globals())
        self._compiled: _Compiled | None
        self._compiled = torch.compile(own, backend=self._compile, fullgraph=True, dynamic=False)
        #: The settings for the guards of a new graph, which PyTorch builds after `_compile`.
        self._settings: ExitStack | None = None
        if model.group is not None:
            self._give_up("a process group communicates during its passes")
        elif size is None:
            self._give_up("batches of whole lists differ in size")
        elif method.backend is None and not self._captures:
            self._give_up(f"the model is on {device}", "move it to a GPU, or pass compile=True")

    def close(self) -> None:
        """Frees the memory of the graphs, which PyTorch's cache would keep alive."""
        self._compiled = None
        self._plan = None
        for variant in self._variants:
            variant.capture = None

    def __call__(self, batch: Batch) -> Tensor:
        # A first step may initialize the model, and probes what its results are.
        is_full = self._size is not None and len(batch) == self._size()
        if self._compiled is None or not self._has_run or not is_full:
            loss = self._loss_of(batch)
            self._has_run = True
            return loss
        if self._plan is None:
            return self._record(batch)
        result = self._run_compiled(self._compiled, self._plan, batch)
        return self._loss_of(batch) if result is None else result

    def _record(self, batch: Batch) -> Tensor:
        plan = Plan(batch)
        self._hooks.run_before()
        with self._hooks, _hoisting.handling(self._model.embeddings, plan.look_up):
            loss = self._loss_of(plan.batch)
        plan.batch.release(batch)
        self._hooks.run_after(lambda value: value)
        self._plan = plan
        if plan.obstacle is not None:
            self._give_up(plan.obstacle)
        return loss

    def _run_compiled(self, compiled: _Compiled, plan: Plan, batch: Batch) -> Tensor | None:
        """Returns `None` if the model could not be compiled."""
        self._hooks.run_before()
        ids_device = self._device if self._captures else torch.device("cpu")
        self._results = results = Results(plan, batch, ids_device)
        try:
            with self._hooks, _hoisting.handling(self._model.embeddings, results.look_up):
                loss = compiled(self._loss_of, results)
            self._note_loss(loss)
        except Exception as error:
            if self._running is not None:
                raise
            # Tracing has no effects, and an error of the model itself will be raised again.
            self._give_up(_torch_private.compile_failure(error))
            return None
        finally:
            if self._settings is not None:
                self._settings.close()
                self._settings = None
            results.batch.release(batch)
            self._results = None
            self._running = None
        results.require_unchanged_ids()
        self._hooks.run_after(results.original)
        return loss

    def _give_up(self, cause: str, advice: str = _PARTS_ADVICE) -> None:
        self.close()
        _warn(f"the steps run uncompiled, because {cause}; {advice}")

    def _compile(self, graph: GraphModule, examples: list[Tensor]) -> Traced:
        """The backend that `torch.compile` calls for each variant."""
        obstacle = _cuda_graph.obstacle(graph, self._device) if self._captures else None
        if obstacle is not None:
            _warn(f"the steps run without a CUDA graph, because {obstacle}")
        backend = self._method.backend
        traced = graph.forward if backend is None else backend(graph, examples)
        variant = _Variant(traced, self._captures and obstacle is None)
        self._variants.append(variant)
        self._settings = self._settings or ExitStack()
        self._settings.enter_context(_torch_private.noticing_new_hooks())
        return partial(self._run, variant)

    def _run(self, variant: _Variant, *inputs: Tensor) -> Sequence[Tensor]:
        self._running = variant
        if variant.captures and not (variant.capture and variant.capture.fits(inputs)):
            self._capture(variant, inputs)
        if variant.capture is not None:
            return variant.capture.replay(inputs)
        variant.outputs = variant.traced(*inputs)
        return variant.outputs

    def _capture(self, variant: _Variant, inputs: Sequence[Tensor]) -> None:
        # Kernels are loaded and tuned in the first call, which a capture must not include.
        if variant.loss is None or self._results is None:
            return
        if self._capture_count == _CAPTURES_MAX:
            variant.captures = False
            variant.capture = None
            _warn(
                "the steps run without a CUDA graph, because the program keeps replacing a tensor "
                "that the model uses; change it in place, as with copy_()"
            )
            return
        self._capture_count += 1
        # The thread that pushes uses a stream of PyTorch's pool, which the capture may get too.
        self._model.step.finish_push()
        varying = set(map(id, self._results.tensors()))
        sibling = next((own.capture for own in self._variants if own.capture), None)
        variant.capture = Capture(
            variant.traced, inputs, variant.loss, varying, self._scaled, self._device, sibling
        )

    def _note_loss(self, loss: Tensor) -> None:
        if (variant := self._running) is not None:
            for index, output in enumerate(variant.outputs):
                if output is loss and loss.requires_grad:
                    variant.loss = index
            variant.outputs = ()


class _OwnHooks:
    """Takes Downpour's forward hooks out of the model during a `with` block.

    They use the job, so they cannot be traced. They run before and after the graph instead.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._before: dict[int, Callable[..., object]] = {}
        self._after: dict[int, Callable[..., object]] = {}
        #: The arguments with which the model has called each hook of `_after` in turn.
        self._calls: list[tuple[object, ...]] = []

    def run_before(self) -> None:
        self._before, self._after = map(_of_downpour, _torch_private.forward_hooks(self._module))
        for hook in self._before.values():
            hook(self._module, ())

    def __enter__(self) -> None:
        self._calls.clear()
        before, after = _torch_private.forward_hooks(self._module)
        before.update(dict.fromkeys(self._before, _do_nothing))
        after.update(dict.fromkeys(self._after, self._note_call))

    def _note_call(self, *arguments: object) -> None:
        self._calls.append(arguments)

    def __exit__(self, *_: object) -> None:
        before, after = _torch_private.forward_hooks(self._module)
        before.update(self._before)
        after.update(self._after)

    def run_after(self, original: Callable[[object], object]) -> None:
        for hook, arguments in zip(cycle(self._after.values()), self._calls):
            hook(*pytree.tree_map(original, arguments))
        self._calls.clear()


def _of_downpour(hooks: dict[int, Callable[..., object]]) -> dict[int, Callable[..., object]]:
    return {
        key: hook
        for key, hook in hooks.items()
        if str(getattr(hook, "__module__", None)).startswith("downpour._")
    }


def _do_nothing(*_: object) -> None:
    pass


def _warn(message: str) -> None:
    warn(f"compile: {message}")
