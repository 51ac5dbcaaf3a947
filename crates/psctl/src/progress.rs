//! Shows the progress of a long operation on stderr, with its rate and the time left.

use std::time::{Duration, Instant};

use downpour_predict::export::BYTES;
use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;

use crate::output::{self, Format};

/// Time until the first plain line, so that short operations print none.
const FIRST_LINE_DELAY: Duration = Duration::from_secs(3);
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between updates of the bar's text.
const BAR_INTERVAL: Duration = Duration::from_millis(50);

/// A progress bar that disappears on drop. Without a terminal, or with JSON output, it prints an
/// occasional plain line instead.
pub(crate) struct Progress {
    bar: ProgressBar,
    state: Mutex<State>,
}

struct State {
    /// The verb of the current stage, and its start.
    stage: Option<(&'static str, Instant)>,
    next_update: Instant,
}

impl Progress {
    pub(crate) fn new(format: Format) -> Self {
        let style = ProgressStyle::with_template("{bar:20} {wide_msg}").expect("a valid template");
        let bar = match format {
            Format::Table => ProgressBar::no_length(),
            Format::Json => ProgressBar::hidden(),
        };
        let bar = bar.with_style(style).with_finish(ProgressFinish::AndClear);
        let delay = if bar.is_hidden() { FIRST_LINE_DELAY } else { Duration::ZERO };
        let state = State { stage: None, next_update: Instant::now() + delay };
        Progress { bar, state: Mutex::new(state) }
    }

    /// Reports a state such as "saved 3 of 8 shards". `unit` is a plural noun or [`BYTES`]. Another
    /// `verb` starts a new stage, which has its own rate.
    pub(crate) fn set(&self, verb: &'static str, done: u64, total: u64, unit: &'static str) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let stage = state.stage.filter(|stage| stage.0 == verb).unwrap_or((verb, now));
        state.stage = Some(stage);
        if now < state.next_update {
            return;
        }
        let line = line(verb, (done, total), unit, now - stage.1);
        if self.bar.is_hidden() {
            print_status!("{line}");
            state.next_update = now + LINE_INTERVAL;
        } else {
            self.bar.update(|bar| {
                bar.set_len(total);
                bar.set_pos(done);
            });
            self.bar.set_message(line);
            state.next_update = now + BAR_INTERVAL;
        }
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    /// Prints a line above the bar.
    pub(crate) fn print(&self, line: &str) {
        self.bar.suspend(|| print_status!("{line}"));
    }
}

fn line(verb: &str, (done, total): (u64, u64), unit: &str, elapsed: Duration) -> String {
    let rate = done as f64 / elapsed.as_secs_f64();
    let (amount, speed) = if unit == BYTES {
        let [done, total, rate] = [done, total, rate as u64].map(output::bytes);
        (format!("{done} of {total}"), rate)
    } else {
        let digits = if rate < 1.0 { 3 } else { 1 };
        (format!("{done} of {total} {unit}"), format!("{rate:.digits$} {unit}"))
    };
    match Duration::try_from_secs_f64(total.saturating_sub(done) as f64 / rate) {
        Ok(left) if rate.is_finite() => {
            format!("{verb} {amount}, {speed}/s, {} left", HumanDuration(left))
        }
        _ => format!("{verb} {amount}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_a_rate_and_an_estimate_once_work_is_done() {
        let line = |work, unit, seconds| line("read", work, unit, Duration::from_secs(seconds));
        assert_eq!(line((0, 8), "shards", 4), "read 0 of 8 shards");
        assert_eq!(line((2, 8), "shards", 0), "read 2 of 8 shards");
        assert_eq!(
            line((6, 36), "shards", 4),
            "read 6 of 36 shards, 1.5 shards/s, 20 seconds left"
        );
        assert_eq!(
            line((1 << 30, 4 << 30), BYTES, 4),
            "read 1.00 GiB of 4.00 GiB, 256.00 MiB/s, 12 seconds left"
        );
    }
}
