//! The model that a job holds: its name, options and schema. Every training and evaluation loop
//! compares its inputs with the stored ones.
//!
//! The description is one JSON object in one job label. It changes only by compare-and-set, so no
//! worker sees half of it, and of two workers with different models only one can start.

pub(super) mod compare;

use std::sync::atomic::Ordering;

use downpour_checkpoint::manifest::GRAPH_LABEL;
use downpour_data::Schema;
use downpour_data::schema::ENCODING_LATEST;
use serde_json::{Map, Value};

use super::{Job, describe};
use crate::spec::Layout;
use crate::{Error, Result};

/// The label that holds the description. Older versions continued it in `features/1` and so on.
const LABEL: &str = "features/0";
/// The label in which older versions stored the `objective` option.
const OBJECTIVE_LABEL: &str = "objective";
/// The label that holds the job's encoding until it has a description. It distinguishes a new job
/// from one that an older version trained without a schema.
const ENCODING_LABEL: &str = "encoding";

/// What a job's weights mean. It is stored with the job and in its checkpoints and exports.
///
/// Parts that are `None` or absent are unknown, and are neither compared nor overwritten.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ModelSpec {
    /// The kind of model, such as `deepfm`.
    pub name: Option<String>,
    /// The options that cannot change once the model is trained, such as `hidden`.
    pub options: Map<String, Value>,
    /// The schema. Jobs from versions that did not store it have none. A stored schema always names
    /// its encoding.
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
    description: Value,
    model: ModelSpec,
    /// `None` if the job is from a version that knew only encoding 1.
    encoding: Option<u32>,
}

impl Stored {
    /// Reads the description from the labels that `get` looks up.
    fn read<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<Self> {
        let Some(label) = get(LABEL) else {
            let encoding = get(ENCODING_LABEL).and_then(|it| it.parse().ok());
            return Ok(Self { encoding, ..Self::default() });
        };
        let text: String = (0..).map_while(|n| get(&format!("features/{n}"))).collect();
        let invalid = |problem: String| {
            Error::usage(format!(
                "cannot read the model description in the job's label {LABEL}: {problem}; use the \
                 version of Downpour that wrote it"
            ))
        };
        // Parts that an older version wrote may follow a complete description.
        let first = serde_json::Deserializer::from_str(&text).into_iter::<Map<_, _>>().next();
        let description = first.transpose().map_err(|error| invalid(error.to_string()))?;
        let description = Value::Object(description.unwrap_or_default());
        let spec = serde_json::from_value::<Option<_>>(description["schema"].clone());
        let spec = spec.map_err(|error| invalid(error.to_string()))?;
        let mut options = description["options"].as_object().cloned().unwrap_or_default();
        if let Some(objective) = get(OBJECTIVE_LABEL) {
            options.entry(OBJECTIVE_LABEL).or_insert(objective.into());
        }
        let encoding = serde_json::from_value::<Option<u32>>(description["encoding"].clone());
        let encoding = encoding.map_err(|error| invalid(error.to_string()))?;
        let schema = |spec| Schema::new(spec)?.with_default_encoding(encoding.unwrap_or(1));
        let model = ModelSpec {
            name: description["model"].as_str().filter(|name| !name.is_empty()).map(Into::into),
            options,
            schema: spec.map(schema).transpose()?,
            check: description.get("check").cloned(),
        };
        Ok(Self { label: label.into(), description, model, encoding })
    }

    fn encoding(&self) -> u32 {
        self.encoding.unwrap_or(1)
    }

    fn differences(&self, given: &ModelSpec) -> Vec<String> {
        let mut found = self.model.differences(given);
        if let (false, None, Some(schema)) =
            (self.label.is_empty(), &self.model.schema, &given.schema)
        {
            // Older versions stored only what an export needs.
            found.extend(compare::inputs(&self.description, &describe::describe("", schema)));
            found.extend(compare::encoding(self.encoding(), schema));
        }
        found
    }

    fn check(&self, source: &str, given: &ModelSpec) -> Result<()> {
        let differences = self.differences(given);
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

    /// Like [`ModelSpec::from_labels`], but also returns the description, or null without one, and
    /// the encoding.
    pub(super) fn with_description<'a>(
        get: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<(Self, Value, u32)> {
        let stored = Stored::read(get)?;
        let encoding = stored.encoding();
        Ok((stored.model, stored.description, encoding))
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
            found.extend(compare::encoding(old.encoding(), new));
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

    /// Returns the version of the rules by which values become this job's keys and numbers
    /// (`docs/reference/schema.md`), as this process last saw it. It is that of the stored schema.
    /// A new job starts with the newest, or with that of its warm start's source.
    #[must_use]
    pub fn encoding(&self) -> u32 {
        self.inner.encoding.load(Ordering::Relaxed)
    }

    /// Returns `schema` with the job's [encoding](Job::encoding), unless it names one itself.
    /// Training and evaluation loops do this themselves. Call it before reading data for this job
    /// in any other way.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn resolve_schema(&self, schema: &Schema) -> Result<Schema> {
        Ok(schema.with_default_encoding(self.stored_model()?.encoding())?)
    }

    /// Reads the job's encoding, and records it if the job is new. `inherited` is that of the
    /// source of an unfinished warm start.
    pub(super) fn init_encoding(&self, inherited: Option<u32>) -> Result<()> {
        let stored = self.fetch_model()?;
        let is_new = stored.label.is_empty() && !self.has_variables();
        if is_new && (stored.encoding.is_none() || inherited.is_some()) {
            let text = inherited.unwrap_or(ENCODING_LATEST).to_string();
            // A worker with the source overrides one without, but not the other way around.
            let expected = inherited.is_none().then_some("");
            let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
            let set = coordinators.label_job(job, ENCODING_LABEL, &text, expected);
            self.cluster().block_on_interruptible(set)?;
            self.fetch_model()?;
        }
        Ok(())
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
            if let Some(schema) = &model.schema {
                merged.schema = Some(schema.with_default_encoding(stored.encoding())?);
            }
            merged.options.extend(model.options.clone());
            merged.check = merged.check.or_else(|| model.check.clone());
            if merged == stored.model {
                return Ok(());
            }
            let text = merged.to_label()?;
            let swap = coordinators.label_job(job, LABEL, &text, Some(&stored.label));
            let (_, now) = self.cluster().block_on_interruptible(swap)?;
            stored = Stored::read(|key| (key == LABEL && !now.is_empty()).then_some(now.as_str()))?;
            self.inner.encoding.store(stored.encoding(), Ordering::Relaxed);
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
        let stored = Stored::read(|key| labels.get(key).map(String::as_str))?;
        self.inner.encoding.store(stored.encoding(), Ordering::Relaxed);
        Ok(stored)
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
        let given = model(&format!("encoding = 2\n{SCHEMA}"));
        let text = given.to_label().unwrap();
        let stored = read(&[(LABEL, &text), ("features/1", "old part\"}")]).unwrap();
        assert_eq!((stored.encoding(), stored.model), (2, given));
        assert!(read(&[(LABEL, &text[..50])]).is_err());
    }

    #[test]
    fn job_without_an_encoding_keeps_encoding_1() {
        let mut old: Value = serde_json::from_str(&model(SCHEMA).to_label().unwrap()).unwrap();
        old.as_object_mut().unwrap().remove("encoding").unwrap();
        let with_schema = old.to_string();
        old.as_object_mut().unwrap().remove("schema").unwrap();
        for text in [&with_schema, &old.to_string()] {
            let stored = read(&[(LABEL, text)]).unwrap();
            assert_eq!(stored.encoding(), 1);
            assert!(stored.model.schema.iter().all(|it| it.spec().encoding == Some(1)));
            assert_eq!(stored.differences(&model(SCHEMA)), [""; 0]);
            let [found] = &stored.differences(&model(&format!("encoding = 2\n{SCHEMA}")))[..]
            else {
                panic!("expected one difference");
            };
            assert!(found.starts_with("`encoding` was 1 and is 2"), "{found}");
        }
        assert_eq!(read(&[]).unwrap().encoding(), 1);
        assert_eq!(read(&[(ENCODING_LABEL, "2")]).unwrap().encoding(), 2);
    }

    #[test]
    fn description_from_an_older_version_is_compared() {
        let text = r#"{"features":[{"column":"a","name":"a","pool":"sum","salt":"a","table":"a"}],
            "labels":["y"],"missing":[],"model":"deepfm",
            "numbers":[{"column":"x","default":0.0,"log":false,"mean":38.6,"std":1.0}]}"#;
        let (first, second) = text.split_at(40);
        let labels = [(LABEL, first), ("features/1", second), ("objective", "regression")];
        let stored = read(&labels).unwrap();
        assert_eq!(stored.model.options["objective"], "regression");
        let schema = "dim = 4\n[[key]]\ncolumn = 'a'\n[[number]]\ncolumn = 'x'\nmean = 38.6\n\
            [[label]]\ncolumn = 'y'";
        assert_eq!(stored.differences(&model(schema)), [""; 0]);
        let changed = model(&schema.replace("38.6", "1.5"));
        assert_eq!(stored.differences(&changed), ["in number `x`, `mean` was 38.6 and is 1.5"]);
    }
}
