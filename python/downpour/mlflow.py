"""The MLflow `pyfunc` flavor of the models that `psctl export --register` creates.

`mlflow.pyfunc.load_model` and `mlflow.pyfunc.spark_udf` import this module themselves. It needs
neither PyTorch nor a cluster (docs/guides/mlflow.md).
"""

from typing import TYPE_CHECKING

import downpour

if TYPE_CHECKING:
    import pandas

_ROUNDING_ADVICE = (
    "pandas turns an integer column that has a null into floats, which rounds large IDs. Pass the "
    "IDs as strings or with the dtype Int64, or in Spark set "
    "spark.sql.execution.pythonUDF.pandas.preferIntExtensionDtype to true"
)


class _PyfuncModel:
    def __init__(self, path: str) -> None:
        self._model = downpour.load(path)

    def get_raw_model(self) -> downpour.Model:
        """Returns the result of `downpour.load`, which also takes Polars and Arrow data."""
        return self._model

    def predict(self, data: "pandas.DataFrame") -> "pandas.DataFrame":
        """Scores a pandas DataFrame, and returns one with a column for each output."""
        try:
            scores = self._model.predict(data)
        except downpour.DataError as error:
            if (data.select_dtypes("floating").abs() >= 2**53).any(axis=None):
                raise downpour.DataError(f"{error}. {_ROUNDING_ADVICE}") from None
            raise
        # The signature declares doubles.
        return scores.astype(dict.fromkeys(scores.select_dtypes("floating"), "float64"))


def _load_pyfunc(path: str) -> _PyfuncModel:
    return _PyfuncModel(path)
