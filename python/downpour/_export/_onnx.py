"""Converts the dense part of a model to an ONNX graph (docs/reference/export-format.md).

The model runs once on the example, to record what it reads and what its embedding modules return.
It is then traced with those tensors as the inputs of the graph, and inputs that the graph does not
use are removed. Every other part of the example is replaced by an object that raises an error when
the model reads it, so that no sample can become a constant of the graph.

The dense variables are inputs as well, so that those of any checkpoint can be filled in later.
IDs that the model computes are further outputs, which `extract` moves to graphs of their own.
"""

import importlib
import inspect
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import Tensor
from torch.fx.experimental.symbolic_shapes import statically_known_true
from torch.nn.attention import SDPBackend, sdpa_kernel

from downpour import _native, nn
from downpour._base import _torch_private
from downpour._base._torch_private import pytree
from downpour._evaluation._outputs import is_retrieval
from downpour._export._aliases import Aliases
from downpour._export._columns import Description, Ids, Input, Part
from downpour._export._diagnosis import Diagnosis, current_line
from downpour._export._integers import replace_comparisons
from downpour._export._lengths import Lengths
from downpour._export._lookups import Lookup, is_padding, result_of
from downpour._export._modes import Copies, Portable, as_exported, replacing
from downpour._training._model import AttachedModel
from downpour._training.dense import _exact
from downpour._training.dense._variables import ExactBuffer, Variable
from downpour._training.ranks import _wrappers
from downpour.data._batch import Bags, Batch, SparseFeatures
from downpour.data._schema import Schema
from downpour.errors import UsageError
from downpour.nn._interception import intercepting
from downpour.nn._jagged import Jagged, JaggedFeatures
from downpour.nn._rows import EmbeddingModule

if TYPE_CHECKING:
    from onnx import GraphProto, ModelProto
    from onnxruntime import InferenceSession
    from onnxscript import ir

#: Receives the name and the value of a part of the example, and returns what the model gets.
_Take = Callable[..., Any]
_Module = nn.Embedding | nn.EmbeddingBag | nn.EmbeddingBagCollection
_Forward = Callable[..., Tensor | nn.KeyedTensor]

#: An input without values, which tells the batch size to a graph that reads no other.
SAMPLES = "samples"


def require_packages() -> None:
    for name in ("onnx", "onnxruntime", "onnxscript"):
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise ImportError(
                f"an export of the network needs the onnx extra ({error}); run "
                "`pip install onnx onnxruntime onnxscript`"
            ) from error


class _IdsKnown(BaseException):
    """Ends a forward pass after its last computed lookup."""


class _Hidden:
    """Stands for IDs that cannot be an input. It can only be passed to an embedding module."""

    def __init__(self, name: str) -> None:
        self._name = name

    def to(self, *args: object, **kwargs: object) -> "_Hidden":
        return self

    long = contiguous = cpu = cuda = to

    def _refuse(self, *args: object) -> NoReturn:
        raise UsageError(
            f"model uses {self._name} outside of a downpour.nn module, which cannot be exported; "
            "pass what it needs as a tensor of its own, with the batch as its first dimension"
            + current_line()
        )

    __getattr__ = __getitem__ = __len__ = __eq__ = __ne__ = _refuse
    __add__ = __radd__ = __sub__ = __mul__ = __rmul__ = __mod__ = __lt__ = __gt__ = _refuse


class _Batch(Batch):
    """A `Batch` whose tensors pass through `take`."""

    def __init__(self, batch: Batch, prefix: str, take: _Take) -> None:
        self._batch = batch
        self._prefix = prefix
        self._take = take
        self.epoch = batch.epoch
        self.parallel = batch.parallel
        # A stream must not take an export's passes for those that train a batch.
        self.number = None
        self.sparse = take(prefix + "sparse", batch.sparse)
        self.numbers = take(prefix + "numbers", batch.numbers, "numbers")
        flags = batch.missing_numbers
        self.missing_numbers = take(prefix + "missing_numbers", flags, "missing_numbers")
        for name in ("labels", "weights", "users", "groups"):
            setattr(self, name, take(prefix + name, getattr(batch, name)))
        self.loss_weights = take(prefix + "loss_weights", batch.weights)

    def original(self) -> Batch:
        return self._batch

    def __getitem__(self, name: str) -> Tensor:
        kind = "keys"
        if name in self._batch.parallel:
            # A prediction has no labels.
            kind = "argument" if self._batch.parallel[name].kind == "label" else "parallel"
        prefix = self._prefix + ("labels" if kind == "argument" else kind)
        values: Tensor = self._take(f"{prefix}.{name}", self._batch[name], kind, [name])
        return values

    def ids(self, names: Sequence[str] | None = None) -> Tensor:
        names = list(names or self._batch.sparse.keys())
        name = f"{self._prefix}keys[{','.join(names)}]"
        keys: Tensor = self._take(name, self._batch.ids(names), "keys", names)
        return keys

    def lengths(self, name: str) -> Tensor:
        given = self._batch.lengths(name)
        lengths: Tensor = self._take(f"{self._prefix}lengths.{name}", given, "lengths", [name])
        return lengths

    def passthrough(self, name: str) -> NoReturn:
        raise UsageError(
            f"model cannot be exported, because it reads the passthrough column {name!r}, and an "
            "export cannot run the Python code that transforms it; store the result as a [[key]] "
            "or [[number]] column, or pass weights_only=True" + current_line()
        )

    def bags(self, name: str) -> Bags:
        bags = self._batch.bags(name)
        if not len(bags.input):
            # The feature may be a map or a vector, whose weights show only if it has entries.
            bags = bags._replace(per_sample_weights=bags.input.float())
        parts = zip(Bags._fields, bags, strict=True)
        prefix = f"{self._prefix}bags({name!r})"
        return Bags(
            *(self._take(f"{prefix}.{part}", tensor, "bags", [name]) for part, tensor in parts)
        )

    def map(self, change: Callable[[Tensor], Tensor]) -> Batch:
        return self


class Dense(torch.nn.Module):
    """The model as a function of the tensors in `inputs`.

    Args:
        has_own_schema: Whether to ignore the job's schema, which an earlier export did not know.

    Attributes:
        schema: The schema whose features the inputs name, if they name any.
        batch: The example's `Batch`, if it has exactly one.
        derives_schema: Whether the model's arguments are the raw columns.
        size: The number of samples in the example.
        computed: The lookups whose IDs the model computes, by the name of their input.
        padded: The arguments whose missing values reach those lookups as padding.
    """

    def __init__(
        self,
        attached: AttachedModel,
        copies: Copies,
        example: object,
        predict: Callable[..., object] | None,
        has_own_schema: bool = False,
    ) -> None:
        super().__init__()
        self.model = _wrappers.unwrapped(attached.module)
        self.training = False
        mirror = attached.stored_mirror
        exact = [buffer for buffer in mirror.exact_buffers if type(buffer) is ExactBuffer]
        variables = [*mirror.variables, *exact]
        self.variables = {variable.name: variable for variable in variables}
        # In a list, a module does not become a part of this one.
        self._predict = [self.model if predict is None else predict]
        function = getattr(self._predict[0], "forward", self._predict[0])
        arguments = example if type(example) is tuple else (example,)
        try:
            bound = inspect.signature(function).bind(*arguments)
        except TypeError as error:
            raise TypeError(f"example must be a tuple of the model's arguments: {error}") from None
        self._arguments: dict[str, object] = {}
        for name, value in bound.arguments.items():
            if bound.signature.parameters[name].kind == inspect.Parameter.VAR_POSITIONAL:
                self._arguments |= {f"{name}.{index}": item for index, item in enumerate(value)}
            else:
                self._arguments[name] = value
        leaves = pytree.tree_leaves(self._arguments, is_leaf=is_ids)
        batches = [leaf for leaf in leaves if isinstance(leaf, Batch)]
        self.batch = batch = batches[0] if len(batches) == 1 else None
        trained = None if has_own_schema else attached.session.schema
        self.schema = trained or (None if batch is None else Schema(batch.spec))
        self._has_schema = (
            batch is not None
            and self.schema is not None
            and batch.features == self.schema.features
            and tuple(batch.parallel.values()) == self.schema.parallel
            and batch.numbers.shape[1] == len(self.schema.numbers)
        )
        # Tensors that a schema has hashed or standardized are not raw columns.
        is_encoded = any(isinstance(leaf, Batch | SparseFeatures) for leaf in leaves)
        self.derives_schema = self.schema is None and not is_encoded
        self.inputs: dict[str, Input] = {}
        #: For integer inputs, the value that stands in for a missing one.
        self.fills: dict[str, int] = {}
        #: The inputs that the model takes with the shape `[batch * length, ...]`.
        self._flattened: set[str] = set()
        self.computed: dict[str, Lookup] = {}
        #: The computed lookups whose IDs are the same for all samples.
        self._shared: set[str] = set()
        self.padded: set[str] = set()
        self._is_fused = False
        self.lengths = Lengths()
        self.diagnosis = Diagnosis()
        self.portable = Portable(copies, self.diagnosis, self.lengths)
        self.size = 0

    @property
    def tolerance(self) -> float:
        """The relative difference that rounding may cause in a result. Call `record` first."""
        tensors = [source.value for source in self.inputs.values()] + list(self.parameters())
        return 1e-2 if any(tensor.dtype == torch.float16 for tensor in tensors) else 1e-3

    def _run(self, take: _Take, look_up: Callable[..., Tensor]) -> dict[str, Tensor]:
        """Calls the model. `take` supplies the parts of the example, and `look_up` the rows."""
        # The tracer wraps a module that has two names in a proxy, which shares its attributes.
        paths = {
            id(module.definitions): _torch_private.uncompiled_path(name)
            for name, module in reversed(list(self.model.named_modules()))
            if isinstance(module, EmbeddingModule)
        }
        calls: Counter[str] = Counter()

        def part(path: Sequence[object], value: object) -> object:
            if isinstance(value, Batch):
                prefix = "" if value is self.batch else _name("input", path) + "."
                return _Batch(value, prefix, take)
            return take(_name("input", path), value)

        def intercept(
            forward: _Forward, module: _Module, *args: object, **kwargs: object
        ) -> Tensor | nn.KeyedTensor:
            if (path := paths.get(id(module.definitions))) is None:
                return forward(module, *args, **kwargs)
            calls[path] += 1
            name = f"rows.{path}".rstrip(".") + (f"#{calls[path]}" if calls[path] > 1 else "")
            bound = inspect.signature(forward).bind(module, *args, **kwargs)
            bound.apply_defaults()
            rows = look_up(name, forward, *bound.args).clone()
            if isinstance(module, nn.EmbeddingBagCollection):
                return nn.KeyedTensor(module.output_names, module.output_dims, rows)
            return rows

        arguments = pytree.tree_map_with_path(part, self._arguments, is_leaf=is_ids)
        with intercepting(intercept), nullcontext() if self._is_fused else self.portable:
            result = self._predict[0](*arguments.values())
        if is_retrieval(result):
            score = (result["user"] * result["item"]).sum(1)
            result = {"score": score, **result}
        leaves = pytree.tree_flatten_with_path(result)[0]
        return {_name("output", path): leaf for path, leaf in leaves if leaf is not None}

    def record(self, calls: list[tuple[object, ...]] | None = None) -> dict[str, Tensor]:
        """Runs the real model on the example, fills `inputs`, and returns the model's outputs.

        Args:
            calls: Receives the arguments of each call of the model's own `forward`.
        """
        handed: list[tuple[str, object]] = []
        ragged: set[str | None] = set()
        lookups: dict[str, Lookup] = {}
        lines: dict[str, str] = {}
        has_columns = self.derives_schema or self._has_schema

        def take(
            name: str, value: object, kind: str = "argument", features: list[str] | None = None
        ) -> object:
            if isinstance(value, SETTING):
                return value
            description: Description = {"kind": kind if self._has_schema else "argument"}
            if features and self._has_schema:
                description["features"] = features
            if isinstance(value, Tensor):
                value = as_exported(value.detach()).clone(memory_format=torch.contiguous_format)
            self.inputs[name] = Input(value, description)
            handed.append((name, value))
            if kind == "bags":
                ragged.add(name)
            return value

        def origin(value: object) -> str | None:
            return next((name for name, given in handed if _is_same(given, value)), None)

        def look_up(name: str, forward: _Forward, module: _Module, *args: Any) -> Tensor:
            lines[name] = current_line()
            origins = [origin(arg) for arg in args if arg is not None]
            is_flat = len(args) == 3 and args[1] is not None
            is_computable = has_columns and isinstance(args[0], Tensor) and not is_flat
            is_learned = any(isinstance(arg, Tensor) and arg.requires_grad for arg in args)
            if not is_computable and (is_learned or (has_columns and not all(origins))):
                raise UsageError(
                    f"model cannot be exported, because it computes the arguments of {module}, "
                    "which works only for tensors without offsets; pass them unchanged, or pad "
                    f"the IDs and any per_sample_weights to [batch, length]{lines[name]}"
                )
            if len(args) == 3 and module.mode != "sum" and origins[-1] in ragged:
                # This bag takes no weights, so those of a feature without entries are not real.
                args = args if args[2] is None or args[2].numel() else (*args[:2], None)
            result = forward(module, *args)
            rows = result.values() if isinstance(result, nn.KeyedTensor) else result
            if isinstance(module, nn.EmbeddingBagCollection):
                found = self._collection_parts(module, args[0], origins[0])
            else:
                if is_computable:
                    # Other workers may change the rows, so the result must come from this reading.
                    lookups[name] = Lookup.record(module, args[0], lines[name])
                    rows = result_of(module, lookups[name].rows, *args)
                if is_flat:
                    ragged.update(origins)
                found = [self._part(module, args, origins, rows)]
            description = Description(kind="rows", parts=[part for part, _ in found])
            self.inputs[name] = Input(rows.detach(), description, [ids for _, ids in found])
            return rows

        def note_call(_: torch.nn.Module, args: tuple[object, ...]) -> None:
            if calls is not None:
                calls.append(pytree.tree_map_only(_Batch, _Batch.original, args))

        with self.model.register_forward_pre_hook(note_call, prepend=True):
            outputs = self._run(take, look_up)
        for name, given in handed:
            if isinstance(given, Tensor) and _torch_private.version(given):
                raise UsageError(f"model cannot be exported, because it changes {name} in place")
        if not outputs or not all(
            isinstance(output, Tensor) and output.ndim for output in outputs.values()
        ):
            raise UsageError(
                "model must return a tensor with the batch as its first dimension, or a tuple, "
                "list or dictionary of them, and example must have at least 2 samples"
            )
        self.size = len(next(iter(outputs.values())))
        if self.size < 2:
            raise UsageError(f"example must have at least 2 samples, got {self.size}")
        for name in (name for name, output in outputs.items() if len(output) != self.size):
            raise UsageError(f"model cannot be exported: {name} must have one row per sample")
        self._choose_inputs(lookups, lines, ragged)
        return {name: output.detach() for name, output in outputs.items()}

    def run_on_features(self, features: SparseFeatures) -> dict[str, Tensor] | None:
        """Runs the real model on other features. Returns `None` if the example has more inputs."""
        for leaf in pytree.tree_leaves(self._arguments, is_leaf=is_ids):
            is_replaceable = isinstance(leaf, SparseFeatures) and leaf.keys() == features.keys()
            if not is_replaceable and not isinstance(leaf, SETTING):
                return None

        def take(name: str, value: object) -> object:
            return features if isinstance(value, SparseFeatures) else value

        def look_up(name: str, forward: _Forward, *args: object) -> Tensor:
            rows = forward(*args)
            return rows.values() if isinstance(rows, nn.KeyedTensor) else rows

        return self._run(take, look_up)

    def _choose_inputs(
        self, lookups: dict[str, Lookup], lines: dict[str, str], ragged: set[str | None]
    ) -> None:
        """Keeps the inputs that can have the batch as their first dimension."""
        rows = {}
        others = {}
        for name, source in self.inputs.items():
            value = source.value
            count = len(value) if isinstance(value, Tensor) and value.ndim else 0
            if name in lookups and not (count == self.size and _is_column(source, lookups[name])):
                self.computed[name] = lookup = lookups[name]
                if not len(lookup.ids):
                    raise _not_batched(name, lines[name])
                source.description["parts"][0] |= {"pool": "none", "weighted": False}
                # `arrange_lookups` gives these rows their shape.
                rows[name] = Input(lookup.rows, source.description, [None])
            elif source.description["kind"] == "rows":
                if count != self.size or value.ndim < 2:
                    raise _not_batched(name, lines[name])
                rows[name] = source
            elif name in ragged:
                continue
            elif count == self.size:
                others[name] = source
            elif self.derives_schema and count and count % self.size == 0:
                self._flattened.add(name)
                others[name] = source._replace(value=value.unflatten(0, (self.size, -1)))
        # The graph reads the batch size from its first input, which should not be one of IDs.
        self.inputs = rows | others
        if self.computed:
            nothing = Description(kind="numbers", range=[0, 0])
            self.inputs[SAMPLES] = Input(torch.empty(self.size, 0), nothing)

    def arrange_lookups(self) -> None:
        """Finds the computed IDs that all samples share, such as positions, by doubling the batch.

        Each sample gets all rows of such a lookup, and an equal part of those of any other.
        """
        counts = {}

        def doubled(name: str) -> Tensor:
            return torch.cat([self.inputs[name].value] * 2)

        def look_up(
            name: str,
            _: _Forward,
            module: nn.Embedding | nn.EmbeddingBag,
            ids: Tensor,
            *args: Tensor | None,
        ) -> Tensor:
            if name not in self.computed:
                return doubled(name)
            counts[name] = ids.numel()
            return result_of(module, self.computed[name].rows[0].repeat(ids.numel()), ids, *args)

        given = {name: doubled(name) for name in self.inputs.keys() - self.computed.keys()}
        if self.computed:
            # The trace explains better why a model cannot take another batch size.
            with suppress(IndexError, RuntimeError, ValueError, AssertionError):
                self._run(partial(self._take, given), look_up)
        for name, lookup in self.computed.items():
            if counts.get(name) == len(lookup.ids):
                self._shared.add(name)
                ids = lookup.ids.repeat(self.size)
                lookup = lookup._replace(ids=ids, rows=lookup.rows.repeat(self.size, 1))
                self.computed[name] = lookup
            if len(lookup.ids) % self.size:
                raise _not_batched(name, lookup.line)
            rows = lookup.rows.unflatten(0, (self.size, -1))
            self.inputs[name] = self.inputs[name]._replace(value=rows)

    def _take(self, given: Mapping[str, Tensor], name: str, value: object, *_: object) -> object:
        if isinstance(value, SETTING):
            return value
        if name not in given:
            return _Hidden(name)
        return given[name].flatten(0, 1) if name in self._flattened else given[name]

    def choose_fills(self) -> None:
        """Decides what the model receives for the missing values of each integer argument."""
        example = self.example()
        paddings = sorted({lookup.padding for lookup in self.computed.values()}, reverse=True)
        for name, (value, _, _) in self.inputs.items():
            if not self.derives_schema or value.is_floating_point():
                continue
            default = self.fills.get(name, 0)
            candidates = [default] if name in self.fills else paddings
            missing = example | {name: torch.full_like(example[name], _native.PADDING)}
            for fill in candidates if self.computed and name not in self._flattened else ():
                self.fills[name] = fill
                if (ids := self.try_ids(missing)) and is_padding(fill, value, self.computed, ids):
                    self.padded.add(name)
                    break
            else:
                self.fills[name] = default

    def _part(
        self,
        module: nn.Embedding | nn.EmbeddingBag,
        args: Sequence[Any],
        origins: list[str | None],
        rows: Tensor,
    ) -> tuple[Part, Ids | None]:
        """Describes a lookup, and which arguments of the model it received unchanged, if any."""
        is_bag = isinstance(module, nn.EmbeddingBag)
        is_flat = is_bag and args[1] is not None
        is_weighted = is_bag and args[2] is not None
        first = origins[0] or ""
        source = self.inputs[first].description if first else {}
        if source.get("kind") == "bags":
            expected = [f"{first.rpartition('.')[0]}.{field}" for field in Bags._fields]
            is_known = is_flat and origins == expected[: len(origins)]
        else:
            is_known = source.get("kind") == "keys" and len(origins) == 1
        part: Part = {
            "table": module.name,
            "features": source["features"] if is_known else None,
            "pool": module.mode if isinstance(module, nn.EmbeddingBag) else "none",
            "weighted": is_weighted,
            "padding": None if module.padding_key is None else module.padding_key % 2**64,
        }
        if not (self.derives_schema and all(origins)):
            return part, None
        if module.padding_key is not None:
            self.fills[first] = module.padding_key
        elif isinstance(module.padding_idx, int):
            self.fills[first] = module.padding_idx
        elif getattr(args[0], "dtype", None) == torch.int64:
            self.fills.setdefault(first, _native.PADDING)
        return part, Ids(
            first,
            args[0],
            module.embedding_dim,
            offsets=origins[1] if is_flat else None,
            weights=origins[-1] if is_weighted else None,
            length=None if is_bag else math.prod(rows.shape[1:-1]),
        )

    def _collection_parts(
        self, module: nn.EmbeddingBagCollection, sparse: JaggedFeatures, origin: str | None
    ) -> list[tuple[Part, Ids | None]]:
        names = [feature.name for feature in self.schema.features] if self.schema else None
        is_known = origin and isinstance(sparse, SparseFeatures) and sparse.keys() == names
        is_known = is_known and (self._has_schema or self.batch is None)
        jagged = Jagged(sparse, None)
        found = []
        for config in module.embedding_bag_configs():
            for key in config.feature_names or [config.name]:
                part: Part = {
                    "table": config.name,
                    "features": [key] if is_known else None,
                    "key": key,
                    "pool": config.pooling,
                    # The example may have no entries of a map or vector, and then no weights.
                    "weighted": module.is_weighted() or module.follows_input,
                    "padding": None,
                }
                name = f"{origin}[{key}]"
                weights = None if jagged.weights is None else f"{origin}[{key}_weights]"
                ids = Ids(name, jagged.ids_of(key), config.embedding_dim, name, weights, None)
                found.append((part, ids if origin and self.derives_schema else None))
        return found

    def example(self) -> dict[str, Tensor]:
        """Returns the inputs and weights of the graph for the example, in the graph's types."""
        tensors = {name: source.value for name, source in self.inputs.items()}
        tensors |= {name: variable.encode() for name, variable in self.variables.items()}
        return {
            name: tensor.to(
                torch.float32 if tensor.is_floating_point() else torch.int64
            ).contiguous()
            for name, tensor in tensors.items()
        }

    def run(self, values: Mapping[str, Tensor]) -> list[Tensor]:
        """Runs the model in PyTorch, on values like those of `example`."""
        return self._call(values)[len(self.computed) :]

    def run_fused(self) -> list[Tensor]:
        """Runs the example as `Job.evaluate` would, where PyTorch may choose fused kernels."""
        self._is_fused = True
        try:
            with torch.no_grad():
                return self.run(self.example())
        finally:
            self._is_fused = False

    def try_ids(self, values: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
        """Returns the IDs of each computed lookup, or `None` if the model rejects `values`."""
        try:
            return self.ids(values)
        except (IndexError, RuntimeError, ValueError, AssertionError):
            return None

    def ids(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the IDs of each computed lookup, given the rows of the others in `values`."""
        results = self._call(values, only_ids=True)
        return dict(zip(self.computed, results, strict=True))

    def _call(self, values: Mapping[str, Tensor], only_ids: bool = False) -> list[Tensor]:
        weights = [
            (variable.tensor, variable.decode(values[name]).to(variable.tensor))
            for name, variable in self.variables.items()
        ]
        with replacing(weights):
            tensors = [values[name] for name in self.inputs]
            return [output.detach() for output in self(tensors, only_ids)]

    def forward(self, tensors: list[Tensor], only_ids: bool = False) -> tuple[Tensor, ...]:
        """Returns the IDs of the computed lookups, and then the model's outputs."""
        size = tensors[0].shape[0]
        for tensor in tensors:
            _torch_private.assume(tensor.shape[0] == size)
        self.lengths.begin_pass(size)
        computed = []
        given = {}
        for (name, source), tensor in zip(self.inputs.items(), tensors, strict=True):
            if name in self.fills:
                tensor = torch.where(tensor == _native.PADDING, self.fills[name], tensor)
            given[name] = tensor.to(source.value.dtype)

        def look_up(
            name: str,
            _: _Forward,
            module: nn.Embedding | nn.EmbeddingBag,
            ids: Tensor,
            *args: Tensor | None,
        ) -> Tensor:
            if name in self.computed:
                rows = given[name]
                length = rows.shape[1]
                flat = ids.long().clone(memory_format=torch.contiguous_format).flatten()
                if name in self._shared:
                    rows = rows[0]
                    flat = flat.repeat(size)
                if not statically_known_true(flat.numel() == size * length):
                    raise _not_batched(name, current_line())
                # The rows return to the shape of `ids`, so the IDs need not be ordered by sample.
                computed.append(flat.view(size, length))
                if only_ids and len(computed) == len(self.computed):
                    raise _IdsKnown
                return result_of(module, rows, ids, *args)
            # The length of other IDs may equal the example's size by chance.
            is_flat = bool(args) and args[0] is not None
            if isinstance(ids, Tensor) and not is_flat and ids.shape[0] != size:
                raise _not_batched(name, current_line())
            return given[name]

        outputs = {}
        with self.diagnosis.watching(size), suppress(_IdsKnown):
            outputs = self._run(partial(self._take, given), look_up)
        return (*computed, *(output.float() for output in outputs.values()))


#: Arguments that are the same for all samples, and become constants.
SETTING = (type(None), int, float, str)


def _not_batched(name: str, line: str) -> UsageError:
    return UsageError(
        f"model cannot be exported, because {name} does not have a fixed number of IDs per sample; "
        f"look up a tensor of shape [batch, ...], and mask the rows afterward{line}"
    )


def _is_column(source: Input, lookup: Lookup) -> bool:
    """Returns True if the predictor can take the IDs of a lookup straight from the data."""
    if source.description["parts"][0]["features"]:
        return True
    # The predictor pads with zeros, but a pretrained `padding_idx` may have another row.
    has_padding_row = lookup.module.padding_idx is not None and lookup.module.padding_key is None
    return source.ids[0] is not None and not has_padding_row


def ids_output(lookup: str) -> str:
    return "ids" + lookup.removeprefix("rows")


def _is_same(argument: object, value: object) -> bool:
    """Returns True if `value` is `argument`, or a view with the same elements for each sample."""
    if not (
        isinstance(value, Tensor)
        and isinstance(argument, Tensor)
        and _torch_private.is_view_of(value, argument)
    ):
        return value is argument
    is_whole = value.is_contiguous() and value.numel() == argument.numel()
    return bool(
        is_whole and value.shape[:1] == argument.shape[:1] and value.dtype == argument.dtype
    )


def is_ids(value: object) -> bool:
    """Returns True for lists of plain values and for objects that are like a KeyedJaggedTensor."""
    if isinstance(value, list | tuple):
        return not any(isinstance(leaf, Tensor | Batch) for leaf in pytree.tree_leaves(value))
    return not isinstance(value, dict)


def _name(prefix: str, path: Sequence[object]) -> str:
    return ".".join([prefix, *(str(entry).strip("[].'") for entry in path)])


def convert(dense: Dense, outputs: list[str], aliases: Aliases) -> "ModelProto":
    """Returns a `ModelProto` whose inputs are those of `dense`, then its variables."""
    example = dense.example()
    tensors = [example[name] for name in dense.inputs]
    shapes = ([{0: torch.export.Dim("batch")}] * len(tensors),)
    with sdpa_kernel(SDPBackend.MATH):
        # Given a module, torch.onnx.export would fix a batch size that cannot be dynamic.
        program = torch.export.export(dense, (tensors,), dynamic_shapes=shapes, strict=False)
        _torch_private.disable_autocast(program)
        # The attention of torch 2.11.0 with onnxscript 0.7.2 exports to NaN or the values' mean,
        # not to zeros, for a sample whose keys are all masked, such as an empty history.
        attention = torch.ops.aten.scaled_dot_product_attention.default
        if any(node.target == attention for node in program.graph.nodes):
            decomposed = torch.export.default_decompositions()[attention]
            program = program.run_decompositions({attention: decomposed})
    names = list(dense.inputs)
    outputs = [*map(ids_output, dense.computed), *outputs]
    converted = torch.onnx.export(
        program,
        (tensors,),
        input_names=names,
        output_names=outputs,
        dynamo=True,
        verbose=False,
        optimize=False,
    )
    assert converted is not None
    # The optimizer folds constants, so the variables must have become inputs before it runs.
    _replace_variables(dense, program, converted.model.graph, aliases)
    converted.optimize()
    replace_comparisons(converted.model.graph)
    for node in converted.model.graph.all_nodes():
        # These hold stack traces with the paths of this machine.
        node.metadata_props.clear()
    proto = converted.model_proto
    symbol = proto.graph.input[0].type.tensor_type.shape.dim[0].dim_param
    for value in [*proto.graph.input, *proto.graph.output, *proto.graph.value_info]:
        for dim in value.type.tensor_type.shape.dim:
            if dim.dim_param == symbol:
                dim.dim_param = "batch"
    return proto


def _keep_batched_shapes(graph: "GraphProto") -> None:
    """Keeps the shapes of the inner tensors at which the predictor can split the network."""
    for index, value in reversed(list(enumerate(graph.value_info))):
        del value.metadata_props[:]
        dims = value.type.tensor_type.shape.dim
        if not (dims and dims[0].dim_param == "batch" and all(dim.dim_value for dim in dims[1:])):
            del graph.value_info[index]


def extract(
    whole: "ModelProto", outputs: list[str], sized: Sequence[str]
) -> tuple["ModelProto", set[str]]:
    """Returns the part of a `ModelProto` that computes `outputs`, and the inputs that it reads.

    The part takes the batch size from one of `sized` that it reads anyway, or else the first.
    """
    onnxscript = importlib.import_module("onnxscript")
    model = onnxscript.ir.from_proto(whole)
    graph = model.graph
    for value in [value for value in graph.outputs if value.name not in outputs]:
        graph.outputs.remove(value)
    for node in reversed(graph):
        if not any(value.uses() or value.is_graph_output() for value in node.outputs):
            # The optimizer would keep the values that the body of an unused loop reads.
            for inner in onnxscript.ir.traversal.RecursiveGraphIterator([node]):
                for index in range(len(inner.inputs)):
                    inner.replace_input_with(index, None)
            graph.remove(node)
    onnxscript.optimizer.remove_unused_nodes(model)
    inputs = {value.name: value for value in graph.inputs}
    uses = [(name, node) for name, value in inputs.items() for node in value.consumers()]
    read = {name for name, node in uses if not _is_batch_size(node)}
    for name, node in uses:
        if name not in read:
            node.replace_input_with(0, inputs[max(sized, key=read.__contains__)])
    for value in inputs.values():
        if not value.uses() and not value.is_graph_output():
            graph.inputs.remove(value)
    part = onnxscript.ir.to_proto(model)
    _keep_batched_shapes(part.graph)
    return part, read


def _is_batch_size(node: "ir.Node") -> bool:
    bounds = {"start": 0} | {name: attribute.value for name, attribute in node.attributes.items()}
    is_first_size = node.op_type == "Shape" and bounds == {"start": 0, "end": 1}
    source = node.inputs[0] if is_first_size else None
    return source is not None and source.shape is not None and str(source.shape[0]) == "batch"


def start_session(proto: "ModelProto") -> "InferenceSession":
    runtime = importlib.import_module("onnxruntime")
    # The native module has turned telemetry off, unless the program imported ONNX Runtime first.
    runtime.disable_telemetry_events()
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 4
    return runtime.InferenceSession(
        proto.SerializeToString(), options, providers=["CPUExecutionProvider"]
    )


def _replace_variables(
    dense: Dense, program: torch.export.ExportedProgram, graph: "ir.Graph", aliases: Aliases
) -> None:
    """Replaces the initializers that hold dense variables by `float32` inputs of the graph."""
    from onnxscript import ir

    def place(tensor: Tensor) -> tuple[int, torch.Size, tuple[int, ...], torch.dtype]:
        return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype

    # Tied weights have several names, and only their memory shows that they are one variable.
    names = {place(variable.tensor): name for name, variable in dense.variables.items()}
    tensors = {**program.state_dict, **program.constants}
    inputs = {}
    for key, old in list(graph.initializers.items()):
        tensor = tensors.get(key)
        if not isinstance(tensor, Tensor) or tensor.layout != torch.strided:
            continue
        if (name := names.get(place(tensor))) is None:
            if old.uses():
                aliases.check(tensor)
            continue
        if name not in inputs:
            kind = ir.TensorType(ir.DataType.FLOAT)
            shape = ir.Shape(dense.variables[name].encode().shape)
            inputs[name] = ir.Value(name=name, type=kind, shape=shape)
            graph.inputs.append(inputs[name])
        assert old.dtype is not None
        nodes = _decoding_nodes(dense.variables[name], inputs[name], old.dtype)
        new = nodes[-1].outputs[0]
        new.type = old.type
        new.shape = old.shape
        graph.insert_before(graph[0], nodes)
        ir.convenience.replace_all_uses_with(old, new)
        del graph.initializers[key]


def _decoding_nodes(
    variable: Variable, stored: "ir.Value", dtype: "ir.DataType"
) -> "list[ir.Node]":
    """Returns the nodes that compute a tensor from its variable, as `Variable.decode` does."""
    from onnxscript import ir

    nodes = []

    def add(operator: str, *inputs: ir.Value, **attributes: int) -> ir.Value:
        nodes.append(ir.node(operator, inputs, attributes))
        return nodes[-1].outputs[0]

    def part(parts: ir.Value, index: int) -> ir.Value:
        return add("Gather", parts, add("Constant", value_int=index), axis=-1)

    if not variable.has_parts:
        # The workers raise a negative average to zero as well.
        value = add("Relu", stored) if variable.is_variance else stored
    elif variable.tensor.is_floating_point():
        value = add("Div", part(stored, 0), part(stored, 1))
    else:
        digits = add("Cast", stored, to=int(ir.DataType.INT64))
        value = part(digits, 0)
        for index in range(1, variable.encode().shape[-1]):
            factor = add("Constant", value_int=2 ** (_exact.DIGIT_BITS * index))
            value = add("Add", value, add("Mul", part(digits, index), factor))
    add("Cast", value, to=int(dtype))
    return nodes
