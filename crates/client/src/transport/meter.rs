//! Measures a session's traffic, and how long it waits for each server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use downpour_core::id::ServerRef;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

/// What a session has sent and received, without the headers of the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The bytes of pushes and of the requests of pulls.
    pub sent_bytes: u64,
    /// The bytes that pulls have returned.
    pub received_bytes: u64,
    /// The number of pushes of gradients.
    pub pushes: u64,
    /// The time with a pull in flight.
    pub pulling: Duration,
    /// The part of that time in which a response had begun to arrive. 0 over gRPC.
    pub receiving: Duration,
}

impl Traffic {
    /// Returns the traffic after an `earlier` reading.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
            pushes: self.pushes.saturating_sub(earlier.pushes),
            pulling: self.pulling.saturating_sub(earlier.pulling),
            receiving: self.receiving.saturating_sub(earlier.receiving),
        }
    }

    /// Returns the mean bytes received and sent for each push.
    #[must_use]
    pub fn bytes_per_step(self) -> [u64; 2] {
        [self.received_bytes, self.sent_bytes].map(|bytes| bytes / self.pushes.max(1))
    }

    /// Returns true if bandwidth limits the pulls. A long link or a busy server delays the start of
    /// a response, but a full link stretches it.
    #[must_use]
    pub fn is_link_full(self) -> bool {
        self.receiving > self.pulling / 2
    }
}

/// Adds up the time in which at least one operation runs.
#[derive(Debug, Default)]
struct Stopwatch {
    running: usize,
    since: Option<Instant>,
    total: Duration,
}

impl Stopwatch {
    fn start(&mut self) {
        self.running += 1;
        self.since.get_or_insert_with(Instant::now);
    }

    fn stop(&mut self) {
        self.running -= 1;
        if self.running == 0 {
            self.total = self.elapsed();
            self.since = None;
        }
    }

    fn elapsed(&self) -> Duration {
        self.total + self.since.map(|since| since.elapsed()).unwrap_or_default()
    }

    fn take(&mut self) -> Duration {
        let elapsed = self.elapsed();
        self.total = Duration::ZERO;
        self.since = self.since.map(|_| Instant::now());
        elapsed
    }
}

#[derive(Debug, Default)]
struct Readings {
    counts: Traffic,
    pulling: Stopwatch,
    receiving: Stopwatch,
    /// The waits for each server and the bytes of their values, since the last report.
    servers: BTreeMap<(ServerRef, Request), (Stopwatch, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    Pull,
    Push,
}

impl Readings {
    fn start_wait(&mut self, server: ServerRef, request: Request) {
        self.servers.entry((server, request)).or_default().0.start();
    }

    fn stop_wait(&mut self, server: ServerRef, request: Request, transferred_bytes: u64) {
        if let Some((waiting, bytes)) = self.servers.get_mut(&(server, request)) {
            waiting.stop();
            *bytes += transferred_bytes;
        }
    }
}

/// The measurements of one session. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(Arc<Mutex<Readings>>);

/// A pull from a server, which is in flight until this is dropped.
pub(crate) struct Pulling<'a> {
    meter: &'a Meter,
    server: ServerRef,
    received_bytes: u64,
}

/// A push to a server, which is in flight until this is dropped.
pub(crate) struct Pushing {
    meter: Meter,
    server: ServerRef,
    bytes: u64,
    is_answered: bool,
}

/// A response, which is arriving until this is dropped.
pub(crate) struct Receiving(Meter);

impl Meter {
    pub(crate) fn traffic(&self) -> Traffic {
        let Readings { counts, pulling, receiving, .. } = &*self.0.lock();
        Traffic { pulling: pulling.elapsed(), receiving: receiving.elapsed(), ..*counts }
    }

    pub(crate) fn count_push(&self, bytes: usize, is_step: bool) {
        let counts = &mut self.0.lock().counts;
        counts.pushes += u64::from(is_step);
        counts.sent_bytes += bytes as u64;
    }

    pub(crate) fn start_pull(&self, server: ServerRef, request_bytes: usize) -> Pulling<'_> {
        let mut readings = self.0.lock();
        readings.counts.sent_bytes += request_bytes as u64;
        readings.pulling.start();
        readings.start_wait(server, Request::Pull);
        Pulling { meter: self, server, received_bytes: 0 }
    }

    pub(crate) fn start_push(&self, server: ServerRef, request_bytes: usize) -> Pushing {
        self.0.lock().start_wait(server, Request::Push);
        Pushing { meter: self.clone(), server, bytes: request_bytes as u64, is_answered: false }
    }

    pub(crate) fn start_receiving(&self) -> Receiving {
        self.0.lock().receiving.start();
        Receiving(self.clone())
    }

    /// Returns the waits in the `interval` since the last call.
    pub(crate) fn take_waits(&self, interval: Duration) -> Vec<v1::ServerWait> {
        let mut waits = Vec::new();
        self.0.lock().servers.retain(|&(server, request), (waiting, bytes)| {
            waits.push(v1::ServerWait {
                server: Some(server.into()),
                share: waiting.take().div_duration_f32(interval),
                bytes_per_s: std::mem::take(bytes) as f32 / interval.as_secs_f32(),
                pushes: request == Request::Push,
            });
            waiting.running > 0
        });
        waits
    }
}

impl Pulling<'_> {
    pub(crate) fn finish(mut self, response_bytes: usize) {
        self.received_bytes = response_bytes as u64;
    }
}

impl Drop for Pulling<'_> {
    fn drop(&mut self) {
        let mut readings = self.meter.0.lock();
        readings.counts.received_bytes += self.received_bytes;
        readings.pulling.stop();
        readings.stop_wait(self.server, Request::Pull, self.received_bytes);
    }
}

impl Pushing {
    pub(crate) fn finish(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Pushing {
    fn drop(&mut self) {
        let bytes = if self.is_answered { self.bytes } else { 0 };
        self.meter.0.lock().stop_wait(self.server, Request::Push, bytes);
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.0.0.lock().receiving.stop();
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn pulls_and_answered_pushes_are_reported_separately() {
        let meter = Meter::default();
        let server = ServerRef { node: NodeId(1), incarnation: Incarnation(1) };
        meter.start_pull(server, 1).finish(20);
        meter.start_push(server, 300).finish();
        drop(meter.start_push(server, 4000));
        let waits = meter.take_waits(Duration::from_secs(2));
        let rates = Vec::from_iter(waits.iter().map(|wait| (wait.pushes, wait.bytes_per_s)));
        assert_eq!(rates, [(false, 10.0), (true, 150.0)]);
        assert!(meter.take_waits(Duration::from_secs(2)).is_empty());
    }
}
