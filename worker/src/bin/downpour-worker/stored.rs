//! The options that belong to the model. The job stores them, so later commands can omit them.

use downpour::ModelSpec;
use downpour::models::Kind;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::options::{Norm, Objective, Options, RowFormatArg};

impl Options {
    /// Returns true if the options name both a model and a schema.
    pub(crate) fn define_a_model(&self) -> bool {
        self.schema.is_some() && self.model.is_some()
    }

    /// Returns the options that are stored for a model of this kind, with defaults applied.
    pub(crate) fn model_options(&self, kind: Kind) -> Map<String, Value> {
        let mut options = Map::new();
        let mut set = |name: &str, value: Value| options.insert(name.into(), value);
        if matches!(kind, Kind::WideDeep | Kind::DeepFm) {
            set("hidden", json!(self.hidden()));
            set("norm", json!(self.norm.unwrap_or(Norm::None)));
        }
        if kind != Kind::MatrixFactorization {
            set("objective", json!(self.objective.unwrap_or(Objective::Binary)));
        }
        // Widening an `f32` would show 0.01 as 0.00999999977.
        set("init_std", json!(self.init_std(kind).to_string().parse::<f64>().ok()));
        set("row_format", json!(self.row_format.unwrap_or(RowFormatArg::F32)));
        options
    }

    /// Fills the model options that are not set from the job's model.
    pub(crate) fn with_stored(&self, stored: &ModelSpec) -> Self {
        fn fill<T: DeserializeOwned>(option: &mut Option<T>, stored: Option<&Value>) {
            *option = option.take().or_else(|| T::deserialize(stored?).ok());
        }
        let mut options = self.clone();
        if options.model.is_none() {
            options.model.clone_from(&stored.name);
        }
        fill(&mut options.hidden, stored.options.get("hidden"));
        fill(&mut options.norm, stored.options.get("norm"));
        fill(&mut options.objective, stored.options.get("objective"));
        fill(&mut options.init_std, stored.options.get("init_std"));
        fill(&mut options.row_format, stored.options.get("row_format"));
        options
    }

    pub(crate) fn hidden(&self) -> Vec<i64> {
        self.hidden.clone().unwrap_or_else(|| vec![256, 128])
    }

    pub(crate) fn init_std(&self, kind: Kind) -> f32 {
        // The other models only use products of embeddings, whose gradient is zero at zero, so they
        // would never learn.
        let learns_from_zeros = matches!(kind, Kind::Logistic | Kind::WideDeep | Kind::DeepFm);
        let default = if self.has_sparse_tables() && learns_from_zeros { 0.0 } else { 0.01 };
        self.init_std.unwrap_or(default)
    }
}
