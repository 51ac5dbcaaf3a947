//! The options that belong to the model. The job stores them, so later commands can omit them.

use clap::ValueEnum;
use downpour::ModelSpec;
use downpour::models::Kind;

use crate::options::Options;

impl Options {
    /// Returns true if the options name both a model and a schema.
    pub(crate) fn define_a_model(&self) -> bool {
        self.schema.is_some() && self.model.is_some()
    }

    /// Returns the options that are stored for a model of this kind, with defaults applied.
    pub(crate) fn model_options(&self, kind: Kind) -> downpour_model::Options {
        let has_layers = matches!(kind, Kind::WideDeep | Kind::DeepFm);
        let has_labels = kind != Kind::MatrixFactorization;
        downpour_model::Options {
            hidden: has_layers.then(|| self.hidden()),
            norm: has_layers.then(|| self.norm.map(Into::into).unwrap_or_default()),
            objective: has_labels.then(|| self.objective.map(Into::into).unwrap_or_default()),
            // Widening an `f32` would show 0.01 as 0.00999999977.
            init_std: self.init_std(kind).to_string().parse().unwrap_or_default(),
        }
    }

    /// Fills the model options that are not set from the job's model.
    pub(crate) fn with_stored(&self, stored: &ModelSpec) -> Self {
        let mut options = self.clone();
        options.model = options.model.or_else(|| stored.name().map(Into::into));
        if let Some(stored) = stored.built_in().map(|network| &network.options) {
            options.hidden = options.hidden.or_else(|| stored.hidden.clone());
            options.norm = options.norm.or_else(|| argument(stored.norm?));
            options.objective = options.objective.or_else(|| argument(stored.objective?));
            options.init_std = options.init_std.or(Some(stored.init_std as f32));
        }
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

/// Returns the command-line value that stands for `value`.
fn argument<A: ValueEnum + Copy + Into<T>, T: PartialEq + Copy>(value: T) -> Option<A> {
    A::value_variants().iter().copied().find(|&argument| argument.into() == value)
}
