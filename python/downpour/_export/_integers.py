"""Avoids the operators that ONNX Runtime 1.23 gets wrong for integers beyond 32 bits.

In 1.23.2 on x86-64, Clip, Max, Min and Sign take 2**31 + 5 for a negative number, so a clamped ID
selects another row. That is the last release for Python 3.10, and an export may be served by
another release than the one that verified it.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onnxscript import ir


def replace_comparisons(graph: "ir.Graph") -> None:
    """Rewrites each `Clip`, `Max`, `Min` and `Sign` of int64 values in an `ir.Graph`."""
    from onnxscript import ir

    for node in list(graph.all_nodes()):
        is_affected = node.op_type in ("Clip", "Max", "Min", "Sign")
        if is_affected and node.outputs[0].dtype == ir.DataType.INT64:
            assert node.graph is not None
            nodes = _equivalent(node)
            ir.convenience.replace_nodes_and_values(
                node.graph, node, [node], nodes, node.outputs, nodes[-1].outputs
            )


def _equivalent(node: "ir.Node") -> "list[ir.Node]":
    from onnxscript import ir

    nodes: list[ir.Node] = []

    def add(operator: str, *inputs: ir.Value | None, **attributes: int) -> ir.Value:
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
