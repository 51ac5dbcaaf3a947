//! The current step of a binding whose model looks up its rows during the forward pass.

use std::collections::HashMap;
use std::sync::Arc;

use downpour_core::id::VariableId;

use super::metrics_log::MetricsLogger;
use super::{ManualLoop, OnNonFinite, Step, Steps};
use crate::batch::{PADDING_KEY, RowCache, Selection, TableGradient};
use crate::job::{Job, Tasks};
use crate::spec::TableHandle;
use crate::{Error, Result};

/// The row-major values of each dense variable, in the order given to [`StepState::new`].
pub type DenseValues = Vec<Vec<f32>>;

/// The keys that a model needs from one table.
#[derive(Debug)]
pub struct Lookup {
    /// The name of the table.
    pub table: String,
    /// The keys, which may repeat.
    pub keys: Vec<u64>,
    /// A key that has no row, and stands for zeros.
    pub padding: Option<u64>,
}

/// The rows for a group of [`Lookup`]s, whose tables have the same dimension.
#[derive(Default)]
pub struct Found {
    /// The distinct keys of each lookup in turn, and their rows.
    pub selection: Selection,
    /// The number of selected rows for each lookup.
    pub counts: Vec<usize>,
    /// The row of each requested key. Padding points to a row of zeros after the others.
    pub positions: Vec<i64>,
}

/// The result of looking up all keys of a batch, which is what most models do.
#[derive(Default)]
pub struct BatchRows {
    /// The tables by ascending dimension, each with its numbers of rows and of `ids`.
    pub tables: Vec<(String, usize, usize)>,
    /// The distinct keys of each table in turn, and their rows.
    pub selection: Selection,
    /// The keys of each table in turn, feature by feature.
    pub ids: Vec<u64>,
    /// The row of each of `ids`, counted over all tables.
    pub positions: Vec<i64>,
}

impl BatchRows {
    /// Copies the rows of a step. A table is left out if padding is among its keys.
    #[must_use]
    pub fn new(step: &Step) -> Self {
        let mut all = Self::default();
        let count = step.gathers.iter().map(|gather| gather.bags.positions.len()).sum();
        all.ids.reserve(count);
        all.positions.reserve(count);
        all.selection.keys.reserve(step.rows.iter().map(|rows| rows.keys.len()).sum());
        all.selection.values.reserve(step.rows.iter().map(|rows| rows.values.len()).sum());
        let mut tables = Vec::from_iter(step.rows.iter().enumerate());
        tables.retain(|(_, rows)| !rows.keys.contains(&PADDING_KEY));
        tables.sort_by_key(|(_, rows)| rows.table.dim());
        for (table, rows) in tables {
            let first_row = all.selection.keys.len() as i64;
            let first_id = all.ids.len();
            let features = step.layout().features.iter().zip(&step.batch().features);
            for ((_, keys), gather) in
                features.zip(&step.gathers).filter(|((feature, _), _)| feature.table == table)
            {
                all.ids.extend_from_slice(&keys.keys);
                all.positions
                    .extend(gather.bags.positions.iter().map(|&at| first_row + i64::from(at)));
            }
            all.selection.keys.extend_from_slice(&rows.keys);
            all.selection.values.extend_from_slice(&rows.values);
            all.tables.push((rows.table.name().into(), rows.keys.len(), all.ids.len() - first_id));
        }
        all
    }
}

/// How the program consumes the batches of a training loader.
struct Consumer {
    tasks: Arc<Tasks>,
    fetched: usize,
    /// The value of `fetched` at the latest push.
    fetched_at_push: usize,
    /// The value of `fetched` at the first forward pass.
    fetched_at_start: Option<usize>,
    /// The number of batches that the program fetches beyond the one that it trains, as its first
    /// training step has shown.
    look_ahead: Option<usize>,
    /// Whether the loader has reached the end of its data.
    is_complete: bool,
    /// While a validation is postponed, the most batches that the program has yet to train.
    held: Option<usize>,
}

impl Consumer {
    /// Sets the look-ahead from a lookup of the first forward pass, whose keys may be known to be
    /// those of the latest batch. Too high a value repeats batches after a stop, but loses none.
    fn infer_look_ahead(&mut self, is_latest: bool) {
        if *self.fetched_at_start.get_or_insert(self.fetched) == self.fetched {
            let batches = if is_latest {
                self.look_ahead.unwrap_or(0)
            } else {
                self.fetched.saturating_sub(1)
            };
            self.look_ahead = Some(batches);
            self.tasks.set_look_ahead(batches);
        }
    }
}

/// Serves the lookups and pushes of a model that does not know which loop drives it.
///
/// A loader is a loop that reads the data, and its steps come with their rows. Outside a loader,
/// the first lookup of a training step starts a [`ManualLoop`].
pub struct StepState {
    /// The rows of the current step, by table name.
    rows: HashMap<String, RowCache>,
    dense: Vec<VariableId>,
    on_nonfinite: OnNonFinite,
    /// The loader's current step, until it is pushed.
    step: Option<Step>,
    /// True while a loader drives training.
    loading: bool,
    /// Set while the program may have batches of the latest loader that it has yet to train.
    consumer: Option<Consumer>,
    /// The loop for steps outside a loader, once there has been one.
    manual: Option<ManualLoop>,
    job: Job,
}

impl StepState {
    /// Creates the state of a model that has the dense variables `dense`.
    #[must_use]
    pub fn new(job: Job, dense: Vec<VariableId>, on_nonfinite: OnNonFinite) -> Self {
        let rows = HashMap::new();
        Self {
            rows,
            dense,
            on_nonfinite,
            step: None,
            loading: false,
            consumer: None,
            manual: None,
            job,
        }
    }

    /// Returns what a step with a non-finite gradient does.
    #[must_use]
    pub fn on_nonfinite(&self) -> OnNonFinite {
        self.on_nonfinite
    }

    /// Marks the start of a training loader. Until it ends, each push needs one of its steps.
    pub fn begin_loader(&mut self, steps: &Steps) {
        self.loading = true;
        self.consumer = steps.tasks.as_ref().map(|(tasks, _)| {
            tasks.set_look_ahead(0);
            Consumer {
                tasks: tasks.clone(),
                fetched: 0,
                fetched_at_push: 0,
                fetched_at_start: None,
                look_ahead: None,
                is_complete: false,
                held: None,
            }
        });
    }

    /// Records that the training loader has reached the end of its data. Its batches without a step
    /// now count as done, unless the program fetches ahead and has their step still before it.
    pub fn complete_loader(&mut self) {
        self.consumer.take_if(|consumer| consumer.look_ahead.unwrap_or(0) == 0);
        if let Some(consumer) = &mut self.consumer {
            consumer.is_complete = true;
        }
    }

    /// Returns true if the latest training loader has trained, but has not reached its end.
    #[must_use]
    pub fn is_midway(&self) -> bool {
        let consumer = self.consumer.as_ref();
        consumer.is_some_and(|consumer| consumer.look_ahead.is_some() && !consumer.is_complete)
    }

    /// Returns true if the latest training loader has completed the last task of the job.
    #[must_use]
    pub fn has_finished_the_data(&self) -> bool {
        let consumer = self.consumer.as_ref();
        consumer.is_some_and(|consumer| consumer.tasks.finished_by() == self.job.session().id())
    }

    /// Returns the batches that the program will no longer train to the job. Call it after a loader
    /// was left, or the program has failed. It has no effect while a loader runs.
    pub fn return_untrained(&mut self) {
        if let Some(consumer) = self.consumer.take_if(|_| !self.loading)
            && let Err(error) = consumer.tasks.reopen_untrained(&self.job)
        {
            tracing::warn!("cannot return the last batches, so this epoch skips them: {error}");
        }
    }

    /// Records that the loader's current batch does not reach the program.
    pub fn withhold_batch(&mut self) {
        if let Some(consumer) = &mut self.consumer {
            consumer.fetched = consumer.fetched.saturating_sub(1);
        }
    }

    /// Counts the current batch of a stream as malformed, and says which records it has. It stays
    /// with the job until a later step is pushed.
    pub fn reject_batch(&mut self) -> String {
        self.withhold_batch();
        let Some(step) = &self.step else { return String::new() };
        if let Some((consumer, place)) = self.consumer.as_ref().zip(step.task_step) {
            consumer.tasks.report_block(place.task as u32, 0, step.batch().rows() as u64, 0);
        }
        let mut batch = step.batch().clone();
        batch.origins.sort_by(|one, other| (&one.split, one.row).cmp(&(&other.split, other.row)));
        batch.describe_rows()
    }

    /// Records that a training lookup was served from the [`BatchRows`] of the latest batch.
    pub fn train_latest_batch(&mut self) {
        if let Some(consumer) = &mut self.consumer {
            consumer.infer_look_ahead(true);
        }
    }

    /// Returns the number of batches that the program fetches beyond the one that it trains.
    #[must_use]
    pub fn look_ahead(&self) -> usize {
        self.consumer.as_ref().and_then(|consumer| consumer.look_ahead).unwrap_or(0)
    }

    /// Lets the program push the `held` batches that it has fetched ahead, before it answers
    /// [`Event::Validate`](super::Event::Validate). Returns false if the validation need not wait.
    ///
    /// # Errors
    /// Fails if a dense variable no longer exists.
    pub fn postpone_validation(&mut self, steps: &Steps, held: usize) -> Result<bool> {
        let consumer = self.consumer.as_mut();
        let Some(consumer) = consumer.filter(|consumer| consumer.tasks.validates_whole_epochs())
        else {
            return Ok(false);
        };
        let metrics = MetricsLogger::disabled();
        self.manual = Some(ManualLoop::new(&self.job, metrics, self.on_nonfinite, steps.clock)?);
        self.loading = false;
        consumer.held = Some(held);
        Ok(true)
    }

    /// Gives the steps back to the loader, if a validation was postponed.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn resume_loader(&mut self) -> Result<()> {
        if self.consumer.as_mut().and_then(|consumer| consumer.held.take()).is_none() {
            return Ok(());
        }
        self.loading = true;
        self.end_manual()
    }

    /// Marks the end of a training loader, and drops its step.
    pub fn end_loader(&mut self) {
        if let Err(error) = self.resume_loader() {
            tracing::warn!("cannot tell the other workers that this one has paused: {error}");
        }
        self.step = None;
        self.loading = false;
    }

    /// Moves the parameters of a loader's step to where lookups find them. Returns the dense
    /// values, if the step has them.
    pub fn load(&mut self, step: &mut Step) -> Option<DenseValues> {
        self.rows =
            step.rows.drain(..).map(|rows| (rows.table.name().into(), rows.into())).collect();
        let weights = step.weights.take()?;
        self.dense.iter().map(|&id| weights.values(id).map(<[f32]>::to_vec)).collect()
    }

    /// Sets the step of a training loader that the next push ends. If the previous step was not
    /// pushed, its gradients may accumulate, so its batch counts as trained with the next push.
    pub fn set_step(&mut self, step: Option<Step>) {
        if let Some(consumer) = &mut self.consumer {
            consumer.fetched += usize::from(step.is_some());
        }
        self.step = step;
    }

    /// Checks that a program that trains may take another batch before its next push.
    ///
    /// # Errors
    /// Fails if the job could not keep track of more batches without a push.
    pub fn check_accumulation(&self) -> Result<()> {
        let consumer = self.consumer.as_ref().filter(|consumer| consumer.look_ahead.is_some());
        consumer.map_or(Ok(()), |consumer| consumer.tasks.check_accumulation())
    }

    /// Returns true from [`StepState::set_step`] until that step is pushed.
    #[must_use]
    pub fn has_step(&self) -> bool {
        self.step.is_some()
    }

    /// Returns true between the push of a training loader's step and its next step.
    #[must_use]
    pub fn is_pushed(&self) -> bool {
        self.loading && self.step.is_none()
    }

    /// Forgets the rows of the step, so that the next lookup pulls them again.
    pub fn forget_rows(&mut self) {
        self.rows.clear();
    }

    /// Like [`StepState::forget_rows`], for one table.
    pub fn forget_table(&mut self, table: &str) {
        self.rows.remove(table);
    }

    /// Lets other workers continue without this one, until its next step outside a loader.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn pause(&mut self) -> Result<()> {
        self.manual.as_mut().map_or(Ok(()), ManualLoop::pause)
    }

    /// Ends the loop for steps outside a loader.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn end_manual(&mut self) -> Result<()> {
        self.manual.take().map_or(Ok(()), |mut manual| manual.pause())
    }

    /// Waits for this process's pushes, then pulls the dense values.
    ///
    /// # Errors
    /// Fails as [`Job::dense_values`] does.
    pub fn pull_dense(&self) -> Result<DenseValues> {
        Ok(self.job.dense_values(&self.dense)?.into_iter().map(|(_, values)| values).collect())
    }

    /// Pulls the rows that are not cached, in one round trip. A table may appear once. The new rows
    /// stay in the cache only if the lookup is part of a training step.
    ///
    /// # Errors
    /// Fails if a table does not exist, or as [`Job::pull`] does.
    pub fn lookup(&mut self, groups: &[Vec<Lookup>], trains: bool) -> Result<Vec<Found>> {
        if let Some(consumer) = self.consumer.as_mut().filter(|_| trains) {
            consumer.infer_look_ahead(false);
        }
        let mut located = Vec::new();
        for Lookup { table, keys, padding } in groups.iter().flatten() {
            if !self.rows.contains_key(table) {
                self.rows.insert(table.clone(), RowCache::new(self.job.existing_table(table)?));
            }
            let cache = &self.rows[table];
            located.push((cache.rows().table.clone(), cache.locate(keys, *padding)));
        }
        let wanted = located.iter().map(|(table, (_, missing))| (table, missing.as_slice()));
        let wanted: Vec<(&TableHandle, &[u64])> = wanted.collect();
        let pulled = match &self.step {
            _ if wanted.iter().all(|(_, keys)| keys.is_empty()) => vec![Vec::new(); wanted.len()],
            _ if trains && !self.loading => self.manual()?.pull(&wanted)?,
            Some(step) if trains => self.job.pull_during(step, &wanted)?,
            _ => self.job.wait_for_pushes().and_then(|()| self.job.pull(&wanted))?,
        };
        let manual = self.manual.as_ref().map(|manual| &manual.context);
        if let Some(context) = self.step.as_ref().map(Step::context).or(manual).filter(|_| trains) {
            for (lookup, (table, (positions, _))) in groups.iter().flatten().zip(&located) {
                // A loader's step has counted the keys of its batch.
                let cached = self.rows[&lookup.table].rows().keys.len();
                let counted = if self.step.is_some() { cached as u32 } else { 0 };
                let new = lookup.keys.iter().zip(positions).filter(|(_, at)| **at >= counted);
                context.pulled_rows.lock().count(table.id(), new.map(|(key, _)| key));
            }
        }
        let mut results = located.into_iter().zip(pulled);
        let select = |group: &Vec<Lookup>| {
            let mut found = Found::default();
            let mut all = Vec::new();
            let mut dim = 0;
            for ((table, (mut positions, missing)), values) in results.by_ref().take(group.len()) {
                let Some(cache) = self.rows.get_mut(table.name()) else { continue };
                let cached = cache.rows().keys.len();
                let selected = found.selection.keys.len();
                cache.extend(&missing, &values);
                cache.select(&mut positions, &mut found.selection);
                if !trains {
                    cache.truncate(cached);
                }
                found.counts.push(found.selection.keys.len() - selected);
                all.append(&mut positions);
                dim = table.dim() as usize;
            }
            let zeros = found.selection.keys.len();
            if all.contains(&RowCache::PADDING) {
                found.selection.values.resize((zeros + 1) * dim, 0.0);
            }
            // The position of padding is larger than any other.
            found.positions = all.into_iter().map(|at| i64::from(at).min(zeros as i64)).collect();
            found
        };
        Ok(groups.iter().map(select).collect())
    }

    /// Like [`StepState::lookup`] for an evaluation, but ignores the step's rows, which may
    /// [differ from the model's](Job::steps_differ_from_model).
    ///
    /// # Errors
    /// Fails as [`StepState::lookup`] does.
    pub fn lookup_exact(&mut self, groups: &[Vec<Lookup>]) -> Result<Vec<Found>> {
        let rounded = std::mem::take(&mut self.rows);
        let found = self.lookup(groups, false);
        self.rows = rounded;
        found
    }

    /// Ends the step. `dense` has the gradients of the dense variables, each with its position.
    /// Returns the new dense values, unless a loader's next step brings them.
    ///
    /// # Errors
    /// Fails if the loader's step has been pushed, or as [`Step::push`] does.
    pub fn push(
        &mut self,
        samples: u64,
        loss: Option<f64>,
        tables: Vec<TableGradient>,
        dense: Vec<(usize, Vec<f32>)>,
    ) -> Result<Option<DenseValues>> {
        self.rows.clear();
        let dense =
            Vec::from_iter(dense.into_iter().map(|(at, gradient)| (self.dense[at], gradient)));
        // A gradient shows that its variable is trained, even if another worker leaves it frozen.
        let table_ids = tables.iter().map(|gradient| gradient.table.id());
        let trained = table_ids.chain(dense.iter().map(|(id, _)| *id));
        self.job.declare_frozen(trained.map(|id| (id, false)))?;
        if let Some(mut step) = self.step.take() {
            if step.samples == 0 {
                step.samples = samples;
            }
            // A model without tables has no lookup that could show how far it fetches ahead.
            if let Some(consumer) = &mut self.consumer {
                consumer.infer_look_ahead(consumer.look_ahead.is_some());
                // A shard may drop a push only if it has the gradients of this batch and no other.
                let before = std::mem::replace(&mut consumer.fetched_at_push, consumer.fetched);
                if consumer.look_ahead != Some(0) || consumer.fetched != before + 1 {
                    step.task_step = None;
                }
            }
            return step.push(loss, tables, dense).map(|()| None);
        }
        if self.is_pushed() {
            return Err(Error::usage("the step of the loader has already been pushed"));
        }
        let ids = self.dense.clone();
        let manual = self.manual()?;
        manual.push(samples, loss, tables, dense)?;
        let weights = ids.into_iter().map(|id| manual.weights(id).map(<[f32]>::to_vec)).collect();
        if let Some(Consumer { tasks, held: Some(held), .. }) = &mut self.consumer {
            *held = held.saturating_sub(1);
            tasks.cover_released(*held);
        } else {
            // This was the step of the batches that a loader had left with the program.
            self.consumer = None;
        }
        Ok(weights)
    }

    fn manual(&mut self) -> Result<&mut ManualLoop> {
        Ok(match &mut self.manual {
            Some(manual) => manual,
            empty => empty.insert(self.job.manual_loop(self.on_nonfinite)?),
        })
    }
}
