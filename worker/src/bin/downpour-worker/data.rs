//! The data that a command reads.

use std::sync::Arc;

use downpour::{CheckOptions, DataCheck, Job, LabelUse, Paths, Result, Schema, Source as _};
use downpour_features::Spec;

use crate::config::Config;

/// The inputs of a command. Each is listed once, so the whole run reads the same files and the same
/// version of a table.
#[derive(Clone, Default)]
pub(crate) struct Data {
    pub(crate) train: Option<Paths>,
    pub(crate) validation: Option<Paths>,
    pub(crate) test: Option<Paths>,
    /// True if the test data is only scored, so that it needs no labels.
    pub(crate) only_scores: bool,
}

impl Data {
    /// Returns the inputs of `train`. Those with the same paths share their listing.
    pub(crate) fn for_training(config: &Config) -> anyhow::Result<Self> {
        let given = [&config.data.train, &config.data.validation, &config.data.test];
        let paths = given.map(|paths| paths.as_ref().map(Paths::new));
        let [train, validation, test] = given.map(|wanted| {
            given.iter().position(|other| *other == wanted).and_then(|first| paths[first].clone())
        });
        let train = config.stream_paths()?.or(train);
        Ok(Self { train, validation, test, only_scores: false })
    }

    fn all(&self) -> impl Iterator<Item = &Paths> {
        [&self.train, &self.validation, &self.test].into_iter().flatten()
    }

    /// Returns `schema` without the columns that only losses and metrics use, if the data is only
    /// scored.
    pub(crate) fn schema_to_read(&self, schema: &Schema) -> Result<Schema> {
        if !self.only_scores {
            return Ok(schema.clone());
        }
        let spec = Spec {
            labels: Vec::new(),
            weight: None,
            user: None,
            group: None,
            ..schema.spec().clone()
        };
        Ok(Schema::new(spec)?)
    }

    /// Lists the files of all inputs, starting with the training data, and returns `schema` with
    /// the lengths of its lists in the first input. Only `init` has none.
    pub(crate) fn with_list_lengths(&self, schema: Schema) -> Result<Schema> {
        self.all().try_for_each(|paths| paths.files(&schema).map(drop))?;
        Ok(match self.all().next() {
            Some(paths) => paths.with_list_lengths(schema)?,
            None => schema,
        })
    }

    /// Checks every input. A repeated call reads nothing.
    pub(crate) fn check(&self, schema: &Schema, config: &Config) -> Result<Vec<Arc<DataCheck>>> {
        let schema = &self.schema_to_read(schema)?;
        // The training loop asks for the same checks, and so reuses their results.
        let training = CheckOptions {
            labels: LabelUse::SchemaLoss,
            allow_unlearnable: config.train.allow_unlearnable,
            max_malformed: config.train.max_malformed,
            ..CheckOptions::TRAINING
        };
        let evaluation =
            if self.only_scores { CheckOptions::PREDICTION } else { CheckOptions::EVALUATION };
        let train = self.train.iter().map(|paths| (paths, training));
        let others = self.validation.iter().chain(&self.test).map(|paths| (paths, evaluation));
        train.chain(others).map(|(paths, checks)| Ok(paths.check(schema, checks)?)).collect()
    }

    /// Returns the warnings about files that were not read, and those of the job's loops.
    pub(crate) fn warnings(&self, schema: &Schema, job: &Job) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for paths in self.all() {
            for warning in &paths.files(schema)?.summary().warnings {
                if !warnings.contains(warning) {
                    warnings.push(warning.clone());
                }
            }
        }
        Ok([warnings, job.warnings()].concat())
    }
}
