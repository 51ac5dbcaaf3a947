//! Limits the steps that the workers of a job have in flight (docs/internals/protocol.md 7.11).
//!
//! A model tolerates stale gradients much better if their number grows slowly. A step therefore
//! needs a *slot* from its pull until its push is acknowledged, and the number of slots grows with
//! the finished steps until every worker has enough. The caller supplies the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::id::SessionId;
use crate::sim_bugs::{Bug, planted};

/// The number of slots at the start. This many workers are never limited.
pub const INITIAL_SLOTS: u64 = 2;
/// The number of finished steps that add a slot.
pub const STEPS_PER_SLOT: u64 = 32;
/// The shortest time after which a slot expires.
const LEASE_MIN: Duration = Duration::from_secs(2);
/// The same for a worker's first step, which loads code and allocates memory.
const FIRST_LEASE_MIN: Duration = Duration::from_secs(5);
const LEASE_MAX: Duration = Duration::from_secs(30);
/// A lease lasts this many times as long as the fastest recent step.
const LEASE_STEPS: u32 = 6;
/// Enough to include one that did not wait, if the workers wait for each other in every step.
const RECENT_STEPS: usize = 64;
/// Further sessions are not limited, which bounds the memory.
const WORKERS_MAX: usize = 16_384;

/// What a session knows of its slots. The counts only grow, so a report may be late or repeated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotReport {
    /// The number of slots that the session has ever asked for.
    pub requested: u64,
    /// How many of these it has received, or has stopped waiting for.
    pub granted: u64,
    /// How many of these it has given back.
    pub released: u64,
    /// The most slots that it can use at once.
    pub depth: u32,
    /// The last [`SlotGrant::steps`] that it was told.
    pub steps: u64,
}

/// The answer to a [`SlotReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotGrant {
    /// The number of slots that the session has ever received.
    pub granted: u64,
    /// False if there are enough slots for all, so that the session need not wait for a grant.
    pub is_limited: bool,
    /// The finished steps that count toward the limit.
    pub steps: u64,
}

/// The slots of one job.
#[derive(Debug, Default)]
pub struct Ramp {
    workers: BTreeMap<SessionId, Worker>,
    /// The sessions that wait for a slot, in the order of their requests.
    queue: VecDeque<SessionId>,
    /// The sum of the workers' depths.
    demand: u64,
    steps: u64,
    step_times: VecDeque<Duration>,
}

#[derive(Debug)]
struct Worker {
    slots: SlotReport,
    /// When the worker last released a slot, or received its only one.
    since: Instant,
    is_queued: bool,
}

impl Worker {
    fn held(&self) -> u64 {
        self.slots.granted.saturating_sub(self.slots.released).min(self.slots.depth.into())
    }

    fn is_waiting(&self) -> bool {
        self.slots.requested > self.slots.granted
    }

    fn is_overdue(&self, lease: Duration, now: Instant) -> bool {
        let lease = if self.slots.released == 0 { lease.max(FIRST_LEASE_MIN) } else { lease };
        self.held() > 0 && now.saturating_duration_since(self.since) > lease
    }
}

impl Ramp {
    /// Frees the slots of the sessions that have ended.
    pub fn remove_closed(&mut self, is_closed: impl Fn(SessionId) -> bool) {
        let before = self.workers.len();
        self.workers.retain(|&session, _| !is_closed(session));
        if self.workers.len() < before {
            self.demand = self.workers.values().map(|worker| u64::from(worker.slots.depth)).sum();
            self.steps = self.steps.min(self.steps_max());
        }
    }

    /// Records a report and hands out the free slots. Returns true if a waiting session got one.
    pub fn report(&mut self, session: SessionId, report: SlotReport, now: Instant) -> bool {
        if !self.workers.contains_key(&session) {
            if self.workers.len() == WORKERS_MAX {
                return false;
            }
            // The workers carry the ramp's progress to a new primary.
            if !planted(Bug::ForgetRamp) {
                self.steps = self.steps.max(report.steps);
            }
            self.demand += u64::from(report.depth);
        }
        let lease = self.lease();
        let new = Worker { slots: report, since: now, is_queued: false };
        let worker = self.workers.entry(session).or_insert(new);
        let mut finished = report.released.saturating_sub(worker.slots.released);
        if finished > 0 && worker.held() > 0 {
            self.step_times.push_front(now.saturating_duration_since(worker.since));
            self.step_times.truncate(RECENT_STEPS);
            // The program may make its workers wait for each other, and would stall in every step.
            if worker.slots.released > 0 && worker.is_overdue(lease, now) {
                finished = finished.saturating_add(STEPS_PER_SLOT);
            }
        }
        if finished > 0 || worker.held() == 0 {
            worker.since = now;
        }
        let slots = &mut worker.slots;
        self.demand = self.demand - u64::from(slots.depth) + u64::from(report.depth);
        slots.depth = report.depth;
        slots.requested = slots.requested.max(report.requested);
        slots.granted = slots.granted.max(report.granted);
        slots.released = slots.released.max(report.released);
        if worker.is_waiting() && !std::mem::replace(&mut worker.is_queued, true) {
            self.queue.push_back(session);
        }
        self.steps += finished.min(self.steps_max().saturating_sub(self.steps));
        self.hand_out(now)
    }

    /// Returns what a session that has reported may do now.
    #[must_use]
    pub fn grant(&self, session: SessionId) -> SlotGrant {
        let worker = self.workers.get(&session);
        SlotGrant {
            granted: worker.map_or(0, |worker| worker.slots.granted),
            is_limited: worker.is_some() && self.is_limited(),
            steps: self.steps,
        }
    }

    fn limit(&self) -> u64 {
        INITIAL_SLOTS + self.steps / STEPS_PER_SLOT
    }

    /// The limit stays just above the demand, so that many new workers start another ramp.
    fn steps_max(&self) -> u64 {
        (self.demand + 1).saturating_sub(INITIAL_SLOTS) * STEPS_PER_SLOT
    }

    fn is_limited(&self) -> bool {
        self.workers.len() as u64 > INITIAL_SLOTS && self.demand > self.limit()
    }

    fn lease(&self) -> Duration {
        let fastest = self.step_times.iter().min().copied().unwrap_or_default();
        fastest.saturating_mul(LEASE_STEPS).clamp(LEASE_MIN, LEASE_MAX)
    }

    fn hand_out(&mut self, now: Instant) -> bool {
        if !self.is_limited() {
            let queue = std::mem::take(&mut self.queue);
            for session in &queue {
                self.workers.entry(*session).and_modify(|worker| worker.is_queued = false);
            }
            return !queue.is_empty();
        }
        let lease = self.lease();
        let mut limit = self.limit();
        let mut held = 0;
        for worker in self.workers.values() {
            // An overdue worker may wait for all others, so the limit doubles with each lease.
            match worker.is_overdue(lease, now) {
                true => limit += 1,
                false => held += worker.held(),
            }
        }
        let before = held;
        while held < limit
            && let Some(session) = self.queue.pop_front()
        {
            let Some(worker) = self.workers.get_mut(&session) else { continue };
            if worker.is_waiting() {
                if worker.held() == 0 {
                    worker.since = now;
                }
                worker.slots.granted += 1;
                held += 1;
            }
            worker.is_queued = worker.is_waiting();
            self.queue.extend(worker.is_queued.then_some(session));
        }
        held > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Workers that always want another slot.
    struct Job {
        ramp: Ramp,
        reports: Vec<SlotReport>,
        now: Instant,
    }

    impl Job {
        fn new(workers: usize) -> Self {
            let mut job = Job { ramp: Ramp::default(), reports: Vec::new(), now: Instant::now() };
            job.grow_to(workers);
            job
        }

        fn grow_to(&mut self, workers: usize) {
            self.reports
                .resize(workers, SlotReport { requested: 1, depth: 1, ..Default::default() });
        }

        /// Lets every worker report, and returns those that may run.
        fn running(&mut self) -> Vec<usize> {
            for (session, report) in (1..).map(SessionId).zip(&self.reports) {
                self.ramp.report(session, *report, self.now);
            }
            for (session, report) in (1..).map(SessionId).zip(&mut self.reports) {
                let grant = self.ramp.grant(session);
                report.granted = if grant.is_limited { grant.granted } else { report.requested };
                report.steps = grant.steps;
            }
            let runs = |&index: &usize| self.reports[index].granted > self.reports[index].released;
            (0..self.reports.len()).filter(runs).collect()
        }

        /// Finishes the running steps, and returns their number.
        fn step(&mut self) -> u64 {
            let running = self.running();
            for &index in &running {
                self.reports[index].released += 1;
                self.reports[index].requested += 1;
            }
            running.len() as u64
        }
    }

    #[test]
    fn slots_grow_with_the_steps_and_survive_a_failover() {
        let mut job = Job::new(16);
        let mut steps = 0;
        for round in 0..100 {
            if round == 30 {
                // A failover loses the order of the queue. Until then, the workers take turns.
                let turns = job.reports.iter().map(|report| report.released);
                assert!(turns.clone().max().unwrap() - turns.min().unwrap() <= 1);
                job.running();
                job.ramp = Ramp::default();
            }
            let running = job.step();
            let limit = (INITIAL_SLOTS + steps / STEPS_PER_SLOT).min(16);
            // The new primary hands out slots before all earlier holders have reported.
            let most = if round == 30 { 2 * limit } else { limit };
            assert!((limit..=most).contains(&running), "{running} steps in round {round}");
            steps += running;
        }
        job.grow_to(64);
        assert_eq!(job.step(), 17, "a jump starts another ramp");
    }

    #[test]
    fn slots_of_closed_and_silent_workers_go_to_others() {
        let mut job = Job::new(8);
        let holder = SessionId(job.running()[0] as u64 + 1);
        assert!(!job.ramp.report(SessionId(8), job.reports[7], job.now));
        job.ramp.remove_closed(|session| session == holder);
        assert!(job.ramp.report(SessionId(8), job.reports[7], job.now));
        job.now += FIRST_LEASE_MIN * 2;
        assert!(job.ramp.report(SessionId(8), job.reports[7], job.now));
    }

    #[test]
    fn workers_that_wait_for_each_other_soon_stop_stalling() {
        let mut job = Job::new(32);
        let started = job.now;
        for _ in 0..20 {
            while job.running().len() < 32 {
                job.now += Duration::from_millis(500);
            }
            job.step();
        }
        assert!(job.now - started < Duration::from_secs(45), "{:?}", job.now - started);
    }
}
