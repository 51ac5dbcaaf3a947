"""Replays the forward and the backward pass of a traced loss as one CUDA graph.

`torch.compile` checks before each call that the model's Python code would still build the same
graph, so a replay freezes nothing that the program can change. This module knows no job.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor
from torch.fx import GraphModule

from downpour._base import _torch_private
from downpour._base._torch_private import pytree
from downpour.errors import UsageError

#: A traced graph, or what a backend of `torch.compile` has made of it.
Traced = Callable[..., Sequence[Tensor]]


def obstacle(graph: GraphModule, device: torch.device) -> str | None:
    """Returns why a CUDA graph would not compute what `graph` does, if it would not."""
    parts = (part for part in graph.modules() if isinstance(part, GraphModule))
    for node in (node for part in parts for node in part.graph.nodes):
        for value in pytree.tree_leaves(node.meta.get("example_value")):
            sizes = value.shape if isinstance(value, Tensor) else [value]
            if any(
                isinstance(size, torch.SymInt | torch.SymFloat | torch.SymBool) for size in sizes
            ):
                return f"the host needs a value from the device for {node.name!r}"
            if isinstance(value, Tensor) and value.device != device:
                return f"the tensor {node.name!r} is on {value.device}, and not on {device}"
    return None


@contextmanager
def _capturing(
    graph: torch.cuda.CUDAGraph, sibling: torch.cuda.CUDAGraph | None, side: torch.cuda.Stream
) -> Iterator[None]:
    pool = None if sibling is None else sibling.pool()
    device = side.device
    current = torch.cuda.current_stream(device)
    # Other threads of the program may use the device meanwhile.
    capture = torch.cuda.graph(graph, pool, side, capture_error_mode="thread_local")
    try:
        # A capture that fails would leave its own stream as the current one.
        with torch.cuda.device(device), torch.cuda.stream(current), capture:
            yield
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        raise UsageError(
            "compile: the step cannot be a CUDA graph, which may neither wait for the device nor "
            "copy from the host, as a list of indices does; keep such values in buffers, or pass "
            'compile="inductor"'
        ) from error
    # The capture has set the state of the random generator on its own stream.
    current.wait_stream(side)


class Capture:
    """One CUDA graph, with the memory of its inputs, its outputs and its gradients.

    Args:
        loss: The index of the loss among the outputs of `traced`.
        varying: The `id` of each input that is another tensor in every step. A replay copies
            those, and reads all others from their addresses.
        scaled: Multiplies a loss by the loss scale, which it must read from a fixed address.
        sibling: A capture whose memory this one may share. Each replay then ends the use of the
            other's gradients.
    """

    def __init__(
        self,
        traced: Traced,
        inputs: Sequence[Tensor],
        loss: int,
        varying: Collection[int],
        scaled: Callable[[Tensor], Tensor],
        device: torch.device,
        sibling: "Capture | None",
    ) -> None:
        self.loss = loss
        self._copied = [index for index, own in enumerate(inputs) if id(own) in varying]
        self._resident = [index for index, own in enumerate(inputs) if id(own) not in varying]
        self._addresses = self._addresses_of(inputs)
        # New leaves keep the hooks and the gradients of the parameters out of the graph.
        leaves = [own.detach().clone() if id(own) in varying else own.detach() for own in inputs]
        self._copies = [leaves[index].detach() for index in self._copied]
        trained = [index for index, own in enumerate(inputs) if own.requires_grad]
        for index in trained:
            leaves[index].requires_grad_()
        versions = list(map(_torch_private.version, leaves))
        self.graph = torch.cuda.CUDAGraph()
        #: The allocator reuses the memory of a pool only on the stream that has freed it.
        self.stream: torch.cuda.Stream = sibling.stream if sibling else torch.cuda.Stream(device)
        with _capturing(self.graph, None if sibling is None else sibling.graph, self.stream):
            # The model may change the result of a lookup in place, but not a leaf.
            pairs = zip(leaves, inputs, strict=True)
            outputs = traced(*(leaf if own.is_leaf else leaf.clone() for leaf, own in pairs))
            with torch.autocast("cuda", enabled=False):
                one = torch.ones_like(outputs[loss])
                seed = scaled(one).to(one.dtype)
                wanted = [leaves[index] for index in trained]
                found = torch.autograd.grad(outputs[loss], wanted, seed, allow_unused=True)
        #: The loss scale that `gradients` already include.
        self.scale = None if seed is one else seed
        self.outputs = [output.detach() for output in outputs]
        self.requires_grad = [output.requires_grad for output in outputs]
        self.gradients = [gradient for gradient in found if gradient is not None]
        self._reached = [at for at, own in zip(trained, found, strict=True) if own is not None]
        self._written = [
            index
            for index in self._resident
            if _torch_private.version(leaves[index]) != versions[index]
        ]

    def _addresses_of(self, inputs: Sequence[Tensor]) -> list[int]:
        return [inputs[index].data_ptr() for index in self._resident]

    def fits(self, inputs: Sequence[Tensor]) -> bool:
        """Returns False if the program has replaced a tensor, such as a buffer."""
        return self._addresses_of(inputs) == self._addresses

    def replay(self, inputs: Sequence[Tensor]) -> Sequence[Tensor]:
        """Returns copies of the outputs. A backward pass from the loss delivers the gradients."""
        outputs: Sequence[Tensor]
        outputs = _Replayed.apply(self, inputs, *(inputs[index] for index in self._reached))
        return outputs

    def launch(self, inputs: Sequence[Tensor]) -> None:
        for target, index in zip(self._copies, self._copied, strict=True):
            target.copy_(inputs[index])
        self.graph.replay()
        if self._written:
            torch.autograd.graph.increment_version([inputs[index] for index in self._written])


class _Context(Protocol):
    capture: Capture

    def mark_non_differentiable(self, *outputs: Tensor) -> None: ...

    def set_materialize_grads(self, value: bool) -> None: ...


class _Replayed(torch.autograd.Function):
    """Connects a replay to autograd, which then runs the hooks of parameters and of lookups."""

    @staticmethod
    def forward(
        ctx: _Context, capture: Capture, inputs: Sequence[Tensor], *trained: Tensor
    ) -> tuple[Tensor, ...]:
        capture.launch(inputs)
        ctx.capture = capture
        ctx.set_materialize_grads(False)
        outputs = tuple(output.clone() for output in capture.outputs)
        pairs = zip(outputs, capture.requires_grad, strict=True)
        ctx.mark_non_differentiable(*(output for output, is_tracked in pairs if not is_tracked))
        return outputs

    @staticmethod
    def backward(ctx: _Context, *given: Tensor | None) -> tuple[Tensor | None, ...]:
        capture = ctx.capture
        of_loss = given[capture.loss]
        if of_loss is None or sum(gradient is not None for gradient in given) > 1:
            raise UsageError(
                "compile: a CUDA graph has only the gradients of the loss, but the program has "
                "called backward() for another result of the model; add that to the loss"
            )
        factor = of_loss if capture.scale is None else of_loss / capture.scale
        factor = factor.view(()) if factor.ndim else factor
        return None, None, *_torch_private.multiply_each(capture.gradients, factor)
