"""Makes the graphs of an export compute the same bits in the layers that they have in common.

A stage selects IDs, and a later graph repeats that selection to use the rows. ONNX Runtime fuses
operators only if nothing else reads the values between them, and fused operators round differently.
Among nearly equal scores, the two graphs could therefore select different IDs. No fusion removes an
output, so a value whose readers differ between graphs becomes an output of all that compute it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onnx import GraphProto, ModelProto, NodeProto


def expose(whole: "ModelProto", parts: Sequence["ModelProto"], inputs: Collection[str]) -> None:
    """Adds outputs to the `parts` of `whole`. `inputs` are its inputs other than weights."""
    from onnx import TensorProto, ValueInfoProto

    floats = (TensorProto.FLOAT, TensorProto.FLOAT16, TensorProto.DOUBLE)
    described = {value.name: value for value in (*whole.graph.value_info, *whole.graph.output)}
    readers = [_readers(part.graph, inputs) for part in parts]
    for part, own in zip(parts, readers, strict=True):
        outputs = {value.name for value in part.graph.output}
        for name, nodes in own.items():
            if name in outputs or all(other.get(name, nodes) == nodes for other in readers):
                continue
            value = described.get(name, ValueInfoProto(name=name))
            if not value.HasField("type") or value.type.tensor_type.elem_type in floats:
                output = part.graph.output.add(name=name, type=value.type)
                for dim in output.type.tensor_type.shape.dim:
                    dim.Clear()


def _readers(graph: "GraphProto", inputs: Collection[str]) -> dict[str, set[str | None]]:
    """Returns the nodes that read each value that is computed from `inputs`.

    A node has the name of its first result, and `None` stands for the graph's caller.
    """
    readers: dict[str, set[str | None]] = defaultdict(set)
    computed: list[str] = []
    varying = set(inputs)
    for node in graph.node:
        if read := varying.intersection(sources(node)):
            results = [name for name in node.output if name]
            computed += results
            varying.update(results)
            for source in read:
                readers[source].add(results[0])
    for value in graph.output:
        readers[value.name].add(None)
    return {name: readers[name] for name in computed}


def sources(node: "NodeProto") -> Iterator[str]:
    """Yields the values that a node reads, also in the body of a loop or a branch."""
    yield from node.input
    for attribute in node.attribute:
        for inner in attribute.g.node:
            yield from sources(inner)
