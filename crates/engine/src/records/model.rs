//! The model that a job holds. Every training and evaluation loop compares its inputs with the
//! stored ones.

use std::sync::Arc;

use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_core::setting::Setting;
use downpour_data::DataCheck;
use downpour_features::Schema;
use downpour_model::graph::Graph;
use downpour_model::inherited::InheritedMeaning;
use downpour_model::properties::{
    DESCRIPTION, GRAPH, INHERITED_MEANING, LIST_LENGTH, NETWORK_CHECK, NETWORK_STALE, WITHDRAWN,
};
use downpour_model::signature::Signature;
use downpour_model::{ModelSpec, Network};
use parking_lot::Mutex;

use crate::connection::Connection;
use crate::connection::properties::Properties;
use crate::spec::Layout;
use crate::{Error, Result};

/// What a job's weights mean: the model's description with its signature, and its dense network.
/// Returned by [`Job::model_record`](crate::Job::model_record).
#[derive(Clone)]
pub struct ModelRecord {
    connection: Connection,
    /// Names the job or its checkpoint in errors.
    subject: String,
    /// The stored description, as last seen.
    cached: Arc<Mutex<Option<ModelSpec>>>,
}

impl ModelRecord {
    /// `checkpoint` is set if the job exists only to evaluate that checkpoint.
    pub(crate) fn new(connection: Connection, checkpoint: Option<&str>) -> Self {
        let subject = match checkpoint {
            Some(checkpoint) => format!("checkpoint {checkpoint}"),
            None => format!("job {:?}", connection.job_name()),
        };
        Self { connection, subject, cached: Arc::default() }
    }

    pub(crate) fn clear_cache(&self) {
        *self.cached.lock() = None;
    }

    fn properties(&self) -> Properties<'_> {
        self.connection.properties()
    }

    /// Returns the model stored with the job. It is empty if the job has not been trained. Its
    /// signature may be older than that of [`Self::signature`].
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn model(&self) -> Result<ModelSpec> {
        // Once there is a schema, later changes do not affect comparisons.
        let cached = self.model_in_use();
        if cached.schema.is_some() { Ok(cached) } else { self.read_model() }
    }

    /// Like [`Self::model`], with the changes that other workers have made since.
    pub(crate) fn read_model(&self) -> Result<ModelSpec> {
        let stored = self.properties().get(DESCRIPTION)?;
        self.cached.lock().clone_from(&stored);
        Ok(stored.unwrap_or_default())
    }

    /// Changes the description by compare-and-set, and returns the result.
    fn update(
        &self,
        properties: Properties<'_>,
        change: impl FnMut(&mut Option<ModelSpec>) -> Result<()>,
    ) -> Result<ModelSpec> {
        let stored = properties.update(DESCRIPTION, change)?;
        self.cached.lock().clone_from(&stored);
        Ok(stored.unwrap_or_default())
    }

    /// Returns what the job knows about its model's outputs and columns.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn signature(&self) -> Result<Signature> {
        Ok(self.read_model()?.signature)
    }

    /// [Merges](Signature::merge) `given` into the job's signature atomically, and returns the
    /// result. Later checkpoints and exports have it too.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn store_signature(&self, given: &Signature) -> Result<Signature> {
        let stored = self.update(self.properties().despite_stop(), |stored| {
            if !given.is_empty() {
                stored.get_or_insert_default().signature.merge(given);
            }
            Ok(())
        })?;
        Ok(stored.signature)
    }

    /// Checks that `model` matches the stored one, and changes nothing. Training and evaluation
    /// loops check their schema themselves; call this first to fail before variables are defined.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which lists all [differences](ModelSpec::differences).
    pub fn check_model(&self, model: &ModelSpec) -> Result<()> {
        let stored = self.model()?;
        self.compare_models(&stored, model)?;
        self.check_inherited(&stored, model)
    }

    /// Fails if the job's first schema changes the meaning of what its warm start has copied.
    fn check_inherited(&self, stored: &ModelSpec, given: &ModelSpec) -> Result<()> {
        if stored.schema.is_some() || given.schema.is_none() {
            return Ok(());
        }
        let inherited = self.properties().despite_stop().get(INHERITED_MEANING)?;
        let Some(inherited) = inherited else { return Ok(()) };
        let changes = inherited.changes(given);
        if changes.is_empty() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "{} has copied variables from {} by their names and shapes, but the schema has \
             changed: {}. Use the source's settings, or start again with {}, and in {} exclude the \
             variables that now mean something else, or name those to take. For inputs that \
             have moved, a Python model of your own can declare `named_inputs`",
            self.subject,
            inherited.source,
            changes.join("; "),
            Setting::Fresh,
            Setting::WarmStartVariables
        )))
    }

    /// Records the order of a model's inputs for warm starts, unless the job has a schema. Unlike a
    /// stored schema, that restricts no loop.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn note_inputs(&self, schema: &Schema) -> Result<()> {
        if self.model()?.schema.is_none() {
            self.properties().update(INHERITED_MEANING, |meaning| {
                meaning.get_or_insert_with(|| InheritedMeaning {
                    source: self.subject.clone(),
                    model: ModelSpec::new(None, Some(schema.clone())),
                    tables: Vec::new(),
                    has_dense: false,
                    overlap: false,
                });
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Checks `model` like [`Self::check_model`] and stores it, in one atomic step.
    ///
    /// # Errors
    /// Fails as [`Self::check_model`] does, or if the coordinators reject the request.
    pub fn store_model(&self, model: &ModelSpec) -> Result<()> {
        let merged = |mut stored: ModelSpec| -> Result<ModelSpec> {
            self.compare_models(&stored, model)?;
            stored.merge(model);
            Ok(stored)
        };
        // Most loops of a process store the same model again, which needs no request.
        let cached = self.model()?;
        if merged(cached.clone())? == cached {
            return Ok(());
        }
        self.check_inherited(&cached, model)?;
        self.update(self.properties(), |stored| {
            let new = merged(stored.take().unwrap_or_default())?;
            if new.schema.is_none() {
                return Err(Error::usage("a model cannot be stored without a schema"));
            }
            *stored = Some(new);
            Ok(())
        })?;
        Ok(())
    }

    /// Stores the name and schema of a custom model, as [`Self::store_model`] does. Exports contain
    /// them, so that raw rows can be scored elsewhere.
    ///
    /// # Errors
    /// Fails as [`Self::store_model`] does.
    pub fn describe(&self, model: &str, schema: &Schema) -> Result<()> {
        let network = Some(Network::Custom(model.into()));
        self.store_model(&ModelSpec::new(network, Some(schema.clone())))
    }

    /// Stores the dense network of a model that is not built in, so that it is in later checkpoints
    /// (`docs/reference/export-format.md`). `None` removes it.
    ///
    /// # Errors
    /// Fails if the servers have no memory for it, or if the cluster is unreachable.
    pub fn store_graph(&self, graph: Option<&Graph>) -> Result<()> {
        // A check depends on its example. Storing only another check would make every following
        // server load the whole model again.
        let unchecked = |graph: Graph| Graph { check: None, ..graph };
        if graph.is_some() && self.graph()?.map(unchecked) == graph.cloned().map(unchecked) {
            return Ok(());
        }
        self.properties().despite_stop().set_attached(&GRAPH, graph)
    }

    /// Removes a stored network that may not fit the weights. Model servers that have it take no
    /// further checkpoint until [`Self::store_graph`] is called.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn withdraw_graph(&self) -> Result<()> {
        let withdrawn = self.properties().despite_stop().update(GRAPH.property(), |text| {
            *text = text.is_some().then(|| WITHDRAWN.into());
            Ok(())
        });
        withdrawn.map(drop)
    }

    /// Returns the network that [`Self::store_graph`] has stored.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn graph(&self) -> Result<Option<Graph>> {
        self.properties().despite_stop().get_attached(&GRAPH)
    }

    /// Returns a text that identifies the stored network, or says that it is withdrawn.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn graph_name(&self) -> Result<Option<String>> {
        self.properties().despite_stop().get(GRAPH.property())
    }

    /// Returns whether the stored network must be checked, as this process last heard. This sends
    /// no request.
    #[must_use]
    pub fn network_check(&self) -> NetworkCheck {
        self.connection.session().state().view.requests.network_check
    }

    /// Makes the next checkpoint ask for a check, because this worker has trained since the last.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn outdate_network_check(&self) -> Result<()> {
        let own = self.checker();
        self.change_network_check(|text| {
            match text {
                None => *text = Some(NetworkCheck::OUTDATED.into()),
                // This worker has claimed a check or left one by an exception, so it is unanswered.
                Some(text) if *text == own => *text = NetworkCheck::REQUESTED.into(),
                Some(_) => {}
            }
        })
    }

    /// Records that this worker's model has changed since its last check. Until the next one ends,
    /// a checkpoint that asks for a check in vain is neither served nor exported.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn doubt_network(&self) -> Result<()> {
        let changed = self.properties().despite_stop().update(NETWORK_STALE, |text| {
            text.get_or_insert_with(|| NetworkCheck::CHANGED.into());
            Ok(())
        });
        changed.map(drop)
    }

    /// Makes checkpoints wait for [`Self::end_network_check`].
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn begin_network_check(&self) -> Result<()> {
        self.properties().despite_stop().set(NETWORK_CHECK, Some(&self.checker()))
    }

    /// Lets checkpoints go ahead, unless another worker has begun a check since this one.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn end_network_check(&self) -> Result<()> {
        self.properties().despite_stop().update(NETWORK_STALE, |text| {
            *text = None;
            Ok(())
        })?;
        let own = self.checker();
        self.change_network_check(|text| {
            text.take_if(|text| *text == own);
        })
    }

    fn checker(&self) -> String {
        self.connection.session().id().0.to_string()
    }

    fn change_network_check(&self, change: impl Fn(&mut Option<String>)) -> Result<()> {
        let changed = self.properties().despite_stop().update(NETWORK_CHECK, |text| {
            change(text);
            Ok(())
        });
        changed.map(drop)
    }

    /// Returns the job's mean number of rows per list. The first `estimate` of any worker sets it.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn list_length(&self, estimate: Option<f64>) -> Result<Option<f64>> {
        self.properties().despite_stop().update(LIST_LENGTH, |length| {
            *length = length.or(estimate);
            Ok(())
        })
    }

    /// Checks the schema of a training or evaluation loop.
    pub(crate) fn check_layout(&self, layout: &Layout) -> Result<()> {
        model_of(layout).map_or(Ok(()), |model| self.check_model(&model))
    }

    /// Stores the schema of a training loop.
    pub(crate) fn store_layout(&self, layout: &Layout) -> Result<()> {
        model_of(layout).map_or(Ok(()), |model| self.store_model(&model))
    }

    /// Records which labels are binary in the training data that this worker has seen.
    pub(crate) fn store_objectives(&self, data: &DataCheck) -> Result<()> {
        let objectives = data.objectives().into_iter().collect();
        let seen = Signature { objectives, ..Signature::default() };
        let known = self.model_in_use().signature;
        let mut merged = known.clone();
        merged.merge(&seen);
        if merged != known {
            self.store_signature(&seen)?;
        }
        Ok(())
    }

    /// Returns the stored model as this process last saw it.
    pub(crate) fn model_in_use(&self) -> ModelSpec {
        self.cached.lock().clone().unwrap_or_default()
    }

    fn compare_models(&self, stored: &ModelSpec, given: &ModelSpec) -> Result<()> {
        let differences = stored.differences(given);
        if differences.is_empty() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "{} was trained with a different model or schema: {}. Use the job's own \
             (omit {}), train a new job from these weights with {}, or discard them by \
             training with {}",
            self.subject,
            differences.join("; "),
            Setting::Model,
            Setting::WarmStart,
            Setting::Fresh
        )))
    }
}

fn model_of(layout: &Layout) -> Option<ModelSpec> {
    let schema = Some(Schema::clone(&layout.schema));
    layout.checked.then_some(ModelSpec::new(None, schema))
}
