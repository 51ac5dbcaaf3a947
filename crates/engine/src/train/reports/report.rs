//! Tells where the time of a loop goes, and what would make it faster.

use std::fmt;
use std::time::Duration;

use downpour_client::Traffic;

use crate::train::Timing;

/// The number of steps in a report on the recent past.
const RECENT_STEPS: u32 = 8;
/// Waits for reading and for servers limit a loop above this share of its time.
const WAITS_MAX: f64 = 0.25;
/// A caller that runs ahead of its device is the faster one if it waits for this share of its time.
const DEVICE_WAIT_MIN: f64 = 0.05;

/// The time and the bytes of a training loop, apart from validations.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoopReport {
    /// Where the caller has spent its time.
    pub timing: Timing,
    /// What the worker has pulled and pushed.
    pub traffic: Traffic,
    is_remote: bool,
    compresses: bool,
    device: Option<DeviceWait>,
}

#[derive(Clone, Copy, Debug)]
struct DeviceWait {
    time: Duration,
    is_overlapped: bool,
}

impl LoopReport {
    /// Returns the report for a caller that computes on an accelerator, and has `waited` for it
    /// during [`Timing::computing`]. `is_overlapped` tells whether it has launched each step before
    /// it waited for the previous one.
    #[must_use]
    pub fn with_device(self, waited: Duration, is_overlapped: bool) -> Self {
        Self { device: Some(DeviceWait { time: waited, is_overlapped }), ..self }
    }

    /// Returns the shares of reading, waiting for servers, computing and waiting for a device, from
    /// 0 to 1.
    #[must_use]
    pub fn shares(&self) -> [f64; 4] {
        let [reading, waiting, own] = self.timing.shares();
        let waited = self.device.map_or(Duration::ZERO, |device| device.time);
        let computing = self.timing.computing.max(Duration::from_nanos(1));
        let device = own * waited.div_duration_f64(computing).min(1.0);
        [reading, waiting, own - device, device]
    }

    pub(crate) fn is_link_full(&self) -> bool {
        self.is_remote && self.traffic.is_link_full()
    }

    pub(crate) fn is_network_bound(&self) -> bool {
        self.bottleneck().0 == "network"
    }

    /// Returns what limits the loop, and a remedy. That is "reading", "network", "waiting" or
    /// "computing". With a device, "device" and "main thread" replace the last.
    #[must_use]
    pub fn bottleneck(&self) -> (&'static str, &'static str) {
        // Waits overlap with the computation, so a visible one means that its stage is the slowest.
        let [reading, waiting, computing, device] = self.shares();
        let waits = reading + waiting;
        let is_overlapped = self.device.is_some_and(|device| device.is_overlapped);
        // Without overlap, the caller waits for even the fastest device.
        let device_min = if is_overlapped { DEVICE_WAIT_MIN } else { computing };
        if device > waits.max(device_min) {
            ("device", "use a lower precision, a faster device or more workers")
        } else if waits <= WAITS_MAX && self.device.is_some() {
            ("main thread", "use larger batches, compile the model, or read fewer values back")
        } else if waits <= WAITS_MAX {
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
        let [reading, waiting, computing, device] = self.shares().map(|share| 100.0 * share);
        let [received, sent] = self.traffic.bytes_per_step().map(|bytes| bytes as f64 / 1e6);
        let (bottleneck, remedy) = self.bottleneck();
        let has_article = matches!(bottleneck, "network" | "device" | "main thread");
        let article = if has_article { "the " } else { "" };
        write!(f, "reading {reading:.0}%, waiting for servers {waiting:.0}%, ")?;
        match self.device {
            Some(_) => {
                write!(f, "main thread {computing:.0}%, waiting for the device {device:.0}%")?;
            }
            None => write!(f, "computing {computing:.0}%")?,
        }
        write!(
            f,
            "; a step receives {received:.2} MB and sends {sent:.2} MB; the bottleneck is \
             {article}{bottleneck}, so to train faster, {remedy}"
        )
    }
}

/// Builds the reports of a loop from the traffic of its session.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    total: LoopReport,
    /// The session's traffic that is not the loop's.
    other: Traffic,
    /// The loop's traffic before the recent steps.
    earlier: Traffic,
    recent: Timing,
    recent_steps: u32,
}

impl Reporter {
    pub(crate) fn new(session: Traffic, is_remote: bool, compresses: bool) -> Self {
        let total = LoopReport { is_remote, compresses, ..LoopReport::default() };
        Self { total, other: session, ..Self::default() }
    }

    pub(crate) fn total(&self) -> LoopReport {
        self.total
    }

    /// Leaves out the traffic since the last step.
    pub(crate) fn skip(&mut self, session: Traffic) {
        self.other = session.since(self.total.traffic);
    }

    /// Adds a step. Returns a report on the recent ones if it is due.
    pub(crate) fn add(&mut self, step: Timing, session: Traffic) -> Option<LoopReport> {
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
    use super::*;

    #[test]
    fn report_names_the_stage_that_limits_a_device() {
        for (milliseconds, is_overlapped, expected) in [
            ([0, 1, 80, 19], true, "device"),
            ([0, 1, 80, 19], false, "main thread"),
            ([0, 10, 30, 60], false, "device"),
            ([1, 1, 95, 3], true, "main thread"),
            ([60, 5, 25, 10], true, "reading"),
            ([5, 60, 25, 10], true, "waiting"),
            ([0, 60, 10, 30], false, "waiting"),
        ] {
            let [reading, waiting, own, device] = milliseconds.map(Duration::from_millis);
            let timing = Timing { reading, waiting, computing: own + device };
            let report = LoopReport { timing, ..LoopReport::default() };
            let report = report.with_device(device, is_overlapped);
            assert_eq!(report.bottleneck().0, expected, "{report}");
            assert_eq!(report.shares().map(|share| (100.0 * share).round() as u64), milliseconds);
        }
    }

    #[test]
    fn network_is_named_only_if_responses_arrive_slowly() {
        let second = Duration::from_secs(1);
        let timing = Timing { waiting: second, ..Timing::default() };
        for (receiving, is_remote, expected) in
            [(second, true, "network"), (second / 10, true, "waiting"), (second, false, "waiting")]
        {
            let traffic = Traffic { pulling: second, receiving, ..Traffic::default() };
            let report = LoopReport { timing, traffic, is_remote, compresses: true, device: None };
            assert_eq!(report.bottleneck().0, expected);
        }
    }
}
