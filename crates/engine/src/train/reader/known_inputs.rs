//! Owns what a job stores about its inputs, and checks the rows of a training loop against it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Instant, SystemTime};

use downpour_client::Session;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_data::drift::{DriftMonitor, InputProfile, Period};
use downpour_data::{DataCheck, InputWatcher, Schema};
use downpour_model::labels::{INPUT_PROFILE, LIST_FEATURES};

use crate::connection::Cluster;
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
    /// `None` unless the schema is the job's.
    store: Option<ProfileStore>,
    session: Session,
    warnings: Warnings,
    /// The number of warnings so far.
    warned: usize,
}

impl KnownInputs {
    /// Records which features have lists, and fails if one has changed its form. Exports refuse a
    /// list for a feature that had none.
    pub(crate) fn store_forms(
        job: &Job,
        data: &DataCheck,
        layout: &Layout,
        is_stream: bool,
    ) -> Result<()> {
        job.connection().labels().update(LIST_FEATURES, |features| {
            if layout.checked {
                return Ok(data.update_forms(features.get_or_insert_default(), is_stream)?);
            }
            for (name, is_list) in data.list_features() {
                *features.get_or_insert_default().entry(name.into()).or_default() |= is_list;
            }
            Ok(())
        })?;
        Ok(())
    }

    pub(crate) fn read(job: &Job, layout: &Layout) -> Result<Box<Self>> {
        let is_checked = layout.checked && !job.stopping();
        let mut single_valued = BTreeSet::new();
        if is_checked {
            let features = LIST_FEATURES.get(&job.status()?.labels)?.into_iter().flatten();
            single_valued.extend(features.filter_map(|(name, is_list)| (!is_list).then_some(name)));
        }
        let schema = Arc::new(layout.schema.for_training(single_valued));
        let (watcher, periods) = InputWatcher::new(&schema)?;
        Ok(Box::new(Self {
            monitor: DriftMonitor::new(schema.clone()),
            schema,
            watcher,
            periods,
            profile: None,
            store: is_checked.then(|| ProfileStore {
                cluster: job.cluster().clone(),
                session: job.session().clone(),
                job_name: job.connection().job_name(),
            }),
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
            for warning in self.monitor.compare(&profile, &period) {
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
        let own = || InputProfile::new(&self.schema, period, now);
        let Some(store) = &self.store else { return own() };
        let stored = store.load().unwrap_or_else(|error| {
            log_failure("read", &error);
            None
        });
        match stored.filter(|stored| stored.fits(&self.schema)) {
            Some(stored) if !stored.has_expired(now) => stored,
            expired => {
                let own = own();
                store.save(&own).unwrap_or_else(|error| log_failure("store", &error));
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

/// Reads and writes [`INPUT_PROFILE`]. It holds no [`Job`], which the reader must not keep open.
struct ProfileStore {
    cluster: Cluster,
    session: Session,
    job_name: String,
}

impl ProfileStore {
    fn load(&self) -> Result<Option<InputProfile>> {
        let status = self.cluster.coordinators().brief_status(&self.job_name, false);
        let labels = self.cluster.block_on_interruptible(status)?.unwrap_or_default().labels;
        let name = INPUT_PROFILE.label().text(&labels).and_then(AttachmentName::parse);
        let Some(name) = name else { return Ok(None) };
        match self
            .cluster
            .block_on_interruptible(async { Ok::<_, Error>(self.session.attachment(name).await) })?
        {
            // Another worker has just stored its own first profile.
            Err(downpour_client::Error::NotFound { .. }) => Ok(None),
            content => Ok(Some(INPUT_PROFILE.decode(&content?)?)),
        }
    }

    fn save(&self, profile: &InputProfile) -> Result<()> {
        let content = INPUT_PROFILE.encode(profile).into();
        let request = self.session.attach(INPUT_PROFILE.label().key(), content);
        self.cluster.block_on_interruptible(request).map(drop)
    }
}
