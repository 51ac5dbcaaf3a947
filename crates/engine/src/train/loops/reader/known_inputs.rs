//! Owns what a job stores about its inputs, and checks the rows of a training loop against it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Instant, SystemTime};

use downpour_client::Session;
use downpour_data::{DataCheck, InputWatcher};
use downpour_features::Schema;
use downpour_features::drift::{DriftMonitor, InputProfile, Period};
use downpour_model::properties::{INPUT_PROFILE, LIST_FEATURES, MAP_FEATURES, TIME_UNITS};

use crate::connection::Connection;
use crate::job::Job;
use crate::spec::Layout;
use crate::warnings::Warnings;
use crate::{Error, Result};

/// The forms and the profile of a job's inputs, as the reader of one loop uses them.
pub(crate) struct KnownInputs {
    /// The loop's schema, in which features that have had only single values accept no others.
    pub(super) schema: Arc<Schema>,
    pub(super) watcher: InputWatcher,
    periods: Receiver<Period>,
    monitor: DriftMonitor,
    /// What the periods are compared with, and since when.
    profile: Option<(InputProfile, Instant)>,
    /// The fingerprint of the loop's files. `None` for a stream.
    files: Option<u64>,
    /// Where the profile is stored. `None` unless the schema is the job's.
    store: Option<Connection>,
    session: Session,
    warnings: Warnings,
    /// The number of warnings so far.
    warned: usize,
}

impl KnownInputs {
    /// Records which features have lists, and fails if one has changed its form. Exports refuse a
    /// list for a feature that had none, and keys without weights for one that had maps.
    pub(crate) fn store_forms(
        job: &Job,
        data: &DataCheck,
        layout: &Layout,
        is_stream: bool,
    ) -> Result<()> {
        job.connection().properties().update(LIST_FEATURES, |features| {
            if layout.checked {
                return Ok(data.update_forms(features.get_or_insert_default(), is_stream)?);
            }
            for (name, is_list) in data.list_features() {
                *features.get_or_insert_default().entry(name.into()).or_default() |= is_list;
            }
            Ok(())
        })?;
        job.connection().properties().update(MAP_FEATURES, |stored| {
            let mut maps = stored.take().unwrap_or_default();
            data.update_maps(&mut maps);
            *stored = (!maps.is_empty()).then_some(maps);
            Ok(())
        })?;
        if layout.checked && !layout.schema.time_units().is_empty() {
            job.connection().properties().update(TIME_UNITS, |units| {
                data.update_time_units(units.get_or_insert_default());
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Fails if the data has its times in other units than the job's earlier data.
    pub(crate) fn check_times(job: &Job, data: &DataCheck) -> Result<()> {
        if !data.schema().time_units().is_empty() && !job.stopping() {
            let trained = TIME_UNITS.get(&job.status()?.properties)?;
            data.require_time_units(&trained.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Fails if data to be scored lacks the weights that the job's training data had.
    pub(crate) fn check_weights(job: &Job, data: &DataCheck) -> Result<()> {
        let maps = job.connection().properties().get(MAP_FEATURES)?;
        Ok(data.require_weights(&maps.unwrap_or_default())?)
    }

    pub(crate) fn read(
        job: &Job,
        layout: &Layout,
        data: &DataCheck,
        is_stream: bool,
    ) -> Result<Box<Self>> {
        let is_checked = layout.checked && !job.stopping();
        let mut single_valued = BTreeSet::new();
        let mut time_units = layout.schema.time_units().clone();
        if is_checked {
            let status = job.status()?;
            time_units.extend(TIME_UNITS.get(&status.properties)?.into_iter().flatten());
            let features = LIST_FEATURES.get(&status.properties)?.into_iter().flatten();
            single_valued.extend(features.filter_map(|(name, is_list)| (!is_list).then_some(name)));
        }
        let schema = layout.schema.for_training(single_valued, data.options().max_malformed);
        let schema = Arc::new(schema.with_time_units(&time_units));
        let (watcher, periods) = InputWatcher::new(&schema)?;
        Ok(Box::new(Self {
            monitor: DriftMonitor::new(schema.clone()),
            schema,
            watcher,
            periods,
            profile: None,
            // A custom dataset may have no fingerprint.
            files: Some(data.dataset().fingerprint()?).filter(|hash| !is_stream && *hash != 0),
            store: is_checked.then(|| job.connection().clone()),
            session: job.session().clone(),
            warnings: job.warning_log().clone(),
            warned: 0,
        }))
    }

    /// Compares the periods that the watcher has drawn since the last call, and reports changes.
    pub(super) fn report_drift(&mut self) {
        while let Ok(period) = self.periods.try_recv() {
            let current = self.profile.take();
            let current = current.filter(|(_, since)| since.elapsed() < InputProfile::LIFETIME);
            let (profile, since) =
                current.unwrap_or_else(|| (self.update_profile(&period), Instant::now()));
            // Sorted files differ from their own first rows, which says nothing about the model.
            let is_own = self.files.is_some() && profile.files == self.files;
            let changes = if is_own { Vec::new() } else { self.monitor.compare(&profile, &period) };
            for warning in changes {
                self.warned += 1;
                // A later change can have the same words.
                self.warnings.warn(&format!("{} {warning}", self.warned), &warning);
            }
            self.session.set_input_changes(self.monitor.changes() as u32);
            self.profile = Some((profile, since));
        }
    }

    /// Returns the job's profile, and stores that of `period` if it has none or an expired one. The
    /// expired one is still returned, or else a daily run would only compare its data with itself.
    ///
    /// Any worker's profile will do, so the last one to store it wins.
    fn update_profile(&self, period: &Period) -> InputProfile {
        let now = SystemTime::now();
        let own = || {
            let mut own = InputProfile::new(&self.schema, period, now);
            own.files = self.files;
            own
        };
        let Some(store) = &self.store else { return own() };
        let stored = store.properties().get_attached(&INPUT_PROFILE).unwrap_or_else(|error| {
            log_failure("read", &error);
            None
        });
        match stored.filter(|stored| stored.fits(&self.schema)) {
            Some(stored) if !stored.has_expired(now) => stored,
            expired => {
                let own = own();
                let stored = store.properties().set_attached(&INPUT_PROFILE, Some(&own));
                stored.unwrap_or_else(|error| log_failure("store", &error));
                expired.unwrap_or(own)
            }
        }
    }
}

/// A profile only leads to warnings, so training goes on without the job's.
fn log_failure(verb: &str, error: &Error) {
    if !matches!(error, Error::Stopped) {
        tracing::warn!("cannot {verb} the profile of the job's inputs: {error}");
    }
}
