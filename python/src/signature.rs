//! A model's signature, which the package wraps in `downpour.Signature`.

use std::collections::BTreeMap;

use pyo3::prelude::*;

use crate::spec::variant_name;

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Signature(pub(crate) downpour_engine::Signature);

#[pymethods]
impl Signature {
    /// The kind and the label of each result, and whether they were inferred.
    #[getter]
    fn outputs(&self) -> BTreeMap<&str, (String, Option<&str>, bool)> {
        let outputs = self.0.outputs.iter().map(|(name, output)| {
            (name.as_str(), (variant_name(output.kind), output.label.as_deref(), output.inferred))
        });
        outputs.collect()
    }

    #[getter]
    fn objectives(&self) -> BTreeMap<&str, String> {
        let objectives = self.0.objectives.iter();
        objectives.map(|(label, objective)| (label.as_str(), variant_name(objective))).collect()
    }

    #[getter]
    fn sides(&self) -> BTreeMap<&str, String> {
        self.0.sides.iter().map(|(column, side)| (column.as_str(), variant_name(side))).collect()
    }

    #[getter]
    fn ids(&self) -> BTreeMap<String, &str> {
        self.0.ids.iter().map(|(side, column)| (variant_name(side), column.as_str())).collect()
    }
}
