//! Tells where the time of a loop goes, and what would make it faster.

use std::fmt;

use downpour_client::Traffic;

use super::Timing;

/// The number of steps in a report on the recent past.
const RECENT_STEPS: u32 = 8;

/// The time and the bytes of a training loop, apart from validations.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoopReport {
    /// Where the caller has spent its time.
    pub timing: Timing,
    /// What the worker has pulled and pushed.
    pub traffic: Traffic,
    is_remote: bool,
    compresses: bool,
}

impl LoopReport {
    pub(super) fn is_link_full(&self) -> bool {
        self.is_remote && self.traffic.is_link_full()
    }

    pub(super) fn is_network_bound(&self) -> bool {
        self.bottleneck().0 == "network"
    }

    /// Returns what limits the loop, which is "reading", "network", "waiting" or "computing", and a
    /// remedy.
    #[must_use]
    pub fn bottleneck(&self) -> (&'static str, &'static str) {
        // Waits overlap with the computation, so a visible one means that its stage is the slowest.
        let [reading, waiting, computing] = self.timing.shares();
        if computing >= 0.75 {
            ("computing", "use a faster device or more workers")
        } else if reading > waiting {
            ("reading", "read fewer columns, convert any text files to Parquet, or add cores")
        } else if !self.is_link_full() {
            ("waiting", "use larger batches, more servers, or a higher pipeline depth")
        } else if self.compresses {
            ("network", "use larger batches, more servers, or faster links")
        } else {
            ("network", "turn compression on, or use larger batches or more servers")
        }
    }
}

impl fmt::Display for LoopReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [reading, waiting, computing] = self.timing.shares().map(|share| 100.0 * share);
        let [received, sent] = self.traffic.bytes_per_step().map(|bytes| bytes as f64 / 1e6);
        let (bottleneck, remedy) = self.bottleneck();
        let article = if self.is_network_bound() { "the " } else { "" };
        write!(
            f,
            "reading {reading:.0}%, waiting for servers {waiting:.0}%, computing {computing:.0}%; \
             a step receives {received:.2} MB and sends {sent:.2} MB; the bottleneck is \
             {article}{bottleneck}, so to train faster, {remedy}"
        )
    }
}

/// Builds the reports of a loop from the traffic of its session.
#[derive(Debug, Default)]
pub(super) struct Reporter {
    total: LoopReport,
    /// The session's traffic that is not the loop's.
    other: Traffic,
    /// The loop's traffic before the recent steps.
    earlier: Traffic,
    recent: Timing,
    recent_steps: u32,
}

impl Reporter {
    pub(super) fn new(session: Traffic, is_remote: bool, compresses: bool) -> Self {
        let total = LoopReport { is_remote, compresses, ..LoopReport::default() };
        Self { total, other: session, ..Self::default() }
    }

    pub(super) fn total(&self) -> LoopReport {
        self.total
    }

    /// Leaves out the traffic since the last step.
    pub(super) fn skip(&mut self, session: Traffic) {
        self.other = session.since(self.total.traffic);
    }

    /// Adds a step. Returns a report on the recent ones if it is due.
    pub(super) fn add(&mut self, step: Timing, session: Traffic) -> Option<LoopReport> {
        self.total.timing = self.total.timing + step;
        self.total.traffic = session.since(self.other);
        self.recent = self.recent + step;
        self.recent_steps = (self.recent_steps + 1) % RECENT_STEPS;
        (self.recent_steps == 0).then(|| {
            let earlier = std::mem::replace(&mut self.earlier, self.total.traffic);
            let timing = std::mem::take(&mut self.recent);
            LoopReport { timing, traffic: self.total.traffic.since(earlier), ..self.total }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn network_is_named_only_if_responses_arrive_slowly() {
        let second = Duration::from_secs(1);
        let timing = Timing { waiting: second, ..Timing::default() };
        for (receiving, is_remote, expected) in
            [(second, true, "network"), (second / 10, true, "waiting"), (second, false, "waiting")]
        {
            let traffic = Traffic { pulling: second, receiving, ..Traffic::default() };
            let report = LoopReport { timing, traffic, is_remote, compresses: true };
            assert_eq!(report.bottleneck().0, expected);
        }
    }
}
