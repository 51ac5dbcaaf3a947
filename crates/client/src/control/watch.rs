//! Keeps a [`JobState`] up to date by watching any reachable coordinator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::JobId;
use downpour_proto::convert::delta::WatchedViews;
use downpour_proto::v1;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};

use crate::control::state::JobState;
use crate::{Coordinators, Error};

/// The minimum age of a watch before a refresh request switches it to another coordinator.
const WATCH_AGE_MIN: Duration = Duration::from_secs(1);
/// The initial timeout for the first event, which a coordinator sends immediately. It doubles after
/// each expiry, because the event may be large and the network slow.
const FIRST_EVENT_TIMEOUT_MIN: Duration = Duration::from_millis(400);
const FIRST_EVENT_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A job's present number of shards. It is cheap to read, and does not keep the session open.
#[derive(Clone, Debug)]
pub struct ShardCount(Arc<AtomicU32>);

impl ShardCount {
    /// Returns the number.
    #[must_use]
    pub fn get(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl From<u32> for ShardCount {
    fn from(shards: u32) -> Self {
        ShardCount(Arc::new(AtomicU32::new(shards)))
    }
}

/// The latest state of a job, with a way to request a refresh.
#[derive(Clone, Debug)]
pub(crate) struct JobWatch {
    state: Arc<watch::Sender<Arc<JobState>>>,
    refresh: Arc<Notify>,
    pub(crate) shards: ShardCount,
}

impl JobWatch {
    pub(crate) fn new(state: JobState) -> Self {
        let shards = state.view.spec.shards.into();
        let (state, _) = watch::channel(Arc::new(state));
        JobWatch { state: Arc::new(state), refresh: Arc::new(Notify::new()), shards }
    }

    pub(crate) fn current(&self) -> Arc<JobState> {
        self.state.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<JobState>> {
        self.state.subscribe()
    }

    /// Modifies the state. Subscribers are notified if `change` returns true.
    pub(crate) fn update(&self, change: impl FnOnce(&mut JobState) -> bool) {
        self.state.send_if_modified(|state| {
            let is_changed = change(Arc::make_mut(state));
            self.shards.0.store(state.view.spec.shards, Ordering::Relaxed);
            is_changed
        });
    }

    /// Signals that the state appears stale, so that the watch switches to another coordinator.
    pub(crate) fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Watches the job until this future is dropped, reconnecting after every failure. In the
    /// meantime, pulls and pushes continue with the last known state.
    pub(crate) async fn follow(self, coordinators: Coordinators) {
        let job = self.current().view.job;
        let mut turn = 0;
        let mut attempt = 0;
        let mut first_event_timeout = FIRST_EVENT_TIMEOUT_MIN;
        let mut resumes = true;
        loop {
            let started = Instant::now();
            let known = resumes.then(|| self.current());
            let opening = open_watch(&coordinators, job, known, turn);
            let ended = match timeout(first_event_timeout, opening).await {
                Ok(Ok(events)) => {
                    first_event_timeout = FIRST_EVENT_TIMEOUT_MIN;
                    self.follow_one(&coordinators, events, started).await
                }
                Ok(Err(status)) => {
                    // The known view may be from a group that has since lost its data.
                    resumes &= status.code() != Code::InvalidArgument;
                    Err(status.message().to_owned())
                }
                Err(_) => {
                    first_event_timeout = (2 * first_event_timeout).min(FIRST_EVENT_TIMEOUT_MAX);
                    Err("the coordinator sent no initial event".into())
                }
            };
            if let Err(problem) = ended {
                tracing::debug!(%job, problem, "watch ended");
            }
            turn += 1;
            attempt = if started.elapsed() > WATCH_AGE_MIN { 0 } else { attempt + 1 };
            tokio::time::sleep(coordinators.stream_backoff(attempt)).await;
        }
    }

    async fn follow_one(
        &self,
        coordinators: &Coordinators,
        (mut events, mut next): (Events, Option<v1::WatchEvent>),
        started: Instant,
    ) -> Result<(), String> {
        let refresh_requested = async {
            tokio::time::sleep_until(started + WATCH_AGE_MIN).await;
            self.refresh.notified().await;
        };
        let follow = async {
            while let Some(event) = next {
                coordinators.update_members(event.coordinators.clone(), event.coordinators_version);
                let event = Event::read(event).map_err(|error| error.to_string())?;
                self.update(|state| event.apply(state));
                next = events.next().await.map_err(|status| status.message().to_owned())?;
            }
            Ok(())
        };
        tokio::select! {
            ended = follow => ended,
            () = refresh_requested => Err("switching to another coordinator".into()),
        }
    }
}

/// Opens a watch on a job, and returns the stream and its first event. The coordinator does not
/// send the routes of the `known` state again.
async fn open_watch(
    coordinators: &Coordinators,
    job: JobId,
    known: Option<Arc<JobState>>,
    turn: usize,
) -> Result<(Events, Option<v1::WatchEvent>), Status> {
    let member = coordinators.any_member(turn);
    let mut member = member.map_err(|error| Status::unavailable(error.to_string()))?;
    let (view_version, views) = known
        .map(|known| (known.view.version, WatchedViews::starting_from(&known.view)))
        .unwrap_or_default();
    let request = v1::WatchRequest { job: job.0, deltas: true, view_version };
    let mut events = Events { stream: member.watch(request).await?.into_inner(), views };
    let first = events.next().await?;
    Ok((events, first))
}

/// A watch stream whose events have complete views.
struct Events {
    stream: Streaming<v1::WatchEvent>,
    views: WatchedViews,
}

impl Events {
    async fn next(&mut self) -> Result<Option<v1::WatchEvent>, Status> {
        let Some(mut event) = self.stream.message().await? else { return Ok(None) };
        self.views.expand(&mut event)?;
        Ok(Some(event))
    }
}

struct Event {
    version: u64,
    full: bool,
    jobs: Vec<JobView>,
    deleted: Vec<JobId>,
    nodes: Vec<NodeView>,
}

impl Event {
    fn read(event: v1::WatchEvent) -> Result<Self, Error> {
        Ok(Event {
            version: event.version,
            full: event.full,
            jobs: event.jobs.into_iter().map(JobView::try_from).collect::<Result<_, _>>()?,
            deleted: event.deleted_jobs.into_iter().map(JobId).collect(),
            nodes: event.nodes.into_iter().map(NodeView::try_from).collect::<Result<_, _>>()?,
        })
    }

    /// Applies the event and returns true if the state changed. Events from a lagging coordinator
    /// are ignored until it catches up.
    fn apply(self, state: &mut JobState) -> bool {
        if self.version < state.version {
            return false;
        }
        let job = state.view.job;
        let gone = self.deleted.contains(&job)
            || (self.full && self.jobs.iter().all(|view| view.job != job));
        // A coordinator may not have seen a newly created job yet. Absence means deletion only once
        // a version that contains the job is known.
        let deleted = gone && !state.deleted && (state.version > 0 || !self.full);
        let mut changed = deleted;
        state.deleted |= deleted;
        if !gone {
            changed |= self.version > state.version;
            state.version = self.version;
        }
        for view in self.jobs {
            changed |= state.apply_view(view);
        }
        for node in self.nodes {
            changed |= state.apply_node(node);
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::{node, state, view};

    fn event(version: u64, full: bool, jobs: Vec<JobView>) -> Event {
        Event { version, full, jobs, deleted: Vec::new(), nodes: Vec::new() }
    }

    #[test]
    fn events_from_a_lagging_member_are_ignored() {
        let mut state = state();
        assert!(event(10, true, vec![view(5)]).apply(&mut state));
        assert!(!event(9, true, vec![view(6)]).apply(&mut state));
        assert!(!event(9, true, Vec::new()).apply(&mut state));
        assert_eq!((state.version, state.view.version, state.deleted), (10, 5, false));
        event(11, false, vec![view(4)]).apply(&mut state);
        assert_eq!((state.version, state.view.version), (11, 5), "an older view");
        event(12, false, vec![view(7)]).apply(&mut state);
        assert_eq!(state.view.version, 7);
    }

    #[test]
    fn job_is_deleted_explicitly_or_by_later_absence() {
        let mut fresh = state();
        assert!(
            !event(3, true, Vec::new()).apply(&mut fresh),
            "the member has not seen the job yet"
        );
        assert!(!fresh.deleted);
        event(4, true, vec![view(2)]).apply(&mut fresh);
        assert!(event(5, true, Vec::new()).apply(&mut fresh));
        assert!(fresh.deleted);
        let mut named = state();
        let job = named.view.job;
        assert!(Event { deleted: vec![job], ..event(1, false, Vec::new()) }.apply(&mut named));
        assert!(named.deleted);
    }

    #[test]
    fn server_state_only_moves_forward() {
        let mut state = state();
        let with = |incarnation, alive| Event {
            nodes: vec![node(1, incarnation, alive)],
            ..event(1, false, vec![])
        };
        assert!(with(20, true).apply(&mut state));
        assert!(!with(19, true).apply(&mut state));
        assert!(with(20, false).apply(&mut state));
        assert!(!with(20, true).apply(&mut state), "a dead incarnation stays dead");
        assert!(with(21, true).apply(&mut state));
    }
}
