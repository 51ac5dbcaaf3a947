//! The model that a job holds: its name, options and schema. Every training and evaluation loop
//! compares its inputs with the stored ones.
//!
//! The description is one JSON object in one job label. It changes only by compare-and-set, so no
//! worker sees half of it, and of two workers with different models only one can start.

pub(super) mod compare;

use downpour_checkpoint::manifest::GRAPH_LABEL;
use downpour_data::Schema;
use downpour_data::schema::check_encoding;
use serde_json::{Map, Value};

use super::{Job, describe};
use crate::spec::Layout;
use crate::{Error, Result};

/// The label that holds the description.
const LABEL: &str = "features/0";

/// What a job's weights mean. It is stored with the job and in its checkpoints and exports.
///
/// Parts that are `None` or absent are unknown, and are neither compared nor overwritten.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ModelSpec {
    /// The kind of model, such as `deepfm`.
    pub name: Option<String>,
    /// The options that cannot change once the model is trained, such as `hidden`.
    pub options: Map<String, Value>,
    /// The schema.
    pub schema: Option<Schema>,
    /// What a built-in model returns for synthetic weights and inputs, against which exports are
    /// verified (`docs/reference/export-format.md`). It is never compared, because processors round
    /// differently. The job keeps the first one that is stored.
    pub check: Option<Value>,
}

/// The description in a job's labels.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    /// The value of [`LABEL`]. Empty if the job has no description.
    label: String,
    model: ModelSpec,
}

impl Stored {
    /// Reads the description from the labels that `get` looks up.
    fn read<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<Self> {
        let Some(label) = get(LABEL) else { return Ok(Self::default()) };
        let invalid = |problem: String| {
            Error::usage(format!(
                "cannot read the model description in the job's label {LABEL}: {problem}; use the \
                 version of Downpour that wrote it"
            ))
        };
        let description = serde_json::from_str(label).map(Value::Object);
        let description = description.map_err(|error| invalid(error.to_string()))?;
        check_encoding(description["encoding"].as_u64().unwrap_or(1) as u32).map_err(invalid)?;
        let spec = serde_json::from_value::<Option<_>>(description["schema"].clone());
        let spec = spec.map_err(|error| invalid(error.to_string()))?;
        let model = ModelSpec {
            name: description["model"].as_str().filter(|name| !name.is_empty()).map(Into::into),
            options: description["options"].as_object().cloned().unwrap_or_default(),
            schema: spec.map(Schema::new).transpose()?,
            check: description.get("check").cloned(),
        };
        Ok(Self { label: label.into(), model })
    }

    fn check(&self, source: &str, given: &ModelSpec) -> Result<()> {
        let differences = self.model.differences(given);
        if differences.is_empty() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "{source} was trained with a different model or schema: {}. Use the job's own \
             (omit --schema and the model flags), train a new --job from these weights with \
             `--warm-start SOURCE`, or discard them with `train --fresh`",
            differences.join("; ")
        )))
    }
}

impl ModelSpec {
    /// Reads the model from the labels of a job or of a checkpoint's manifest.
    ///
    /// # Errors
    /// Fails if the labels hold a description that this version cannot read.
    pub fn from_labels<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<Self> {
        Ok(Stored::read(get)?.model)
    }

    /// Lists how `given` differs from this model, such as "feature `site` is new". Inputs are
    /// matched by name. Settings that may change between runs are ignored
    /// (`docs/reference/schema.md`).
    #[must_use]
    pub fn differences(&self, given: &ModelSpec) -> Vec<String> {
        let mut found = Vec::new();
        if let (Some(old), Some(new)) = (&self.name, &given.name) {
            found.extend(compare::flag("model", &old.as_str().into(), &new.as_str().into()));
        }
        for (name, new) in &given.options {
            found.extend(self.options.get(name).and_then(|old| compare::flag(name, old, new)));
        }
        if let (Some(old), Some(new)) = (&self.schema, &given.schema) {
            found.extend(compare::schemas(old, new));
        }
        found
    }

    /// Returns the text of the label: what an export needs, plus the options and the schema.
    fn to_label(&self) -> Result<String> {
        let Some(schema) = &self.schema else {
            return Err(Error::usage("a model cannot be stored without a schema"));
        };
        let mut description = describe::describe(self.name.as_deref().unwrap_or(""), schema);
        description["options"] = self.options.clone().into();
        description["schema"] = serde_json::json!(schema.spec());
        if let Some(check) = &self.check {
            description["check"] = check.clone();
        }
        Ok(description.to_string())
    }
}

impl Job {
    /// Returns the model stored with the job. It is empty if the job has not been trained.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn model(&self) -> Result<ModelSpec> {
        Ok(self.stored_model()?.model)
    }

    /// Checks that `model` matches the stored one, and changes nothing. Training and evaluation
    /// loops check their schema themselves; call this first to fail before variables are defined.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which lists all [differences](ModelSpec::differences).
    pub fn check_model(&self, model: &ModelSpec) -> Result<()> {
        self.stored_model()?.check(&self.model_source(), model)
    }

    /// Checks `model` like [`Job::check_model`] and stores it, in one atomic step.
    ///
    /// # Errors
    /// Fails as [`Job::check_model`] does, or if the coordinators reject the request.
    pub fn store_model(&self, model: &ModelSpec) -> Result<()> {
        let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
        let mut stored = self.stored_model()?;
        loop {
            stored.check(&self.model_source(), model)?;
            let mut merged = stored.model.clone();
            merged.name = model.name.clone().or(merged.name);
            merged.schema = model.schema.clone().or(merged.schema);
            merged.options.extend(model.options.clone());
            merged.check = merged.check.or_else(|| model.check.clone());
            if merged == stored.model {
                return Ok(());
            }
            let text = merged.to_label()?;
            let swap = coordinators.label_job(job, LABEL, &text, Some(&stored.label));
            let (_, now) = self.cluster().block_on_interruptible(swap)?;
            stored = Stored::read(|key| (key == LABEL && !now.is_empty()).then_some(now.as_str()))?;
            *self.inner.model.lock() = stored.clone();
            if now == text {
                return Ok(());
            }
        }
    }

    /// Stores the model's name and schema, like [`Job::store_model`] without options. `psctl
    /// export` writes them out so that raw rows can be scored elsewhere.
    ///
    /// # Errors
    /// Fails as [`Job::store_model`] does.
    pub fn describe(&self, model: &str, schema: &Schema) -> Result<()> {
        let (name, schema) = (Some(model.into()), Some(schema.clone()));
        self.store_model(&ModelSpec { name, schema, ..ModelSpec::default() })
    }

    /// Stores the dense network of a model that is not built in, as JSON, so that it is in later
    /// checkpoints (`docs/reference/export-format.md`). An empty string removes it.
    ///
    /// # Errors
    /// Fails if the network is too large for a label, or if the coordinators are unreachable.
    pub fn store_graph(&self, graph: &str) -> Result<()> {
        self.set_label(GRAPH_LABEL, graph)
    }

    /// Returns true if the job has at least one table or dense variable.
    #[must_use]
    pub fn has_variables(&self) -> bool {
        !self.session().state().view.variables.is_empty()
    }

    /// Checks the schema of a training or evaluation loop.
    pub(crate) fn check_layout(&self, layout: &Layout) -> Result<()> {
        model_of(layout).map_or(Ok(()), |model| self.check_model(&model))
    }

    /// Stores the schema of a training loop.
    pub(crate) fn store_layout(&self, layout: &Layout) -> Result<()> {
        model_of(layout).map_or(Ok(()), |model| self.store_model(&model))
    }

    /// Returns the stored model as this process last saw it.
    pub(super) fn model_in_use(&self) -> ModelSpec {
        self.inner.model.lock().model.clone()
    }

    /// Names the job or its checkpoint in error messages.
    fn model_source(&self) -> String {
        match self.checkpoint() {
            Some(checkpoint) => format!("checkpoint {checkpoint}"),
            None => format!("job {:?}", self.session().state().view.spec.name),
        }
    }

    /// Fetches the description until there is one. Later changes do not affect comparisons.
    fn stored_model(&self) -> Result<Stored> {
        let cached = self.inner.model.lock().clone();
        if !cached.label.is_empty() {
            return Ok(cached);
        }
        let stored = self.fetch_model()?;
        *self.inner.model.lock() = stored.clone();
        Ok(stored)
    }

    fn fetch_model(&self) -> Result<Stored> {
        let labels = self.status()?.labels;
        Stored::read(|key| labels.get(key).map(String::as_str))
    }
}

fn model_of(layout: &Layout) -> Option<ModelSpec> {
    let schema = Some(Schema::clone(&layout.schema));
    layout.checked.then(|| ModelSpec { schema, ..ModelSpec::default() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const SCHEMA: &str = "dim = 4\n[file]\ndelimiter = ';'\n[[key]]\ncolumns = 'c1..c3'\n\
        [[number]]\ncolumn = 'x'\nmean = 0.1\ndefault = 0.3\n[[label]]\ncolumn = 'y'";

    fn model(schema: &str) -> ModelSpec {
        let options = Map::from_iter([("hidden".to_owned(), serde_json::json!([8]))]);
        let (schema, check) = (Schema::parse(schema).ok(), Some(serde_json::json!({"rows": 3})));
        ModelSpec { name: Some("deepfm".into()), options, schema, check }
    }

    fn read(labels: &[(&str, &str)]) -> Result<Stored> {
        let labels = BTreeMap::from_iter(labels.iter().copied());
        Stored::read(|key| labels.get(key).copied())
    }

    #[test]
    fn model_is_stored_losslessly() {
        let given = model(SCHEMA);
        let text = given.to_label().unwrap();
        assert_eq!(read(&[(LABEL, &text)]).unwrap().model, given);
        assert!(read(&[(LABEL, &text[..50])]).is_err());
    }

    #[test]
    fn other_encodings_are_refused_by_name() {
        let text = model(SCHEMA).to_label().unwrap();
        for old in [r#""encoding":1,"#, ""] {
            let error = read(&[(LABEL, &text.replace(r#""encoding":2,"#, old))]).unwrap_err();
            assert!(error.to_string().contains("encoding 1 is not supported"), "{error}");
        }
    }
}
