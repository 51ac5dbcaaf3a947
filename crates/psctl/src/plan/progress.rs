//! Shows the progress of moves on stderr: a bar on a terminal, and occasional lines otherwise.

use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};

use crate::output::{Format, bytes};

/// Interval between lines when there is no bar.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// The progress of a set of moves. Dropping it erases the bar.
pub(crate) struct Progress {
    bar: ProgressBar,
    last_line: Instant,
    /// The bytes that were left at the previous update.
    left: u64,
}

impl Progress {
    pub(crate) fn new(format: Format) -> Self {
        let bar = match format {
            Format::Table => ProgressBar::new(0),
            Format::Json => ProgressBar::hidden(),
        };
        let style = ProgressStyle::with_template("{bar:30} {wide_msg}");
        let bar = bar.with_style(style.expect("the template is valid"));
        let bar = bar.with_finish(ProgressFinish::AndClear);
        Progress { bar, last_line: Instant::now(), left: 0 }
    }

    /// Shows that `left` bytes are still to be sent, with a description of the remaining work.
    pub(crate) fn update(&mut self, left: u64, description: &str) {
        // Shards grow and transfers restart. That raises the total, so the bar never moves back.
        self.bar.inc(self.left.saturating_sub(left));
        self.bar.set_length(self.bar.position().saturating_add(left));
        self.left = left;
        let text = text(self.bar.position(), left, self.bar.per_sec(), description);
        if self.bar.is_hidden() && self.last_line.elapsed() >= LINE_INTERVAL {
            self.last_line = Instant::now();
            print_status!("{text}");
        }
        self.bar.set_message(text);
    }

    /// Prints a line above the bar.
    pub(crate) fn note(&self, line: &str) {
        self.bar.suspend(|| print_status!("{line}"));
    }
}

fn text(sent: u64, left: u64, bytes_per_s: f64, description: &str) -> String {
    if left == 0 {
        return description.to_owned();
    }
    let mut text = format!("{} of {}", bytes(sent), bytes(sent.saturating_add(left)));
    if bytes_per_s >= 1.0
        && let Ok(estimate) = Duration::try_from_secs_f64(left as f64 / bytes_per_s)
    {
        text += &format!(" at {}/s, {} left", bytes(bytes_per_s as u64), HumanDuration(estimate));
    }
    format!("{text}; {description}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_an_estimate_once_the_rate_is_known() {
        assert_eq!(text(0, 3072, 0.0, "3 moves"), "0 B of 3.00 KiB; 3 moves");
        assert_eq!(
            text(1024, 2048, 512.0, "2 moves"),
            "1.00 KiB of 3.00 KiB at 512 B/s, 4 seconds left; 2 moves"
        );
        assert_eq!(text(3072, 0, 512.0, "1 move"), "1 move");
    }

    #[test]
    fn growing_shards_raise_the_total() {
        let mut progress = Progress::new(Format::Json);
        [100, 60, 70, 20].into_iter().for_each(|left| progress.update(left, ""));
        assert_eq!((progress.bar.position(), progress.bar.length()), (90, Some(110)));
    }
}
