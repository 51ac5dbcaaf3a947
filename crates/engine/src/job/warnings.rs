//! The warnings about a job's data and loss. Each is logged once, however many loops find it.

use std::sync::Arc;

use downpour_data::DataCheck;
use parking_lot::Mutex;

use super::Job;
use crate::Result;

/// The subject and the text of each warning so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<(String, String)>>>);

impl Warnings {
    /// Logs `message`, unless there has been a warning about `subject`.
    pub(crate) fn warn(&self, subject: &str, message: &str) {
        let mut warnings = self.0.lock();
        if !warnings.iter().any(|(known, _)| known == subject) {
            tracing::warn!("{message}");
            warnings.push((subject.into(), message.into()));
        }
    }

    /// Logs the new warnings of `check`, or fails with its error.
    pub(crate) fn report(&self, check: &DataCheck) -> Result<()> {
        check.warnings()?.iter().for_each(|message| self.warn(message, message));
        Ok(())
    }
}

impl Job {
    /// Logs the warnings of a [check](crate::Source::check) that have not been logged, and adds
    /// them to [`Job::warnings`]. Loops do this for their own data.
    ///
    /// # Errors
    /// Fails if the check has shown that a model cannot learn from its training data.
    pub fn report_check(&self, check: &DataCheck) -> Result<()> {
        self.inner.warnings.report(check)
    }

    /// Returns the warnings about the data and the loss that this handle's loops have logged.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.inner.warnings.0.lock().iter().map(|(_, message)| message.clone()).collect()
    }

    pub(crate) fn warning_log(&self) -> &Warnings {
        &self.inner.warnings
    }
}
