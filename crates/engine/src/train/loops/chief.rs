//! Lets the chief begin each loop, so that no worker trains the next data while the chief still
//! evaluates or exports the model before it (docs/internals/protocol.md 7.22).

use std::time::{Duration, Instant};

use downpour_core::protocol::claims::Work;
use downpour_proto::v1::{self, ClaimStanding};
use serde::{Deserialize, Serialize};

use super::passes::status_with;
use crate::Result;
use crate::job::Job;

/// The duty of the session that the others wait for. Its note is the chief's [`Place`].
const DUTY: &str = "begin-loops";
/// How long a worker waits for a chief that has not shown that it runs the same loops.
const GRACE: Duration = Duration::from_secs(30);
/// The range of the interval between looks at the job, which grows with the wait.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Identifies a loop among all workers that run the same program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The number of times that the program has switched to other data, or 0 before any loop.
    pub(crate) switches: u64,
    /// The epochs that the program has trained since the last switch, once this loop completes.
    pub(crate) epochs: u64,
    /// The key of the loop's run.
    pub(crate) run: u64,
}

/// Where the chief is, as seen by a worker between two loops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whereabouts {
    /// No session leads the loops.
    Absent,
    /// The chief has begun the worker's next loop, or a later one.
    Ahead,
    /// The chief's last loop is the worker's last one.
    InStep,
    /// The chief is behind, has begun no loop, or runs another program.
    Elsewhere,
}

impl Whereabouts {
    fn of(chief: Place, last: Place, next: Place) -> Self {
        if (chief.switches, chief.epochs) >= (next.switches, next.epochs) {
            Self::Ahead
        } else if chief == last && chief.switches > 0 {
            Self::InStep
        } else {
            Self::Elsewhere
        }
    }
}

/// A worker's step from one loop to the next.
pub(crate) struct Transition<'a> {
    pub(crate) last: Place,
    pub(crate) next: Place,
    /// The job's task queue before the next loop.
    pub(crate) queue: Option<&'a v1::TaskQueueView>,
    /// Whether the next loop would give the job new work.
    pub(crate) adds_work: bool,
    /// Whether a chief that is absent may still be joining the job.
    pub(crate) expects_chief: bool,
}

/// This process's part in letting the chief begin each loop.
#[derive(Clone, Debug, Default)]
pub(crate) struct Precedence {
    /// The last loop that this process has begun, if it is the chief.
    own: Option<Place>,
    /// Whether this worker has waited in vain, and has not met the chief in a loop since.
    has_given_up: bool,
}

impl Precedence {
    pub(crate) fn is_chief(&self) -> bool {
        self.own.is_some()
    }

    /// Makes this process the chief, and sets whether the others wait for it now.
    pub(crate) fn lead(&mut self, job: &Job, leads: bool) -> Result<()> {
        let place = *self.own.get_or_insert_default();
        let duty = job.connection().claim(Work::Duty(DUTY.into()));
        job.cluster().block_on_interruptible(Box::pin(async {
            if !leads {
                duty.release().await?;
            } else if job.session().take_duty(DUTY).await? && place.switches > 0 {
                duty.declare(1, serde_json::json!(place).to_string()).await?;
            }
            Ok::<(), downpour_client::Error>(())
        }))
    }

    /// If this process is the chief, tells the others that it has begun a loop.
    pub(crate) fn announce(&mut self, job: &Job, place: Place) -> Result<()> {
        if !self.is_chief() || job.stopping() {
            return Ok(());
        }
        self.own = Some(place);
        self.lead(job, true)
    }

    /// Waits until this worker may start its next loop. Returns true if it follows the chief into
    /// that loop, and false if it goes on by itself.
    pub(crate) fn wait_for_chief(
        &mut self,
        job: &Job,
        transition: &Transition<'_>,
    ) -> Result<bool> {
        let name = job.connection().job_name();
        let timeout = job.session().round_options().timeout;
        let started = Instant::now();
        let mut expects_chief = transition.expects_chief;
        let mut grace = if self.has_given_up { Duration::ZERO } else { GRACE };
        let mut has_logged = false;
        while !job.stopping() {
            let chief = find_chief(job, transition)?;
            let is_same_program = matches!(chief, Whereabouts::Ahead | Whereabouts::InStep);
            self.has_given_up &= !is_same_program;
            expects_chief &= chief == Whereabouts::Absent;
            let is_gone = chief == Whereabouts::Absent && !expects_chief;
            if chief == Whereabouts::Ahead || is_gone || !transition.adds_work {
                return Ok(is_same_program);
            }
            if has_changed(job, transition.queue)? {
                return Ok(chief != Whereabouts::Absent && !self.has_given_up);
            }
            let waited = started.elapsed();
            if waited >= timeout || (grace.is_zero() && !is_same_program) {
                let has_warned = std::mem::replace(&mut self.has_given_up, true);
                if !has_warned && chief != Whereabouts::Absent {
                    tracing::warn!(
                        "the chief of job {name:?} has not begun this loop within {} s, so this \
                         worker goes on without it, and the chief's evaluations may see data that \
                         is already trained; all workers should run the same loops",
                        waited.as_secs()
                    );
                }
                break;
            }
            if waited >= GRACE && is_same_program && !std::mem::replace(&mut has_logged, true) {
                tracing::warn!(
                    "waiting for the chief of job {name:?} to begin the next loop; a chief that \
                     trains no more should close the job, or call job.wait_for_workers()"
                );
            }
            let interval = (waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            std::thread::sleep(interval);
            // An evaluation blocks all workers, so it does not use up the grace period.
            if !is_same_program && !job.session().is_held_back() {
                grace = grace.saturating_sub(started.elapsed().saturating_sub(waited));
            }
        }
        Ok(false)
    }
}

fn find_chief(job: &Job, transition: &Transition<'_>) -> Result<Whereabouts> {
    let duty = job.connection().claim(Work::Duty(DUTY.into()));
    let response = job.cluster().block_on_interruptible(duty.read())?;
    if response.standing() != ClaimStanding::Busy {
        return Ok(Whereabouts::Absent);
    }
    let chief: Place = serde_json::from_str(&response.note).unwrap_or_default();
    let found = Whereabouts::of(chief, transition.last, transition.next);
    if found != Whereabouts::Ahead {
        return Ok(found);
    }
    // If the job has moved on without the chief, that only runs a longer program.
    let status = status_with(job, v1::RunQuery { run: Some(chief.run), ..Default::default() })?;
    Ok(if status.run.is_some_and(|run| run.is_current) { found } else { Whereabouts::Elsewhere })
}

/// Returns true if the job's task queue has got more work since it was `finished`.
fn has_changed(job: &Job, finished: Option<&v1::TaskQueueView>) -> Result<bool> {
    let extent = |queue: &v1::TaskQueueView| {
        (queue.generation, queue.epoch, queue.tasks_done, queue.is_finished())
    };
    let queue = status_with(job, v1::RunQuery::default())?.task_queue;
    Ok(queue.as_ref().map(extent) != finished.map(extent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(switches: u64, epochs: u64, run: u64) -> Place {
        Place { switches, epochs, run }
    }

    #[test]
    fn only_a_chief_that_has_begun_the_last_loop_is_in_step() {
        let last = place(2, 1, 7);
        let next = place(2, 2, 7);
        for (chief, expected) in [
            (Place::default(), Whereabouts::Elsewhere),
            (place(1, 5, 6), Whereabouts::Elsewhere),
            (place(2, 1, 9), Whereabouts::Elsewhere),
            (last, Whereabouts::InStep),
            (next, Whereabouts::Ahead),
            (place(3, 1, 8), Whereabouts::Ahead),
        ] {
            assert_eq!(Whereabouts::of(chief, last, next), expected, "{chief:?}");
        }
        let none = Place::default();
        assert_eq!(Whereabouts::of(none, none, place(1, 1, 6)), Whereabouts::Elsewhere);
    }
}
