"""Avoids the operators that ONNX Runtime 1.23 gets wrong for integers beyond 32 bits.

That is the last release for Python 3.10, and an export may be served by another release than the
one that verified it (findings/onnxruntime-int64-clip.sh).
"""

import importlib
from typing import Any


def replace_comparisons(graph: Any) -> None:
    """Rewrites each `Clip`, `Max`, `Min` and `Sign` of int64 values in an `ir.Graph`."""
    ir = importlib.import_module("onnxscript").ir
    for node in list(graph.all_nodes()):
        is_affected = node.op_type in ("Clip", "Max", "Min", "Sign")
        if is_affected and node.outputs[0].dtype == ir.DataType.INT64:
            nodes = _equivalent(ir, node)
            ir.convenience.replace_nodes_and_values(
                node.graph, node, [node], nodes, node.outputs, nodes[-1].outputs
            )


def _equivalent(ir: Any, node: Any) -> list[Any]:
    nodes: list[Any] = []

    def add(operator: str, *inputs: Any, **attributes: Any) -> Any:
        nodes.append(ir.node(operator, inputs, attributes))
        [output] = nodes[-1].outputs
        output.name = nodes[-1].name = f"{node.outputs[0].name}/{len(nodes)}"
        return output

    value, *bounds = node.inputs
    if node.op_type == "Sign":
        bounds = [add("Constant", value_int=-1), add("Constant", value_int=1)]
    for index, bound in enumerate(bounds):
        is_lower = node.op_type == "Max" or (node.op_type != "Min" and index == 0)
        if bound is not None:
            value = add("Where", add("Less" if is_lower else "Greater", value, bound), bound, value)
    if not nodes:
        add("Identity", value)
    return nodes
