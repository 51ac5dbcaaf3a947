//! Shows the progress of a long operation on stderr, with its rate and the time left.

use std::time::{Duration, Instant};

use downpour_predict::export::BYTES;
use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;

use crate::output::{self, Format, count};

/// Time until the first plain line, so that short operations print none.
const FIRST_LINE_DELAY: Duration = Duration::from_secs(3);
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between updates of the bar's text.
const BAR_INTERVAL: Duration = Duration::from_millis(50);

/// A progress bar that disappears on drop. Without a terminal, or with JSON output, it prints an
/// occasional plain line instead.
///
/// Each update describes a state such as "saved 3 of 8 shards". `unit` is a plural noun or
/// [`BYTES`]. Another `verb` or `unit` starts a new stage, which has its own rate.
pub(crate) struct Progress {
    bar: ProgressBar,
    state: Mutex<State>,
}

struct State {
    stage: Option<Stage>,
    /// Text that follows the numbers.
    detail: String,
    next_update: Instant,
}

#[derive(Clone, Copy)]
struct Stage {
    verb: &'static str,
    unit: &'static str,
    done: u64,
    total: Option<u64>,
    started: Instant,
    /// The work that was already done at `started`. It does not count toward the rate.
    done_at_start: u64,
}

impl Progress {
    pub(crate) fn new(format: Format) -> Self {
        let bar = match format {
            Format::Table => ProgressBar::no_length(),
            Format::Json => ProgressBar::hidden(),
        };
        // The text is longer than the bar, and matters more on a narrow terminal.
        let style = ProgressStyle::with_template("{bar:10} {wide_msg}").expect("a valid template");
        let bar = bar.with_style(style).with_finish(ProgressFinish::AndClear);
        let delay = if bar.is_hidden() { FIRST_LINE_DELAY } else { Duration::ZERO };
        let state =
            State { stage: None, detail: String::new(), next_update: Instant::now() + delay };
        Progress { bar, state: Mutex::new(state) }
    }

    /// Reports that `done` of `total` units are done. `total` is `None` if it is unknown.
    pub(crate) fn set(
        &self,
        verb: &'static str,
        done: u64,
        total: impl Into<Option<u64>>,
        unit: &'static str,
    ) {
        self.update(verb, unit, |_| (done, total.into()));
    }

    /// Like [`set`](Self::set), but reports that `more` units were done since the last call.
    pub(crate) fn add(
        &self,
        verb: &'static str,
        more: u64,
        total: impl Into<Option<u64>>,
        unit: &'static str,
    ) {
        self.update(verb, unit, |stage| (stage.map_or(0, |stage| stage.done) + more, total.into()));
    }

    /// Like [`set`](Self::set), for work of which only the rest is known. A rest that grows raises
    /// the total, so the bar never moves back.
    pub(crate) fn set_left(&self, verb: &'static str, left: u64, unit: &'static str) {
        self.update(verb, unit, |stage| {
            let done = stage.map_or(0, |stage| stage.done + stage.left().saturating_sub(left));
            (done, Some(done.saturating_add(left)))
        });
    }

    /// Sets the text that follows the numbers, from the next update on.
    pub(crate) fn set_detail(&self, detail: String) {
        self.state.lock().detail = detail;
    }

    /// `work` gets the stage, unless it is new, and returns what is done and the total.
    fn update(
        &self,
        verb: &'static str,
        unit: &'static str,
        work: impl FnOnce(Option<Stage>) -> (u64, Option<u64>),
    ) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let current = state.stage.filter(|stage| stage.verb == verb && stage.unit == unit);
        let (done, total) = work(current);
        let stage = match current {
            Some(stage) => Stage { done, total, ..stage },
            None => Stage { verb, unit, done, total, started: now, done_at_start: done },
        };
        state.stage = Some(stage);
        if now < state.next_update {
            return;
        }
        let mut line = stage.line(now - stage.started);
        if !state.detail.is_empty() {
            line = format!("{line}; {}", state.detail);
        }
        if self.bar.is_hidden() {
            print_status!("{line}");
            state.next_update = now + LINE_INTERVAL;
        } else {
            self.bar.update(|bar| {
                // The bar stays empty while the total is unknown.
                bar.set_len(total.unwrap_or(u64::MAX));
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

impl Stage {
    fn left(&self) -> u64 {
        self.total.unwrap_or(0).saturating_sub(self.done)
    }

    fn line(&self, elapsed: Duration) -> String {
        let Self { verb, unit, done, .. } = *self;
        let mut line = match (self.total, unit) {
            (Some(total), BYTES) => {
                format!("{verb} {} of {}", output::bytes(done), output::bytes(total))
            }
            (None, BYTES) => format!("{verb} {}", output::bytes(done)),
            (Some(total), _) => format!("{verb} {} of {} {unit}", count(done), count(total)),
            (None, _) => format!("{verb} {} {unit}", count(done)),
        };
        let rate = done.saturating_sub(self.done_at_start) as f64 / elapsed.as_secs_f64();
        if !rate.is_normal() {
            return line;
        }
        line += &match rate {
            _ if unit == BYTES => format!(", {}/s", output::bytes(rate as u64)),
            ..1.0 => format!(", {rate:.3} {unit}/s"),
            ..100.0 => format!(", {rate:.1} {unit}/s"),
            _ => format!(", {} {unit}/s", count(rate as u64)),
        };
        if self.left() > 0
            && let Ok(left) = Duration::try_from_secs_f64(self.left() as f64 / rate)
        {
            line += &format!(", {} left", HumanDuration(left));
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(progress: &Progress, seconds: u64) -> String {
        progress.state.lock().stage.unwrap().line(Duration::from_secs(seconds))
    }

    #[test]
    fn line_has_a_rate_and_an_estimate_once_work_is_done() {
        let progress = Progress::new(Format::Json);
        progress.set("read", 0, 36, "shards");
        assert_eq!(line(&progress, 4), "read 0 of 36 shards");
        progress.set("read", 6, 36, "shards");
        assert_eq!(line(&progress, 0), "read 6 of 36 shards");
        assert_eq!(line(&progress, 4), "read 6 of 36 shards, 1.5 shards/s, 20 seconds left");
        progress.set("read", 0, 4 << 30, BYTES);
        progress.set("read", 1 << 30, 4 << 30, BYTES);
        assert_eq!(line(&progress, 4), "read 1.00 GiB of 4.00 GiB, 256.00 MiB/s, 12 seconds left");
    }

    #[test]
    fn rate_leaves_out_the_work_before_the_first_update() {
        let progress = Progress::new(Format::Json);
        progress.add("read", 5000, None, "rows");
        progress.add("read", 4000, None, "rows");
        assert_eq!(line(&progress, 2), "read 9,000 rows, 2,000 rows/s");
    }

    #[test]
    fn growing_rest_raises_the_total() {
        let progress = Progress::new(Format::Json);
        for left in [100, 60, 70, 20] {
            progress.set_left("moved", left, BYTES);
        }
        assert_eq!(line(&progress, 0), "moved 90 B of 110 B");
    }
}
