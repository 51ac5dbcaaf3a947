//! Options, tables and optimizers, from the dictionaries that the package builds.

use std::collections::HashMap;

use downpour_core::model::item_set;
use downpour_core::model::optimizer::OptimizerOptions;
use downpour_core::model::spec::InvalidSpec;
use downpour_core::protocol::consistency::Consistency;
use downpour_engine::{
    Adagrad, Adam, AdamW, Average, Ftrl, Init, Length, Merge, MergeRule, Momentum, OptimizerSpec,
    Projection, Result, RmsProp, RowwiseAdagrad, Sgd, SparseAdam, Storage, Table,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{raise, usage};

/// An option struct of the engine, which the package passes as a dictionary of plain values.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: DeserializeOwned> FromPyObject<'_, '_> for Json<T> {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let text: String =
            object.py().import("json")?.call_method1("dumps", (object,))?.extract()?;
        // The errors of a value have no line and column, which would mean nothing to the caller.
        let parsed = serde_json::from_str(&text).and_then(serde_json::from_value);
        parsed.map(Self).map_err(|error| PyValueError::new_err(error.to_string()))
    }
}

/// Returns the name that a variant without fields has in schemas and signatures.
pub(crate) fn variant_name(variant: impl Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}

/// Returns the engine's options and their defaults, as JSON.
#[pyfunction]
pub(crate) fn option_defaults() -> String {
    downpour_engine::options::defaults().to_string()
}

/// The name of a class in `downpour.optim`, its numeric options, and those of its schedule.
#[derive(FromPyObject)]
pub(crate) struct Optimizer(String, HashMap<String, f64>, Json<OptimizerOptions>);

/// A table's name, dimension, initializer with its two parameters, and storage settings.
#[derive(FromPyObject)]
pub(crate) struct TableDefinition(
    pub(crate) String,
    u32,
    (String, f32, f32),
    Option<Vec<(String, String)>>,
);

impl Optimizer {
    pub(crate) fn spec(&self) -> Result<OptimizerSpec> {
        let double = |name: &str| self.1.get(name).copied().unwrap_or(0.0);
        let get = |name: &str| double(name) as f32;
        let lr = get("lr");
        let eps = get("eps");
        let decay = get("weight_decay");
        let beta1 = double("beta1");
        let beta2 = double("beta2");
        let momentum = get("momentum");
        let initial = get("initial_accumulator_value");
        let parts = double("parts") as u32;
        let is_integer = double("is_integer") != 0.0;
        let mut spec: OptimizerSpec = match self.0.as_str() {
            "SGD" if momentum == 0.0 => Sgd::lr(lr).decay(decay).into(),
            "SGD" => {
                let nesterov = get("nesterov") != 0.0;
                Momentum::lr(lr).momentum(momentum).nesterov(nesterov).decay(decay).into()
            }
            "Adagrad" => {
                Adagrad::lr(lr).epsilon(eps).initial_accumulator(initial).decay(decay).into()
            }
            "RowwiseAdagrad" => {
                RowwiseAdagrad::lr(lr).epsilon(eps).initial_accumulator(initial).decay(decay).into()
            }
            "RMSprop" => {
                let rule = RmsProp::lr(lr).alpha(double("alpha")).epsilon(eps);
                rule.momentum(momentum).decay(decay).into()
            }
            "Adam" => Adam::lr(lr).betas(beta1, beta2).epsilon(eps).decay(decay).into(),
            "AdamW" => AdamW::lr(lr).betas(beta1, beta2).epsilon(eps).decay(decay).into(),
            "SparseAdam" => SparseAdam::lr(lr).betas(beta1, beta2).epsilon(eps).into(),
            "Ftrl" => Ftrl::lr(lr).beta(get("beta")).l1(get("l1")).l2(get("l2")).into(),
            "Average" => Average { momentum }.into(),
            "last" => Merge { rule: MergeRule::Last, parts, is_integer }.into(),
            "sum" => Merge { rule: MergeRule::Sum, parts, is_integer }.into(),
            "weight" => Merge::from(MergeRule::Weight).into(),
            "max" => Merge { rule: MergeRule::Max, parts, is_integer }.into(),
            other => return Err(usage(format!("the servers have no optimizer {other:?}"))),
        };
        spec.clip_row_norm = self.1.get("clip_row_norm").map(|&norm| norm as f32);
        spec.projection = self.projection();
        let Json(schedule) = &self.2;
        let spec = schedule.apply(spec).map_err(usage)?;
        spec.validate().map_err(|invalid| usage(InvalidSpec::from(invalid)))?;
        Ok(spec)
    }

    fn projection(&self) -> Option<Projection> {
        let get = |name: &str| self.1.get(name).copied();
        let limited = get("max_norm").map(|norm| Projection::max_norm(norm as f32));
        let fixed = get("fixed_norm").map(|norm| Projection::fixed_norm(norm as f32));
        let projection = limited.or(fixed)?.norm_type(get("norm_type").unwrap_or(2.0) as u8);
        Some(projection.width(get("norm_width").unwrap_or(0.0) as u32))
    }
}

impl TableDefinition {
    pub(crate) fn table(&self) -> Result<Table> {
        let storage = self.3.clone().map(|settings| Storage::default().with(settings));
        let table = Table::dim(self.1).storage(storage.transpose().map_err(usage)?);
        let kind = self.2.0.as_str();
        let first = self.2.1;
        let second = self.2.2;
        Ok(table.init(match kind {
            "normal" => Init::Normal { mean: first, std: second },
            "uniform" => Init::Uniform { low: first, high: second },
            _ if first == 0.0 => Init::Zeros,
            _ => Init::Constant(first),
        }))
    }
}

/// Raises `UsageError` if the servers would reject the optimizer.
#[pyfunction]
pub(crate) fn check_optimizer(py: Python<'_>, optimizer: Optimizer) -> PyResult<()> {
    raise(py, optimizer.spec().map(drop))
}

/// Raises `UsageError` if the servers would reject the table.
#[pyfunction]
pub(crate) fn check_table(py: Python<'_>, table: TableDefinition) -> PyResult<()> {
    raise(py, table.table().and_then(|spec| spec.validate(&table.0)))
}

pub(crate) fn consistency(mode: &str) -> Result<Consistency> {
    mode.parse().map_err(|error| usage(format!("consistency: {error}")))
}

/// Returns the unit of a length. Raises `ValueError` unless the value is a number of steps or a
/// text such as "5epochs".
#[pyfunction]
pub(crate) fn check_length(length: Json<Length>) -> &'static str {
    let Json(length) = length;
    match length {
        Length::Steps(_) => "steps",
        Length::Samples(_) => "samples",
        Length::Epochs(_) => "epochs",
    }
}

/// Raises `UsageError` if there is no such mode.
#[pyfunction]
pub(crate) fn check_consistency(py: Python<'_>, mode: &str) -> PyResult<()> {
    raise(py, consistency(mode).map(drop))
}

/// Returns the names of the tables with the counts and the inputs of the items in `table`.
#[pyfunction]
pub(crate) fn item_set_tables(table: &str, layout: &str) -> (String, String) {
    (item_set::counts_table(table), item_set::inputs_table(table, layout))
}
