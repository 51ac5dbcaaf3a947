"""Exports the dense part of a model as one ONNX file (docs/reference/export-format.md).

The model runs once on the example, to record what it reads and what its embedding modules return.
It is then traced with those tensors as the inputs of the graph, and inputs that the graph does not
use are removed. Every other part of the example is replaced by an object that raises an error when
the model reads it, so that no sample can become a constant of the graph.
"""

import importlib
import inspect
import json
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils import _pytree as pytree

from downpour import nn
from downpour._batch import Bags, Batch, SparseFeatures
from downpour._jagged import Jagged
from downpour._model import AttachedModel
from downpour.errors import DownpourError, UsageError

Json = dict[str, Any]

# Tracing replaces methods of classes, in PyTorch as well as here.
_tracing = threading.Lock()


def require_packages() -> None:
    for name in ("onnx", "onnxruntime", "onnxscript"):
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise ImportError(
                f"an export with `example` needs the onnx extra ({error}); run "
                "`pip install onnx onnxruntime onnxscript`"
            ) from error


def export(model: AttachedModel, example: Any, path: str) -> Json:
    """Writes the file into an export, and returns its description for `features.json`."""
    weights = Path(path).with_name("dense.safetensors")
    with _tracing, torch.inference_mode(False), _evaluating(model, _read_weights(weights)):
        dense = _Dense(model, example)
        outputs = dense.record()
        try:
            proto = _convert(dense, list(outputs))
            content = proto.SerializeToString()
            _verify(dense, content, outputs)
        except DownpourError:
            raise
        except Exception as error:
            cause = str(error).strip().partition("\n")[0]
            raise UsageError(
                f"model cannot be exported to ONNX ({type(error).__name__}: {cause}); its forward "
                "method must use only PyTorch operations, and must not branch on the values of "
                "tensors or on the batch size"
            ) from error
    Path(path).write_bytes(content)
    inputs = [{"name": it.name, **dense.inputs[it.name].description} for it in proto.graph.input]
    return {"file": Path(path).name, "inputs": inputs, "outputs": list(outputs)}


def _read_weights(path: Path) -> dict[str, Tensor]:
    content = bytearray(path.read_bytes())
    start = 8 + int.from_bytes(content[:8], "little")
    data = memoryview(content)[start:]
    return {
        name: torch.from_numpy(np.frombuffer(data[slice(*entry["data_offsets"])], "<f4"))
        for name, entry in json.loads(content[8:start]).items()
        if name != "__metadata__"
    }


@contextmanager
def _evaluating(model: AttachedModel, weights: dict[str, Tensor]) -> Iterator[None]:
    """Gives the model the checkpoint's weights, because other workers may still be training."""
    with ExitStack() as undo:
        for module in model.module.modules():
            undo.callback(setattr, module, "training", module.training)
        model.module.eval()
        values = [(buffer, buffer.clone()) for buffer in model.module.buffers()]
        for variable in model.variables:
            saved = weights[variable.name].view(variable.tensor.shape).to(variable.tensor)
            saved = saved.clamp(min=0) if variable.attribute == "running_var" else saved
            values.append((variable.tensor, saved))
        for tensor, value in values:
            undo.callback(setattr, tensor, "data", tensor.data)
            tensor.data = value
        undo.enter_context(torch.random.fork_rng(devices=[]))
        undo.enter_context(torch.compiler.set_stance("force_eager"))
        undo.enter_context(torch.enable_grad())
        yield


class _Input(NamedTuple):
    """A part of the example, or the result of a lookup."""

    value: Any
    description: Json


class _Hidden:
    """Stands for IDs that cannot be an input. It can only be passed to an embedding module."""

    def __init__(self, name: str) -> None:
        self._name = name

    def to(self, *args: Any, **kwargs: Any) -> "_Hidden":
        return self

    def _refuse(self, *args: Any) -> NoReturn:
        raise UsageError(
            f"model uses {self._name} outside of a downpour.nn module, which cannot be exported; "
            "pass what it needs as a tensor of its own, with the batch as its first dimension"
        )

    __getattr__ = __getitem__ = __len__ = __eq__ = __ne__ = _refuse


class _Batch(Batch):
    """A `Batch` whose tensors pass through `take`."""

    def __init__(self, batch: Batch, prefix: str, take: Callable[..., Any]) -> None:
        self._batch, self._prefix, self._take, self.epoch = batch, prefix, take, batch.epoch
        self.sparse = take(prefix + "sparse", batch.sparse)
        self.numbers = take(prefix + "numbers", batch.numbers, "numbers")
        for name in ("labels", "weights", "users"):
            setattr(self, name, take(prefix + name, getattr(batch, name)))

    def __getitem__(self, name: str) -> Any:
        return self._take(f"{self._prefix}keys.{name}", self._batch[name], "keys", [name])

    def ids(self, names: Any = None) -> Any:
        names = list(names or self._batch.sparse.keys())
        name = f"{self._prefix}keys[{','.join(names)}]"
        return self._take(name, self._batch.ids(names), "keys", names)

    def bags(self, name: str) -> Bags:
        parts = zip(Bags._fields, self._batch.bags(name), strict=True)
        prefix = f"{self._prefix}bags({name!r})"
        return Bags(*(self._take(f"{prefix}.{part}", it, "bags", [name]) for part, it in parts))

    def _map(self, change: Callable[[Tensor], Tensor]) -> Batch:
        return self


class _Dense(torch.nn.Module):
    """The model as a function of the tensors in `inputs`."""

    def __init__(self, attached: AttachedModel, example: Any) -> None:
        super().__init__()
        model = getattr(attached.module, "_orig_mod", attached.module)
        self.model = model.module if isinstance(model, _DDP) else model
        self.training = False
        arguments = example if type(example) is tuple else (example,)
        try:
            bound = inspect.signature(self.model.forward).bind(*arguments)
        except TypeError as error:
            raise TypeError(f"example must be a tuple of the model's arguments: {error}") from None
        self._arguments: Json = {}
        for name, value in bound.arguments.items():
            if bound.signature.parameters[name].kind == inspect.Parameter.VAR_POSITIONAL:
                self._arguments |= {f"{name}.{index}": it for index, it in enumerate(value)}
            else:
                self._arguments[name] = value
        self._schema = attached.job.schema
        self._is_batch = len(arguments) == 1 and isinstance(arguments[0], Batch)
        self._has_schema = (
            self._is_batch
            and self._schema is not None
            and arguments[0]._features == self._schema.features
            and arguments[0].numbers.shape[1] == len(self._schema.numbers)
        )
        self.inputs: dict[str, _Input] = {}
        self.size = 0

    def _run(self, take: Callable[..., Any], look_up: Callable[..., Any]) -> dict[str, Tensor]:
        """Calls the model. `take` supplies the parts of the example, and `look_up` the rows."""
        paths = {id(it): name.replace("_orig_mod.", "") for name, it in self.model.named_modules()}
        calls: Counter[int] = Counter()

        def part(path: Any, value: Any) -> Any:
            if isinstance(value, Batch):
                return _Batch(value, "" if self._is_batch else _name("input", path) + ".", take)
            return take(_name("input", path), value)

        def intercept(original: Callable[..., Any]) -> Callable[..., Any]:
            def forward(module: Any, *args: Any, **kwargs: Any) -> Any:
                if id(module) not in paths:
                    return original(module, *args, **kwargs)
                calls[id(module)] += 1
                name = f"rows.{paths[id(module)]}".rstrip(".")
                name += f"#{calls[id(module)]}" if calls[id(module)] > 1 else ""
                bound = inspect.signature(original).bind(module, *args, **kwargs)
                bound.apply_defaults()
                rows = look_up(name, original, *bound.args).clone()
                if isinstance(module, nn.EmbeddingBagCollection):
                    return nn.KeyedTensor(module._names, module._dims, rows)
                return rows

            return forward

        arguments = pytree.tree_map_with_path(part, self._arguments, is_leaf=_is_ids)
        with ExitStack() as undo:
            for kind in (nn.Embedding, nn.EmbeddingBag, nn.EmbeddingBagCollection):
                undo.callback(setattr, kind, "forward", kind.forward)
                kind.forward = intercept(kind.forward)  # type: ignore[method-assign]
            # The built-in len() returns a plain integer, which would fix the batch size.
            for module in self.model.modules():
                scope = getattr(inspect.unwrap(module.forward), "__globals__", {})
                package = scope.get("__name__", "").partition(".")[0]
                if "len" not in scope and package not in ("torch", "downpour"):
                    scope["len"] = _len
                    undo.callback(scope.pop, "len")
            result = self.model(*arguments.values())
        leaves = pytree.tree_flatten_with_path(result)[0]
        return {_name("output", path): it for path, it in leaves if it is not None}

    def record(self) -> dict[str, Tensor]:
        """Runs the real model on the example, fills `inputs`, and returns the model's outputs."""
        handed: list[tuple[str, Any]] = []
        ragged: set[str | None] = set()

        def take(name: str, value: Any, kind: str = "argument", features: Any = None) -> Any:
            if isinstance(value, _SETTING):
                return value
            description: Json = {"kind": kind if self._has_schema else "argument"}
            description |= {"features": features} if features and self._has_schema else {}
            value = value.detach().clone() if isinstance(value, Tensor) else value
            self.inputs[name] = _Input(value, description)
            handed.append((name, value))
            if kind == "bags":
                ragged.add(name)
            return value

        def origin(value: Any) -> str | None:
            return next((name for name, it in handed if it is value), None)

        def look_up(name: str, forward: Callable[..., Any], module: Any, *args: Any) -> Any:
            if any(isinstance(it, Tensor) and it.requires_grad for it in args):
                raise UsageError(
                    f"model computes the per_sample_weights of {module} from its parameters, which "
                    "cannot be exported; look up the rows with Embedding and pool them yourself"
                )
            rows = forward(module, *args)
            origins = [origin(it) for it in args if it is not None]
            if isinstance(module, nn.EmbeddingBagCollection):
                rows, parts = rows.values(), self._collection_parts(module, args[0], origins[0])
            else:
                if isinstance(module, nn.EmbeddingBag) and args[1] is not None:
                    ragged.update(origins)
                parts = [self._part(module, args, origins)]
            self.inputs[name] = _Input(rows.detach(), {"kind": "rows", "parts": parts})
            return rows

        outputs = self._run(take, look_up)
        for name in (name for name, it in handed if isinstance(it, Tensor) and it._version):
            raise UsageError(f"model cannot be exported, because it changes {name} in place")
        if not outputs or not all(isinstance(it, Tensor) and it.ndim for it in outputs.values()):
            raise UsageError(
                "model must return a tensor with the batch as its first dimension, or a tuple, "
                "list or dictionary of them, and example must have at least 2 samples"
            )
        self.size = len(next(iter(outputs.values())))
        if self.size < 2:
            raise UsageError(f"example must have at least 2 samples, got {self.size}")
        rows, others = {}, {}
        for name, (value, description) in self.inputs.items():
            is_batched = isinstance(value, Tensor) and value.shape[:1] == (self.size,)
            if description["kind"] == "rows":
                if not is_batched or value.ndim < 2:
                    raise _not_batched(name)
                rows[name] = self.inputs[name]
            elif is_batched and name not in ragged:
                others[name] = self.inputs[name]
        # The graph reads the batch size from its first input, which should not be one of IDs.
        self.inputs = rows | others
        return outputs

    def _part(self, module: Any, args: Any, origins: list[str | None]) -> Json:
        sources = [self.inputs[it].description if it else {} for it in origins]
        kind, features = sources[0].get("kind"), sources[0].get("features")
        if kind == "bags":
            expected = [f"bags({features[0]!r}).{it}" for it in Bags._fields]  # type: ignore[index]
            is_known = len(origins) > 1 and origins == expected[: len(origins)]
        else:
            is_known = kind == "keys" and len(origins) == 1
        return {
            "table": module.name,
            "features": features if is_known else None,
            "pool": module.mode if isinstance(module, nn.EmbeddingBag) else "none",
            "weighted": len(args) == 3 and args[2] is not None,
            "padding": None if module._padding is None else module._padding % 2**64,
        }

    def _collection_parts(self, module: Any, sparse: Any, origin: str | None) -> list[Json]:
        names = [feature.name for feature in self._schema.features] if self._schema else None
        is_known = origin and isinstance(sparse, SparseFeatures) and sparse.keys() == names
        is_known = is_known and (self._has_schema or not self._is_batch)
        has_weights = Jagged(sparse, None)._weights is not None
        return [
            {
                "table": config.name,
                "features": [key] if is_known else None,
                "key": key,
                "pool": config.pooling,
                "weighted": module.is_weighted() or has_weights,
                "padding": None,
            }
            for config in module.embedding_bag_configs()
            for key in config.feature_names or [config.name]
        ]

    def forward(self, tensors: list[Tensor]) -> tuple[Tensor, ...]:
        given = dict(zip(self.inputs, tensors, strict=True))

        def take(name: str, value: Any, *_: Any) -> Any:
            if isinstance(value, _SETTING):
                return value
            return given[name] if name in given else _Hidden(name)

        def look_up(name: str, _: Any, module: Any, ids: Any, *args: Any) -> Tensor:
            # The length of other IDs, such as positions, may equal the example's size by chance.
            is_flat = bool(args) and args[0] is not None
            if isinstance(ids, Tensor) and not is_flat and ids.shape[0] != given[name].shape[0]:
                raise _not_batched(name)
            return given[name]

        return tuple(self._run(take, look_up).values())


_DDP = torch.nn.parallel.DistributedDataParallel
#: Arguments that are the same for all samples, and become constants.
_SETTING = (type(None), int, float, str)


def _not_batched(name: str) -> UsageError:
    return UsageError(
        f"model cannot be exported, because the first dimension of {name} is not the batch; look "
        "up IDs of shape [batch, ...], and use torch.nn.Embedding for those that samples share"
    )


def _is_ids(value: Any) -> bool:
    """Returns True for lists of plain values and for objects that are like a KeyedJaggedTensor."""
    if isinstance(value, list | tuple):
        return not any(isinstance(it, Tensor | Batch) for it in pytree.tree_leaves(value))
    return not isinstance(value, dict)


def _name(prefix: str, path: Any) -> str:
    return ".".join([prefix, *(str(entry).strip("[].'") for entry in path)])


def _len(value: Any) -> Any:
    value = value.numbers if isinstance(value, _Batch) else value
    return value.shape[0] if isinstance(value, Tensor) and value.ndim else len(value)


def _convert(dense: _Dense, outputs: list[str]) -> Any:
    tensors = [it.value.contiguous() for it in dense.inputs.values()]
    shapes = ([{0: torch.export.Dim("batch")}] * len(tensors),)
    with sdpa_kernel(SDPBackend.MATH):
        # Given a module, torch.onnx.export would fix a batch size that cannot be dynamic.
        program = torch.export.export(dense, (tensors,), dynamic_shapes=shapes, strict=False)
        # The exporter's own attention is wrong for a sample whose keys are all masked, such as an
        # empty history (findings/onnx-masked-attention.sh).
        attention = torch.ops.aten.scaled_dot_product_attention.default
        if any(node.target == attention for node in program.graph.nodes):
            decomposed = torch.export.default_decompositions()[attention]
            program = program.run_decompositions({attention: decomposed})
    names = list(dense.inputs)
    converted: Any = torch.onnx.export(
        program, (tensors,), input_names=names, output_names=outputs, verbose=False
    )
    graph = converted.model.graph
    for value in [it for it in graph.inputs if not it.uses() and not it.is_graph_output()]:
        graph.inputs.remove(value)
    for node in graph.all_nodes():
        # These hold stack traces with the paths of this machine.
        node.metadata_props.clear()
    proto = converted.model_proto
    del proto.graph.value_info[:]
    symbol = proto.graph.input[0].type.tensor_type.shape.dim[0].dim_param
    for value in [*proto.graph.input, *proto.graph.output]:
        for dim in value.type.tensor_type.shape.dim:
            if dim.dim_param == symbol:
                dim.dim_param = "batch"
    return proto


def _verify(dense: _Dense, content: bytes, outputs: dict[str, Tensor]) -> None:
    """Compares the file with the real model on the example, and with PyTorch at other sizes."""
    session = importlib.import_module("onnxruntime").InferenceSession(
        content, providers=["CPUExecutionProvider"]
    )
    for size in (dense.size, dense.size + 1, 1):
        samples = torch.arange(size) % dense.size
        given = {name: it.value[samples] for name, it in dense.inputs.items()}
        expected = outputs.values() if size == dense.size else dense(list(given.values()))
        feed = {it.name: given[it.name].cpu().numpy() for it in session.get_inputs()}
        for name, actual, tensor in zip(outputs, session.run(None, feed), expected, strict=True):
            actual, wanted = actual.ravel(), tensor.detach().cpu().numpy().ravel()
            scale = np.abs(wanted[np.isfinite(wanted)].astype(float)).max(initial=1e-2)
            if len(actual) != len(wanted) or not np.allclose(actual, wanted, 0, 1e-3 * scale, True):
                raise UsageError(
                    f"model cannot be exported, because ONNX Runtime and PyTorch disagree on "
                    f"{name} for a batch of {size}; in evaluation mode, the model must not draw "
                    "random numbers or keep state between calls"
                )
