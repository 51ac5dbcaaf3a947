//! Looks at training rows in their original order, which a shuffle would hide.

use std::sync::mpsc::{Receiver, Sender, channel};

use downpour_features::drift::Period;
use downpour_features::{Encoded, Result, Schema};

use super::limits::{LIMIT_ROWS, MissingLimit};

/// The rows that are drawn for a period.
const PERIOD_ROWS: usize = 4096;
/// The rows at the end of the data make a shorter period, if this many were drawn.
const PERIOD_ROWS_MIN: usize = 512;
/// The first `RUN_ROWS` of every `STRIDE_ROWS` rows are drawn. Single rows would be slower to copy,
/// and could follow a pattern such as one positive and three negatives.
const RUN_ROWS: usize = 64;
const STRIDE_ROWS: usize = 256;

/// Enforces the limits of a schema, and draws the [`Period`]s in which training looks for drift.
///
/// Each thread that reads files has a clone, which starts with its first split.
#[derive(Clone)]
pub struct InputWatcher {
    limits: Vec<MissingLimit>,
    /// The number of rows since the limits were enforced.
    unchecked_rows: usize,
    /// The number of rows since the current stride began.
    stride_rows: usize,
    drawn: Encoded,
    periods: Sender<Period>,
}

impl InputWatcher {
    /// Returns a watcher, and the receiver of the periods that it and its clones draw. The caller
    /// must empty the receiver as it reads.
    ///
    /// # Errors
    /// Fails if the schema has a limit for a column that is no input or label.
    pub fn new(schema: &Schema) -> Result<(Self, Receiver<Period>)> {
        let (periods, receiver) = channel();
        let limits = MissingLimit::all(schema)?;
        let drawn = Encoded::empty(schema);
        Ok((Self { limits, unchecked_rows: 0, stride_rows: 0, drawn, periods }, receiver))
    }

    /// Takes the next `rows` of the data, which are indices into `batch`.
    ///
    /// # Errors
    /// Fails if a limit is broken. The last rows may wait for [`InputWatcher::enforce_limits`].
    pub fn add(&mut self, batch: &Encoded, mut rows: &[usize]) -> Result<()> {
        while !rows.is_empty() {
            let is_drawn = self.stride_rows < RUN_ROWS;
            let end = if is_drawn { RUN_ROWS } else { STRIDE_ROWS };
            let run;
            (run, rows) = rows.split_at(rows.len().min(end - self.stride_rows));
            self.stride_rows = (self.stride_rows + run.len()) % STRIDE_ROWS;
            self.limits.iter_mut().for_each(|limit| limit.add(batch, run));
            self.unchecked_rows += run.len();
            if self.unchecked_rows >= LIMIT_ROWS {
                self.enforce_limits()?;
            }
            if is_drawn {
                self.drawn.extend_selected(batch, run);
            }
            if self.drawn.rows() >= PERIOD_ROWS {
                self.end_period();
            }
        }
        Ok(())
    }

    /// Checks the rows so far. Call it before they are trained.
    ///
    /// # Errors
    /// Fails if they break a limit.
    pub fn enforce_limits(&mut self) -> Result<()> {
        self.unchecked_rows = 0;
        self.limits.iter_mut().try_for_each(MissingLimit::enforce)
    }

    /// Sends the current period, unless it is too short. Call it at the end of the data.
    pub fn end_period(&mut self) {
        if self.drawn.rows() >= PERIOD_ROWS_MIN {
            let empty = self.drawn.empty_like();
            // A thread that reads ahead may outlive its loop.
            _ = self.periods.send(Period::new(std::mem::replace(&mut self.drawn, empty)));
        }
    }
}
