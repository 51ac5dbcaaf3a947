//! Limits how long a program goes on while its periodic saves fail. It would otherwise train for
//! days on a model that the next fault discards.

use std::time::{Duration, Instant};

use downpour_client::{Error as ClientError, RejectionKind};

use crate::{Error, Result};

/// Sets [`patience`] in seconds.
const PATIENCE_VARIABLE: &str = "DOWNPOUR_CHECKPOINT_PATIENCE_S";
const PATIENCE_DEFAULT: Duration = Duration::from_secs(15 * 60);

/// Returns how long periodic saves may keep failing.
fn patience() -> Result<Duration> {
    let Ok(text) = std::env::var(PATIENCE_VARIABLE) else { return Ok(PATIENCE_DEFAULT) };
    text.trim().parse().map(Duration::from_secs).map_err(|_| {
        Error::usage(format!("{PATIENCE_VARIABLE} must be a whole number of seconds, got {text:?}"))
    })
}

/// Since when a kind of save has been failing.
#[derive(Debug, Default)]
pub(crate) struct Outage(Option<Instant>);

impl Outage {
    /// Records a failure. Returns true if the failures have outlasted the patience.
    pub(crate) fn is_too_long(&mut self) -> Result<bool> {
        Ok(self.0.get_or_insert_with(Instant::now).elapsed() >= patience()?)
    }

    pub(crate) fn end(&mut self) {
        self.0 = None;
    }

    /// Returns the error for the program. One that catches it and goes on gets as much time again.
    pub(crate) fn give_up(&mut self, what: &'static str, cause: &str) -> Error {
        let seconds = self.0.take().map_or(0, |since| since.elapsed().as_secs());
        let message = format!(
            "this has been failing for {seconds} s, so training stops: {cause}. Fix that, and run \
             the program again to resume; to train on for longer, raise {PATIENCE_VARIABLE}"
        );
        ClientError::Rejected { what, code: RejectionKind::Other, message }.into()
    }
}
