//! The tasks that this worker trains, leased from the job's ledger (docs/protocol.md 7.7).
//!
//! Three threads meet in [`Tasks`]: the reader's takes tasks, the network's says when all pushes of one are acknowledged, and [`Tasks::keep`] tells the coordinators and asks for more.
//! What a checkpoint holds of the ledger is captured before its shards are cut, so what it says is done is in the rows (8.1). For one at a clock the reader takes no further task, and what it
//! has taken is trained and noted before the session holds: then nothing else is in the rows (8.8).

mod holding;

use std::collections::HashSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use downpour_client::{Coordinators, Error as ClientError, Refused, Session};
use downpour_core::id::{JobId, SessionId};
use downpour_core::ledger::{PASSES_MAX, Plan};
use downpour_core::mix::mix64;
use downpour_data::Dataset;
use downpour_proto::v1;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::{explained, resume};
use crate::{Error, Result};
use holding::{Grant, Holding};

/// What is done is told this often, where nothing else is asked.
const TELL_EVERY: Duration = Duration::from_millis(200);
/// Between two requests, unless the reader waits.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// That the ledger is another one is noticed by then, also within a long task.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long an answer may wait that has nothing to tell.
const WAIT_MS: u64 = 1000;
/// For what a worker that ends still has to tell: if it fails, its tasks go back when its session ends.
const LEAVE_WITHIN: Duration = Duration::from_secs(3);

/// What one worker reads of a dataset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) batch: usize,
    pub(crate) epochs: u64,
    pub(crate) shuffle_rows: usize,
    pub(crate) seed: u64,
}

/// Where a worker begins: what its job had trained of its data then.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Start {
    /// The pass, from 0, and how many there are.
    pub pass: u64,
    /// How many there are.
    pub passes: u64,
    /// Of the pass.
    pub tasks_done: u32,
    /// In a pass.
    pub tasks: u32,
    /// Rows of all tasks that are done.
    pub samples: u64,
    /// Clocks go on from here: one after the highest under which a task was done.
    pub clock: u64,
    /// The checkpoint, and where it is, that the job began from, if it did.
    pub checkpoint: Option<(String, String)>,
    /// Every task of every pass is done: nothing is left to do. More epochs would go on.
    pub done: bool,
}

/// What the threads share.
pub(crate) struct Tasks {
    plan: Plan,
    state: Mutex<State>,
    /// For the reader.
    granted: Condvar,
    /// For the keeper.
    news: Notify,
    /// An answer came.
    noted: Notify,
}

struct State {
    holding: Holding,
    /// No more is wanted, or none can be got.
    closed: bool,
    /// None is taken for now: a checkpoint at a clock is to have those that were whole.
    held: bool,
    /// What 95 of 100 of the newest steps took at most, in microseconds.
    step_us: u64,
    /// Who did the last task of the last pass.
    finished_by: u64,
    /// Rows of all tasks that are done.
    samples: u64,
}

/// What the reader reads next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Next {
    pub(crate) pass: u64,
    pub(crate) position: u32,
}

impl Tasks {
    /// Says what this worker is to train, and where its job is in it. `turns` counts the session's requests.
    pub(crate) async fn begin(
        coordinators: &Coordinators,
        session: &Session,
        reading: &Reading,
        dataset: &dyn Dataset,
        turns: &Arc<AtomicU64>,
    ) -> Result<(Arc<Self>, Start)> {
        let name = session.state().view.spec.name.clone();
        let status = resume::status(coordinators, &name).await?;
        let known = status.as_ref().and_then(|status| status.ledger.as_ref());
        let plan = as_begun(plan(reading, dataset)?, known);
        let defined = coordinators.define_ledger(session.job(), session.id(), &plan).await;
        let defined = defined.map_err(|error| match error {
            ClientError::Refused { code: Refused::AlreadyExists, message, .. } => Error::usage(format!(
                "job {name:?} cannot go on: {message}. Give what it was begun with, or --fresh to start the job over"
            )),
            error => error.into(),
        });
        let view = explained(session, defined).await?;
        let holding = Holding::new(&view, turns);
        let start = Start {
            pass: view.pass,
            passes: view.plan.as_ref().map_or(0, |plan| plan.passes),
            tasks_done: view.done,
            tasks: plan.tasks,
            samples: view.samples,
            clock: view.clock,
            checkpoint: status
                .as_ref()
                .and_then(resume::began_from)
                .map(|(uri, name)| (name.to_owned(), uri.to_owned())),
            done: holding.is_over(),
        };
        let state = State {
            holding,
            closed: false,
            held: true,
            step_us: 0,
            finished_by: view.finished_by,
            samples: view.samples,
        };
        let tasks = Self {
            plan,
            state: Mutex::new(state),
            granted: Condvar::new(),
            news: Notify::new(),
            noted: Notify::new(),
        };
        Ok((Arc::new(tasks), start))
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The next task of this pass, when it is this worker's. None: others have what is left, or the pass is over, or nothing more is wanted.
    pub(crate) fn next_of(&self, pass: u64) -> Option<u32> {
        let mut state = self.state();
        loop {
            if state.closed || state.held || state.holding.pass() != pass {
                return None;
            }
            match state.holding.take() {
                Grant::Task { position, .. } => {
                    self.news.notify_one();
                    return Some(position);
                }
                Grant::NothingNow | Grant::Over => return None,
                Grant::Wait => {}
            }
            self.news.notify_one();
            state = self.granted.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The next task of any pass, however long it takes. None: all is done, or nothing more is wanted.
    pub(crate) fn next(&self) -> Option<Next> {
        let mut state = self.state();
        loop {
            if state.closed {
                return None;
            }
            let granted = if state.held { Grant::Wait } else { state.holding.take() };
            match granted {
                Grant::Task { pass, position } => {
                    self.news.notify_one();
                    return Some(Next { pass, position });
                }
                Grant::Over => return None,
                Grant::NothingNow | Grant::Wait => {}
            }
            self.news.notify_one();
            state = self.granted.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Every push of the steps of this task is acknowledged; the step of this clock had its last row.
    pub(crate) fn done(&self, position: u32, rows: u64, clock: u64) {
        self.state().holding.done(v1::TaskDone { position, clock, rows });
        self.news.notify_one();
    }

    /// None is taken for now, because a checkpoint is to be taken.
    pub(crate) fn is_held(&self) -> bool {
        self.state().held
    }

    /// What 95 of 100 of the newest steps took at most.
    pub(crate) fn steps_take(&self, p95_us: u64) {
        self.state().step_us = p95_us;
    }

    /// Nothing more is read.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.granted.notify_all();
        self.news.notify_one();
    }

    /// The session that did the last task of all.
    pub(crate) fn finished_by(&self) -> SessionId {
        SessionId(self.state().finished_by)
    }

    /// Rows of all tasks of the job that are done.
    pub(crate) fn samples(&self) -> u64 {
        self.state().samples
    }

    /// Tells the coordinators and asks them, until [`Tasks::close`]; then what is not done goes back.
    pub(crate) async fn keep(
        self: Arc<Self>,
        coordinators: Coordinators,
        session: Session,
    ) -> Result<()> {
        let kept = tokio::select! {
            kept = self.keep_on(&coordinators, session.job(), session.id()) => kept,
            ended = self.hold_when_asked(&session) => ended.map_err(Into::into),
        };
        let kept = explained(&session, kept).await;
        self.close();
        kept
    }

    async fn keep_on(
        &self,
        coordinators: &Coordinators,
        job: JobId,
        session: SessionId,
    ) -> Result<()> {
        let mut asked: Option<Instant> = None;
        loop {
            let wait = match self.pause() {
                Pause::Leave => break,
                Pause::Until(pause) => {
                    pause.saturating_sub(asked.map_or(Duration::MAX, |asked| asked.elapsed()))
                }
            };
            if !wait.is_zero() {
                _ = timeout(wait, self.news.notified()).await;
                continue;
            }
            asked = Some(Instant::now());
            let (mut request, idle) = self.request(false);
            (request.job, request.session) = (job.0, session.0);
            if idle {
                request.wait_ms = WAIT_MS;
            }
            let reply = tokio::select! {
                reply = coordinators.advance_ledger(&request) => reply,
                () = self.interrupted(idle) => continue,
            };
            match reply {
                Ok(reply) => self.answered(&reply)?,
                Err(error @ ClientError::Deadline { .. }) => {
                    tracing::warn!(%error, "goes on with the tasks that it has");
                    sleep(TELL_EVERY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let (mut request, _) = self.request(true);
        (request.job, request.session) = (job.0, session.0);
        let coordinators = coordinators.clone().with_deadline(LEAVE_WITHIN);
        match coordinators.advance_ledger(&request).await {
            Ok(reply) => self.answered(&reply),
            // What was trained last is for others, if anything is.
            Err(ClientError::NotFound { .. }) if self.state().holding.is_over() => Ok(()),
            Err(error @ ClientError::NotFound { .. }) => Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, "what was trained last is not noted, and will be trained again");
                Ok(())
            }
        }
    }

    /// Lets the reader take tasks, but for the time in which a checkpoint at a clock wants the session to hold. Returns only when that is over.
    async fn hold_when_asked(&self, session: &Session) -> std::result::Result<(), ClientError> {
        loop {
            let busy = session.busy().await?;
            self.hold(false);
            session.asked_to_hold().await;
            self.hold(true);
            while !self.state().holding.rests() {
                self.noted.notified().await;
            }
            drop(busy);
            session.resumed().await;
        }
    }

    fn hold(&self, held: bool) {
        self.state().held = held;
        self.granted.notify_all();
    }

    fn pause(&self) -> Pause {
        let state = self.state();
        let holding = &state.holding;
        if state.closed || (holding.is_over() && !holding.has_news()) {
            return Pause::Leave;
        }
        Pause::Until(match () {
            () if holding.is_waited_for() && !state.held => Duration::ZERO,
            // Others hold already.
            () if holding.has_news() && state.held => Duration::ZERO,
            () if holding.is_short() => ASK_EVERY,
            () if holding.has_news() => TELL_EVERY,
            () => LOOK_EVERY,
        })
    }

    fn request(&self, leave: bool) -> (v1::AdvanceLedgerRequest, bool) {
        let mut state = self.state();
        let (idle, step_us) = (state.holding.is_idle(), state.step_us);
        (state.holding.request(step_us, leave), idle)
    }

    fn answered(&self, reply: &v1::AdvanceLedgerReply) -> Result<()> {
        let mut state = self.state();
        if let Some(view) = &reply.ledger {
            (state.finished_by, state.samples) = (view.finished_by, view.samples);
        }
        let known = state.holding.answered(reply);
        drop(state);
        self.noted.notify_one();
        self.granted.notify_all();
        known.map_err(|_| Error::SetBack)
    }

    /// Who ends waits for no answer, also where nobody leads. While it is idle, what has come meanwhile may be what everybody waits for.
    async fn interrupted(&self, idle: bool) {
        let goes_on = || {
            let state = self.state();
            !(state.closed || idle && state.holding.has_news())
        };
        while goes_on() {
            self.news.notified().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

enum Pause {
    Leave,
    /// So long after the last request.
    Until(Duration),
}

/// What must be the same for all workers of a job.
fn plan(reading: &Reading, dataset: &dyn Dataset) -> Result<Plan> {
    let tasks = dataset.tasks()?;
    let mut seen = HashSet::new();
    if let Some(twice) = tasks.iter().find(|task| !seen.insert(*task)) {
        return Err(Error::usage(format!("the training data lists {twice:?} twice")));
    }
    let sum = tasks.iter().fold(0, |sum, task| {
        // The folder may be another one on another machine.
        let file = task.file.rsplit('/').next().unwrap_or_default();
        let text = format!("{file}\n{:?}\n{:?}", task.part, task.rows);
        text.bytes().fold(sum, |sum, byte| mix64(sum ^ u64::from(byte)))
    });
    let plan = Plan {
        data: format!("{sum:016x}{:016x}", dataset.fingerprint()?),
        tasks: tasks.len().try_into().unwrap_or(u32::MAX),
        passes: reading.epochs.min(PASSES_MAX),
        seed: reading.seed,
        shuffled: reading.shuffle_rows > 0,
    };
    plan.validate().map_err(|invalid| Error::usage(format!("the training data: {invalid}")))?;
    Ok(plan)
}

/// Earlier versions knew the data by its pieces alone, which is how `data` begins. What one of them began or finished stays known by that: else all of it would be trained again.
fn as_begun(mut plan: Plan, known: Option<&v1::LedgerView>) -> Plan {
    if let Some(begun) = known.and_then(|known| known.plan.as_ref())
        && plan.data.starts_with(&begun.data)
    {
        plan.data.clone_from(&begun.data);
    }
    plan
}

#[cfg(test)]
mod tests {
    use downpour_core::ledger::Ledger;
    use downpour_data::Schema;

    use super::*;

    /// Of a folder of its own with one file.
    fn plan_of(rows: &str, epochs: u64) -> Result<Plan> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("part-0.csv"), format!("user,click\n{rows}")).unwrap();
        let schema = "[[key]]\ncolumn = \"user\"\ndim = 1\n[[label]]\ncolumn = \"click\"\n";
        let paths = [folder.path().display().to_string()];
        let dataset = downpour_data::open(&paths, &Schema::parse(schema)?)?;
        plan(&Reading { batch: 8, epochs, shuffle_rows: 0, seed: 0 }, &dataset)
    }

    #[test]
    fn other_rows_in_files_of_the_same_names_and_sizes_are_other_data() {
        let monday = plan_of("1,0\n2,1\n", 1).unwrap();
        assert_eq!(plan_of("1,0\n2,1\n", 1).unwrap(), monday, "the folder does not count");
        let tuesday = plan_of("3,0\n4,1\n", 1).unwrap();
        assert_eq!(tuesday.tasks, monday.tasks);
        assert!(!monday.differences(&tuesday).is_empty());
    }

    #[test]
    fn a_training_is_known_again_that_began_when_less_was_known_of_its_data() {
        let now = plan_of("1,0\n2,1\n", 1).unwrap();
        let before = Plan { data: now.data[..16].into(), ..now.clone() };
        let begun = v1::LedgerView::from(&Ledger::new(before.clone(), 1));
        assert_eq!(as_begun(now.clone(), Some(&begun)), before);
        let over = v1::LedgerView { pass: 1, pending: 0, ..begun };
        assert_eq!(as_begun(now.clone(), Some(&over)), before);
        assert_eq!(as_begun(now.clone(), None), now);
        let longer = plan_of("1,0\n2,1\n3,0\n", 1).unwrap();
        assert_eq!(as_begun(longer.clone(), Some(&over)), longer, "other data");
    }

    #[test]
    fn no_passes_are_no_training() {
        let refused = plan_of("1,0\n", 0).unwrap_err().to_string();
        assert!(refused.contains("passes"), "{refused}");
    }
}
