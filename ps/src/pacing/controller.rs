//! Decides how fast background work may run. It reads no clock and does no I/O.
//!
//! The controller compares the server's recent requests with a *baseline* that it measured without
//! background work. It adjusts a *budget*, the time that background work may take per second, until
//! the *slowdown* of training is what the most important work tolerates. LEDBAT (RFC 6817) controls
//! a congestion window in the same way. A budget of time, unlike one of bytes, has the same meaning
//! on every machine.

use std::time::{Duration, Instant};

use downpour_core::cluster::priority::Priority;

/// A server is idle if its requests take less than this share of the time.
const IDLE_SHARE: f64 = 0.01;
/// Time without requests after which the baseline is discarded.
const FORGET_AFTER: Duration = Duration::from_secs(1);
/// Seconds for which the budget stays at its minimum while a first baseline is measured.
const WARM_UP_S: f64 = 1.0;
/// Time constants of the moving averages, in seconds: of the recent load, of the baseline, and of
/// the baseline while background work runs at its minimum budget.
const RECENT_S: f64 = 0.5;
const BASELINE_S: f64 = 2.0;
const BASELINE_DRIFT_S: f64 = 30.0;
/// A request rate this far above the baseline means that the workload has changed.
const LOAD_GROWTH: f64 = 1.1;
/// Relative growth of the budget per sample while training is not slowed down at all.
const GAIN: f64 = 0.25;
/// A priority keeps its share for this long after its last chunk was due.
const ACTIVE_FOR: Duration = Duration::from_millis(250);
/// Unused time that work may catch up on, which makes up for the granularity of timers.
const CREDIT: Duration = Duration::from_millis(2);
/// Longest wait for the budget. It keeps work of low priority from timing out.
const BUDGET_WAIT_MAX: Duration = Duration::from_millis(200);
/// Maximum bytes by which work that does not wait can delay other work under the ceiling.
const DEBT_BYTES_MAX: usize = 16 << 20;

/// The settings of one priority.
struct Policy {
    /// Relative share of the budget and of the ceiling.
    weight: f64,
    /// The budget that guarantees progress under any load, in cores.
    budget_min: f64,
    /// The slowdown of training that the controller aims for.
    tolerance: f64,
}

fn policy(priority: Priority) -> Policy {
    let (weight, budget_min, tolerance) = match priority {
        Priority::Rebalance => (1.0, 0.1, 0.1),
        Priority::Drain => (2.0, 0.1, 0.25),
        // Checkpoints recur, so they tolerate less than a drain does.
        Priority::Checkpoint => (8.0, 0.15, 0.1),
        Priority::Deadline => (32.0, 0.25, 0.35),
        Priority::Redundancy => (128.0, 0.5, 0.5),
    };
    Policy { weight, budget_min, tolerance }
}

/// The background work for one chunk of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    pub(crate) priority: Priority,
    /// The time that the chunk took.
    pub(crate) took: Duration,
    /// The bytes that leave this server. They count toward the ceiling.
    pub(crate) sent_bytes: usize,
    /// True if a drain would miss its deadline at the current rate. Only the ceiling then applies.
    pub(crate) behind: bool,
}

/// The number of requests since the process started, and the sum of their latencies.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Requests {
    pub(crate) count: u64,
    pub(crate) seconds: f64,
}

/// The requests of a period, per second.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    rate: f64,
    /// The sum of the latencies, which is also the mean number of requests in progress.
    waiting: f64,
}

impl Load {
    fn approach(&mut self, other: Load, weight: f64) {
        self.rate += weight * (other.rate - self.rate);
        self.waiting += weight * (other.waiting - self.waiting);
    }

    /// Returns the share of its speed that training has lost since `baseline`.
    fn slowdown(self, baseline: Load) -> f64 {
        // On a lightly loaded server, the added latency counts as a share of the elapsed time.
        let added = self.waiting - self.rate * baseline.waiting / baseline.rate;
        let latency = added / self.waiting.max(1.0);
        // The server cannot time a request that waits in a socket or at another server. Workers
        // wait for their responses, so that latency appears as a lower request rate.
        let noise = (baseline.rate * RECENT_S).sqrt().recip();
        let throughput = 1.0 - self.rate / baseline.rate - noise;
        latency.max(throughput).max(0.0)
    }
}

/// The times until which the work of one priority has used up its shares.
#[derive(Clone, Copy, Debug)]
struct Queue {
    budget: Instant,
    ceiling: Instant,
    active_until: Instant,
}

/// The pacing state of one server.
#[derive(Debug)]
pub(crate) struct Controller {
    /// Limit on the bytes sent per second. 0 means unlimited.
    ceiling: u64,
    sampled: (Instant, Requests),
    last_request: Instant,
    /// Seconds since the server began to receive requests.
    training_s: f64,
    recent: Load,
    baseline: Load,
    slowdown: f64,
    idle: bool,
    /// The time that background work took since the last sample, and its recent share, in cores.
    worked: Duration,
    used: f64,
    /// The budget in cores, before the minimum of the active work is applied.
    budget: f64,
    behind_until: Instant,
    queues: [Queue; Priority::ALL.len()],
}

impl Controller {
    pub(crate) fn new(ceiling: u64, now: Instant) -> Self {
        Controller {
            ceiling,
            sampled: (now, Requests::default()),
            last_request: now,
            training_s: 0.0,
            recent: Load::default(),
            baseline: Load::default(),
            slowdown: 0.0,
            idle: true,
            worked: Duration::ZERO,
            used: 0.0,
            budget: 0.0,
            behind_until: now,
            queues: [Queue { budget: now, ceiling: now, active_until: now }; _],
        }
    }

    /// Returns true if background work has no budget to keep to.
    pub(crate) fn is_idle(&self) -> bool {
        self.idle
    }

    /// Returns true if samples without requests would still change the controller.
    pub(crate) fn remembers_requests(&self) -> bool {
        self.training_s > 0.0
    }

    /// Returns the share of its speed that training has recently lost, from 0 to 1.
    pub(crate) fn slowdown(&self) -> f64 {
        self.slowdown
    }

    /// Returns the budget in cores, or 0 if there is no background work or no limit.
    pub(crate) fn budget(&self, now: Instant) -> f64 {
        let minimums = self.active(now).map(|policy| policy.budget_min.max(self.budget));
        if self.idle { 0.0 } else { minimums.fold(0.0, f64::max) }
    }

    fn active(&self, now: Instant) -> impl Iterator<Item = Policy> {
        let queues = Priority::ALL.into_iter().zip(self.queues);
        queues.filter(move |(_, queue)| queue.active_until > now).map(|(one, _)| policy(one))
    }

    /// Makes the next sample start now. One that spans an idle time would give a wrong baseline.
    pub(crate) fn restart(&mut self, now: Instant, requests: Requests) {
        self.sampled = (now, requests);
    }

    /// Adjusts the budget to the requests since the last sample. Call this about every 100 ms.
    pub(crate) fn sample(&mut self, now: Instant, requests: Requests) {
        let (then, before) = self.sampled;
        let elapsed_s = (now - then).as_secs_f64();
        if elapsed_s == 0.0 {
            return;
        }
        self.sampled = (now, requests);
        let weight = |time_constant_s: f64| (elapsed_s / time_constant_s).min(1.0);
        let used = std::mem::take(&mut self.worked).as_secs_f64() / elapsed_s;
        self.used += weight(RECENT_S) * (used - self.used);
        let count = requests.count - before.count;
        if count > 0 {
            self.last_request = now;
        } else if self.training_s == 0.0 || now - self.last_request > FORGET_AFTER {
            (self.training_s, self.slowdown, self.idle) = (0.0, 0.0, true);
            return;
        }
        self.training_s += elapsed_s;
        let waiting = (requests.seconds - before.seconds) / elapsed_s;
        let load = Load { rate: count as f64 / elapsed_s, waiting };
        self.recent.approach(load, weight(RECENT_S.min(self.training_s)));
        self.idle = count == 0 || self.recent.waiting < IDLE_SHARE;
        if self.training_s <= WARM_UP_S.max(elapsed_s) {
            (self.baseline, self.budget) = (self.recent, 0.0);
            return;
        }
        self.slowdown = self.recent.slowdown(self.baseline);

        let budget_min = self.active(now).map(|policy| policy.budget_min).fold(0.0, f64::max);
        let tolerance = self.active(now).map(|policy| policy.tolerance).fold(0.0, f64::max);
        let has_work = tolerance > 0.0;
        if has_work {
            let factor = 1.0 + GAIN * (1.0 - self.slowdown / tolerance);
            self.budget = self.budget.max(budget_min) * factor.max(0.5);
        }
        // A budget that is not used proves nothing about its effect on training.
        self.budget = self.budget.min(2.0 * self.used);
        if !has_work || self.recent.rate > LOAD_GROWTH * self.baseline.rate {
            self.baseline.approach(self.recent, weight(BASELINE_S));
        } else if self.budget <= budget_min {
            // Training may have become slower for other reasons during a long transfer.
            self.baseline.approach(self.recent, weight(BASELINE_DRIFT_S));
        }
    }

    /// Accounts for `work`, and returns the time at which the caller may continue.
    pub(crate) fn charge(&mut self, now: Instant, work: Work) -> Instant {
        let index = work.priority as usize;
        self.worked += work.took;
        let mut queue = self.queues[index];
        self.queues[index].active_until = now + ACTIVE_FOR;
        let weights: f64 = self.active(now).map(|policy| policy.weight).sum();
        let share = policy(work.priority).weight / weights;
        if work.behind {
            self.behind_until = now + ACTIVE_FOR;
        }
        // Restoring redundancy is never held back more than a drain is.
        let is_exempt = work.priority >= Priority::Deadline && now < self.behind_until;
        let start = now.checked_sub(work.took + CREDIT).unwrap_or(now);
        queue.budget = if self.idle || is_exempt {
            now
        } else {
            let cost = work.took.div_f64(share * self.budget(now));
            (queue.budget.max(start) + cost).min(now + BUDGET_WAIT_MAX)
        };
        let mut due = queue.budget.max(now);
        if self.ceiling > 0 && work.sent_bytes > 0 {
            let rate = share * self.ceiling as f64;
            let time = |bytes: usize| Duration::from_secs_f64(bytes as f64 / rate);
            // A chunk delays the next one rather than itself, so small snapshots do not wait.
            let turn = queue.ceiling.max(start).min(now + time(DEBT_BYTES_MAX));
            queue.ceiling = turn + time(work.sent_bytes);
            due = due.max(turn);
        }
        queue.active_until = queue.active_until.max(due + ACTIVE_FOR);
        self.queues[index] = queue;
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const CHUNK_BYTES: usize = 1000;

    /// A server in virtual time. Each transfer takes 1 ms per chunk.
    struct Model {
        controller: Controller,
        now: Instant,
        requests: Requests,
        behind: bool,
    }

    impl Model {
        fn new(ceiling: u64) -> Self {
            let now = Instant::now();
            let controller = Controller::new(ceiling, now);
            Model { controller, now, requests: Requests::default(), behind: false }
        }

        /// Runs transfers for `seconds`, and returns the cores that each used in the last half.
        /// `training` maps the cores in use to the request rate and the latency in seconds.
        fn run<const N: usize>(
            &mut self,
            seconds: u32,
            priorities: [Priority; N],
            training: impl Fn(f64) -> (f64, f64),
        ) -> [f64; N] {
            let mut due = [self.now; N];
            let mut used = [0.0; N];
            for sample in 0..seconds * 10 {
                let mut cores = 0.0;
                for _ in 0..100 {
                    self.now += MS;
                    for (at, &priority) in priorities.iter().enumerate() {
                        if due[at] < self.now {
                            let behind = self.behind && priority == Priority::Deadline;
                            let work = Work { priority, took: MS, sent_bytes: CHUNK_BYTES, behind };
                            due[at] = self.controller.charge(self.now, work);
                            cores += 0.01;
                            used[at] += f64::from(sample >= seconds * 5);
                        }
                    }
                }
                let (rate, latency_s) = training(cores);
                self.requests.count += (rate / 10.0).round() as u64;
                self.requests.seconds += rate / 10.0 * latency_s;
                self.controller.sample(self.now, self.requests);
            }
            used.map(|chunks| chunks / f64::from(seconds * 500))
        }
    }

    fn idle(_: f64) -> (f64, f64) {
        (0.0, 0.0)
    }

    /// Workers that lose 60% of their speed per core of background work, without a change in the
    /// latency that the server sees.
    fn competing(cores: f64) -> (f64, f64) {
        (100_000.0 * (1.0 - 0.6 * cores), 1e-4)
    }

    fn assert_near(actual: f64, expected: f64) {
        assert!((actual / expected - 1.0).abs() < 0.15, "{actual} instead of {expected}");
    }

    #[test]
    fn idle_server_never_waits() {
        let mut model = Model::new(0);
        assert_eq!(model.run(1, Priority::ALL, idle), [1.0; 5]);
        assert_eq!(model.run(2, Priority::ALL, |_| (10.0, 1e-4)), [1.0; 5], "rare requests");
        model.run(3, [], competing);
        assert_eq!(model.run(1, Priority::ALL, idle), [1.0; 5], "training has stopped");
    }

    #[test]
    fn training_loses_what_the_priority_tolerates() {
        for priority in Priority::ALL {
            let mut model = Model::new(0);
            model.run(3, [], competing);
            let [cores] = model.run(20, [priority], competing);
            assert_near(0.6 * cores, policy(priority).tolerance);
        }
    }

    #[test]
    fn higher_latency_at_the_same_rate_lowers_the_budget() {
        let queueing = |cores: f64| (10_000.0, 1e-3 * (1.0 + cores));
        let mut model = Model::new(0);
        model.run(3, [], queueing);
        assert_near(model.run(20, [Priority::Drain], queueing)[0], 1.0 / 3.0);
    }

    #[test]
    fn work_that_does_not_disturb_training_runs_at_full_speed() {
        let mut model = Model::new(0);
        assert_eq!(model.run(8, [Priority::Rebalance], |_| competing(0.0)), [1.0]);
    }

    #[test]
    fn training_that_starts_during_a_transfer_is_protected() {
        let mut model = Model::new(0);
        model.run(1, [Priority::Drain], idle);
        let [cores] = model.run(20, [Priority::Drain], competing);
        assert!(0.6 * cores < 0.4, "{cores}");
    }

    #[test]
    fn minimum_budget_is_shared_in_order_of_priority() {
        let mut model = Model::new(0);
        model.run(3, [], competing);
        let used = model.run(10, Priority::ALL, |_| (100.0, 1.0));
        assert!(used[0] > 0.0 && used.is_sorted() && used[4] > 3.0 * used[3], "{used:?}");
        assert_near(used.iter().sum(), policy(Priority::Redundancy).budget_min);
    }

    #[test]
    fn drain_behind_its_deadline_keeps_only_to_the_ceiling() {
        let priorities = [Priority::Checkpoint, Priority::Deadline, Priority::Redundancy];
        let mut model = Model { behind: true, ..Model::new(0) };
        model.run(3, [], competing);
        let used = model.run(4, priorities, |_| (100.0, 1.0));
        assert!(used[0] < 0.1 && used[1..] == [1.0; 2], "{used:?}");
        let mut model = Model { behind: true, ..Model::new(100 * CHUNK_BYTES as u64) };
        assert_near(model.run(4, [Priority::Deadline], competing)[0], 0.1);
    }

    #[test]
    fn ceiling_is_shared_and_also_limits_an_idle_server() {
        let mut model = Model::new(100 * CHUNK_BYTES as u64);
        let [first, second, redundancy] =
            model.run(10, [Priority::Checkpoint, Priority::Checkpoint, Priority::Redundancy], idle);
        assert_near(first + second + redundancy, 0.1);
        assert_near(redundancy / (first + second), 16.0);
    }

    #[test]
    fn debt_of_work_that_does_not_wait_is_bounded() {
        let now = Instant::now();
        let sent_bytes = DEBT_BYTES_MAX;
        let mut controller = Controller::new(sent_bytes as u64, now);
        let work = Work { priority: Priority::Drain, took: MS, sent_bytes, behind: false };
        let due = (0..100).map(|_| controller.charge(now, work)).last();
        assert_eq!(due, Some(now + Duration::from_secs(1)));
    }
}
