"""The result of `Model.explain`, as a dictionary and a table."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from downpour._base import _display
from downpour._base._display import Block, Grid, number, one_line

if TYPE_CHECKING:
    import pandas

_PRINTED_CHARACTERS_MAX = 40


class Explanation(dict[str, Any]):
    """The result of `Model.explain`: a dictionary that prints as a table, also in a notebook.

    It has the `output`, its `score`, and the `inputs`, of which the one with the largest `change`
    comes first (docs/reference/evaluation.md#explanations).

    Examples:
        >>> job = cluster.job("odd")
        >>> history = job.fit(Net(), "clicks.csv", schema)
        >>> summary = job.export("odd")
        >>> explanation = downpour.load("odd").explain({"user": "eve", "item": "pen"})
        >>> sorted((one["name"], one["value"], one["found"]) for one in explanation["inputs"])
        [('item', 'pen', 1), ('user', 'eve', 0)]
    """

    def __init__(self, fields: Mapping[str, object], in_training: Sequence[str]) -> None:
        super().__init__(fields)
        self._in_training = in_training

    def to_pandas(self) -> "pandas.DataFrame":
        """Returns the `inputs` as a DataFrame, with one row for each."""
        _display.require("pandas", "to_pandas")
        import pandas

        return pandas.DataFrame(self["inputs"])

    def __repr__(self) -> str:
        return _display.as_text(self._printed())

    def _repr_html_(self) -> str:
        return _display.as_html(self._printed())

    def _printed(self) -> list[Block]:
        name = self["output"] + ("" if self["class"] is None else f" = {self['class']}")
        rows = [
            [
                one["name"],
                one["kind"],
                one_line(one["value"], _PRINTED_CHARACTERS_MAX),
                in_training,
                number(one["change"]),
            ]
            for one, in_training in zip(self["inputs"], self._in_training, strict=True)
        ]
        return [
            f"{name}: {number(self['score'])}, model {self['version']}",
            Grid(["input", "kind", "value", "in training", "change if missing"], rows, names=4),
        ]
