//! Starts a new job from the variables of another model (`docs/guides/warm-start.md`).
//!
//! A job label records the progress. It is set before the job has variables, one session claims it
//! by compare-and-set and copies, and the others wait. If that session ends, another starts the
//! copy again, which is safe because nothing trains in the meantime. Checkpoints contain the label,
//! so a restored job is not started again.

mod overlap;
mod plan;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_client::{Assignment, Content};
use downpour_core::id::SessionId;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::setting::Setting;
use downpour_model::labels::{LabelMap, WARM_START, WarmStartProgress as Progress};

use super::saved::{Piece, SavedModel, VariableShape, same_state};
use super::{Job, JobBuilder, ModelSpec, resume};
use crate::{Error, Result};
use overlap::Mapping;
use plan::Plan;

/// Interval between checks for the end of another worker's copy.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Time that a worker without a source waits for one with a source to start the copy.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a new job's variables start from. See [`JobBuilder::warm_start`].
#[derive(Clone, Debug, Default)]
pub struct WarmStart {
    /// A job, checkpoint or export, as for [`Cluster::saved_model`](crate::Cluster::saved_model).
    pub source: String,
    /// The variables to take: names in which `*` matches any text. A pattern that starts with `!`
    /// excludes variables. Default: every variable whose name, shape and meaning match.
    pub variables: Vec<String>,
    /// Whether to also take variables of another size, or with other inputs or labels, by copying
    /// the part that both have.
    pub overlap: bool,
    /// The new job's model and variables, if they are known in advance. The warm start is then
    /// checked before the job is created.
    pub expected: Option<(ModelSpec, BTreeMap<String, VariableShape>)>,
}

fn unfinished(job: &str, progress: &Progress) -> Error {
    Error::usage(format!(
        "{job} has not finished its warm start; train it with {} to finish it",
        Setting::WarmStartFrom(&progress.source)
    ))
}

/// Fails if the labels are those of a job whose variables are only partly copied.
pub(super) fn require_finished(job: &str, labels: &impl LabelMap) -> Result<()> {
    match WARM_START.get(labels)? {
        Some(progress) if !progress.done => Err(unfinished(job, &progress)),
        _ => Ok(()),
    }
}

impl WarmStart {
    /// Takes every matching variable of `source`.
    pub fn new(source: impl Into<String>) -> Self {
        Self { source: source.into(), ..Self::default() }
    }

    /// Returns true if the job has finished this warm start. Fails if it has other weights.
    fn is_done(&self, job: &str, status: Option<&downpour_proto::v1::JobStatus>) -> Result<bool> {
        let Some(status) = status else { return Ok(false) };
        let has_variables = status.view.as_ref().is_some_and(|view| !view.variables.is_empty());
        let origin = match WARM_START.get(&status.labels)? {
            None if !has_variables => return Ok(false),
            None => "already has weights".to_owned(),
            Some(it) if it.source != self.source => {
                format!("was already warm-started from {}", it.source)
            }
            Some(it)
                if it.done || (&it.variables, it.overlap) == (&self.variables, self.overlap) =>
            {
                return Ok(it.done);
            }
            Some(_) => "has begun a warm start with other options".to_owned(),
        };
        let restored =
            resume::restored_from(status).map(|(uri, _)| format!(" (restored from {uri})"));
        Err(Error::usage(format!(
            "job {job:?}{} {origin}, and a warm start applies only to a new job; choose another \
             job name, add {} to replace this one, or omit {} to continue it",
            restored.unwrap_or_default(),
            Setting::Fresh,
            Setting::WarmStart
        )))
    }
}

impl JobBuilder {
    /// Starts a new job from the variables of another model, with their optimizer state if the
    /// source has it and the optimizer is the same.
    ///
    /// The variables are copied once per job, by [`Job::finish_warm_start`]. A job that has
    /// finished this warm start is joined without reading the source. For a job that has other
    /// weights, [`JobBuilder::open`] fails unless [`JobBuilder::start_over`] is set.
    pub fn warm_start(mut self, warm_start: WarmStart) -> Self {
        self.warm_start = Some(warm_start);
        self
    }

    /// Checks the warm start before the job is created or replaced.
    pub(super) fn check_warm_start(&self) -> Result<()> {
        let Some(warm_start) = &self.warm_start else { return Ok(()) };
        let coordinators = self.cluster.coordinators();
        if !self.start_over {
            let status = self.cluster.block_on_interruptible(async {
                if let Some(checkpoints) = &self.checkpoints {
                    resume::restore(coordinators, &self.name, &checkpoints.to, self.replicas)
                        .await?;
                }
                resume::status(coordinators, &self.name).await
            })?;
            if warm_start.is_done(&self.name, status.as_ref())? {
                tracing::info!(source = warm_start.source, "the job has finished its warm start");
                return Ok(());
            }
        }
        let source = self.cluster.saved_model(&warm_start.source)?;
        if source.is_job(&self.name) {
            return Err(Error::usage(format!(
                "job {:?} cannot be warm-started from itself; choose another job name, or name one \
                 of its checkpoints as the source",
                self.name
            )));
        }
        if let Some((model, variables)) = &warm_start.expected {
            Plan::new(warm_start, &source, model, variables)?;
        }
        // Only the chief replaces a job, and whichever worker copies verifies the source again.
        if self.worker == 0 {
            source.verify()?;
        }
        Ok(())
    }
}

impl Job {
    /// Marks a new job as waiting for its warm start, before it has any variables.
    pub(super) fn announce_warm_start(&self) -> Result<()> {
        let Some(warm_start) = &self.inner.warm_start else { return Ok(()) };
        let WarmStart { source, variables, overlap, .. } = warm_start.clone();
        let announced = Progress { source, variables, overlap, ..Progress::default() };
        let name = self.job_name();
        warm_start.is_done(&name, Some(&self.status()?))?;
        self.labels().update(WARM_START, |progress| {
            progress.get_or_insert_with(|| announced.clone());
            Ok(())
        })?;
        // Another worker may have announced a different warm start first.
        warm_start.is_done(&name, Some(&self.status()?)).map(drop)
    }

    /// Copies the variables of the [warm start](JobBuilder::warm_start), or waits while another
    /// worker does. Returns at once if the job has no unfinished warm start.
    ///
    /// Call it after defining all variables and storing the model. Training loops call it when they
    /// start.
    ///
    /// # Errors
    /// Fails if the source cannot be read or does not fit the job, if a server is at its memory
    /// limit, or if the warm start is unfinished and no worker has a source.
    pub fn finish_warm_start(&self) -> Result<()> {
        let (cluster, session, name) = (self.cluster(), self.session(), self.job_name());
        let swap = |old: &Progress, new: &Progress| -> Result<bool> {
            let stored = self.labels().update(WARM_START, |progress| {
                if progress.as_ref() == Some(old) {
                    *progress = Some(new.clone());
                }
                Ok(())
            })?;
            Ok(stored.as_ref() == Some(new))
        };
        let (mut claimed_at, mut logged) = (Instant::now(), false);
        loop {
            let Some(progress) = self.labels().get(WARM_START)?.filter(|progress| !progress.done)
            else {
                return Ok(());
            };
            // Later pushes carry this view's version, so no shard takes them before it has closed
            // the previous session, whose delayed assignments then have no effect.
            let is_open = |&id: &u64| {
                id != session.id().0 && !session.state().view.sessions.contains(SessionId(id))
            };
            match (progress.session.filter(is_open), &self.inner.warm_start) {
                (Some(_), _) => claimed_at = Instant::now(),
                (None, Some(warm_start)) => {
                    let claim = Progress { session: Some(session.id().0), ..progress.clone() };
                    if swap(&progress, &claim)? {
                        self.copy(warm_start)?;
                        swap(&claim, &Progress { done: true, ..claim.clone() })?;
                    }
                    continue;
                }
                (None, None) if claimed_at.elapsed() > UNCLAIMED_TIMEOUT => {
                    return Err(unfinished(&format!("job {name:?}"), &progress));
                }
                (None, None) => {}
            }
            if !std::mem::replace(&mut logged, true) {
                tracing::info!("waiting for another worker to finish the warm start");
            }
            cluster.block_on_interruptible(async {
                tokio::time::sleep(POLL_INTERVAL).await;
                session.ended().map_or(Ok(()), Err)
            })?;
        }
    }

    fn copy(&self, warm_start: &WarmStart) -> Result<()> {
        let source = self.cluster().saved_model(&warm_start.source)?;
        let (state, model) = (self.session().state(), self.model()?);
        let shapes =
            state.view.variables.iter().map(|it| (it.spec.name.clone(), (&it.spec.shape).into()));
        let plan = Plan::new(warm_start, &source, &model, &shapes.collect())?;
        tracing::info!("warm start from {}", source.name());
        let (mut copied, mut logged) = (BTreeMap::<String, (usize, bool)>::new(), Instant::now());
        source.read(
            |name| plan.taken.contains_key(name),
            |name, piece| {
                let found = state.variable_named(name).zip(plan.taken.get(name));
                let Some((variable, mapping)) = found else { return Ok(()) };
                let (rows, has_state) = copied.entry(name.into()).or_default();
                *rows += piece.keys.len();
                *has_state = self.copy_piece(&source, mapping, variable, piece)?;
                if logged.elapsed() > LOG_INTERVAL {
                    tracing::info!(
                        "warm start: copied {} rows",
                        copied.values().map(|it| it.0).sum::<usize>()
                    );
                    logged = Instant::now();
                }
                Ok(())
            },
        )?;
        for Variable { spec, .. } in &state.view.variables {
            let (name, (rows, has_state)) =
                (&spec.name, copied.get(&spec.name).copied().unwrap_or_default());
            if let Some(reason) = plan.fresh.get(name) {
                tracing::info!("warm start: `{name}` starts fresh: {reason}");
                continue;
            }
            if let Some(budget) = self.row_budget(name).filter(|&budget| rows as u64 > budget) {
                tracing::warn!(
                    "warm start: `{name}` keeps at most {budget} of {rows} rows, its budget"
                );
            }
            let rows = if matches!(spec.shape, Shape::Table(_)) {
                format!("{rows} rows of ")
            } else {
                String::new()
            };
            let Some(mapping) = plan.taken.get(name) else { continue };
            let is_whole = mapping.is_identity()
                && source.variables().get(name).is_some_and(|it| it.shape == (&spec.shape).into());
            let part = if is_whole { "" } else { "the overlapping part of " };
            let state = if has_state { "with" } else { "without" };
            let changes: String =
                mapping.changes.iter().flat_map(|it| ["; ", it.as_str()]).collect();
            tracing::info!(
                "warm start: took {part}{rows}`{name}`, {state} optimizer state{changes}"
            );
        }
        if let Some(change) = &plan.other_labels {
            tracing::warn!(
                "the warm start took weights that were trained for other labels: {change}"
            );
        }
        Ok(())
    }

    /// Assigns one piece to `variable`. Returns true if it included optimizer state.
    fn copy_piece(
        &self,
        source: &SavedModel,
        mapping: &Mapping,
        variable: &Variable,
        piece: Piece,
    ) -> Result<bool> {
        let (id, spec) = (variable.id, &variable.spec);
        let Some(saved) = source.variables().get(&spec.name) else { return Ok(false) };
        let steps = piece
            .steps
            .filter(|_| saved.optimizer.is_some_and(|it| same_state(&it, &spec.optimizer)));
        let content = steps.map_or(Content::Weights, |steps| Content::WeightsAndState { steps });
        let (keys, values, content) = match (&saved.shape, &spec.shape) {
            (&VariableShape::Table(dim), Shape::Table(table))
                if dim == table.dim && steps.is_some() =>
            {
                (piece.keys, piece.values, content)
            }
            (&VariableShape::Table(dim), Shape::Table(table)) => {
                let count = dim.min(table.dim);
                let Piece { keys, values, .. } = piece.without_state(count as usize);
                (keys, values, Content::Columns { first: 0, count })
            }
            (VariableShape::Dense(_), Shape::Dense(dense)) => {
                let floats = dense.floats() as usize;
                let (values, content) = if mapping.is_identity() {
                    (
                        if steps.is_some() {
                            piece.values
                        } else {
                            piece.without_state(floats).values
                        },
                        content,
                    )
                } else {
                    let current = self.cluster().block_on_interruptible(self.pull_dense(&[id]))?;
                    let mut values: Vec<f32> = current.into_iter().flat_map(|it| it.1).collect();
                    mapping.copy(&piece.values, &mut values);
                    (values, Content::Weights)
                };
                // Each block's weights are followed by its part of each slot.
                let blocks = (0..dense.blocks()).flat_map(|block| {
                    let start = block as usize * dense.block_floats as usize;
                    values
                        .chunks(floats)
                        .flat_map(move |all| all.iter().skip(start).take(dense.block_len(block)))
                });
                ((0..u64::from(dense.blocks())).collect(), blocks.copied().collect(), content)
            }
            _ => return Ok(false),
        };
        let assignment = Assignment { variable: id, keys: &keys, values: &values, content };
        self.cluster().block_on_interruptible(self.session().assign(assignment))?;
        Ok(matches!(content, Content::WeightsAndState { .. }) && !spec.optimizer.slots().is_empty())
    }
}
