//! The warnings about a job's data and loss. Each is logged once, however many loops find it.

use std::sync::Arc;

use downpour_data::DataCheck;
use parking_lot::Mutex;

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

    /// Logs `message` unless it is the last warning about `subject`, which it replaces.
    pub(crate) fn update(&self, subject: &str, message: &str) {
        self.0.lock().retain(|(known, text)| known != subject || text == message);
        self.warn(subject, message);
    }

    /// Logs the new warnings of `check`, or fails with its error.
    pub(crate) fn report(&self, check: &DataCheck) -> Result<()> {
        check.warnings()?.iter().for_each(|message| self.warn(message, message));
        Ok(())
    }

    /// Returns the text of each warning so far.
    pub(crate) fn messages(&self) -> Vec<String> {
        self.0.lock().iter().map(|(_, message)| message.clone()).collect()
    }
}
