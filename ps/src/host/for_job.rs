//! Stops a server started with `--for-job` once its job is deleted.

use std::borrow::Borrow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use downpour_core::cluster::view::JobView;
use downpour_core::id::ServerRef;
use downpour_proto::v1;
use tokio::time::MissedTickBehavior;
use tonic::Status;
use tracing::{info, warn};

use crate::host::membership::{self, Current};
use crate::host::server_state::{Process, ServerState};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Stops the process once the job has been deleted and this server has no other replicas.
///
/// A restarted job disappears briefly, so this waits for `for_job_wait_ms` first. The server
/// cordons itself before it exits, so that no new job is placed on it in the meantime.
pub(crate) async fn run(process: Arc<Process>, current: Current) {
    let name = &process.config.for_job;
    let grace_period = Duration::from_millis(process.config.for_job_wait_ms);
    let mut job = Job::default();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let server = current.load_full();
        // Until the watch has synced, the job's absence means nothing.
        let Some(server) = server.filter(|server| server.watch_synced.load(Ordering::Relaxed))
        else {
            continue;
        };
        job.seen |= server.job_seen.load(Ordering::Relaxed);
        let exists = job_exists(&server.views(), &server);
        let stays =
            match job.next_action(exists, server.all().is_empty(), Instant::now(), grace_period) {
                Action::Nothing => continue,
                Action::Uncordon => Ok(true),
                Action::Exit => cordon_and_check_free(&server).await.map(|free| !free),
            };
        let opened = match stays {
            Ok(false) => {
                info!(job = name, "job was deleted; shutting down");
                return process.shutdown.token().cancel();
            }
            Ok(true) => membership::admit(&process, server.me, v1::Admission::Open).await,
            Err(status) => Err(status),
        };
        match opened {
            Ok(()) => {
                job.cordoned = false;
                info!(job = name, "server is still needed; accepting replicas again");
            }
            Err(status) => warn!(
                error = status.message(),
                "failed to determine whether this server can shut down"
            ),
        }
    }
}

/// Cordons this server, then returns true if the committed state no longer needs it.
async fn cordon_and_check_free(server: &ServerState) -> Result<bool, Status> {
    let process = &server.process;
    membership::admit(process, server.me, v1::Admission::Cordoned).await?;
    let response =
        process.coordinators.call(membership::REGISTER_TIMEOUT, |mut client| async move {
            Ok(client.get_cluster(v1::GetClusterRequest::default()).await?.into_inner())
        });
    Ok(is_free(&response.await?, server.me, &process.config.for_job))
}

/// Returns true if no route refers to the server and no job is called `name`.
fn is_free(cluster: &v1::GetClusterResponse, me: ServerRef, name: &str) -> bool {
    let me = v1::ServerRef::from(me);
    let mut views = cluster.jobs.iter().filter_map(|job| job.view.as_ref());
    let names = |route: &v1::ShardRoute| {
        let arrives = [route.learner, route.moving.and_then(|moving| moving.to)];
        // A later incarnation is this same process, registered again after being fenced.
        let is_me = |one: v1::ServerRef| one.node == me.node && one.incarnation >= me.incarnation;
        route.in_sync.iter().copied().chain(arrives.into_iter().flatten()).any(is_me)
    };
    views.all(|view| {
        view.spec.as_ref().is_none_or(|spec| spec.name != name) && !view.shards.iter().any(names)
    })
}

/// Returns true if `views` includes the job that this server was started for.
pub(crate) fn job_exists(views: &[impl Borrow<JobView>], server: &ServerState) -> bool {
    let name = &server.process.config.for_job;
    views.iter().any(|view| view.borrow().spec.name == *name)
}

/// The next action to take.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Nothing,
    /// Cordon the server and exit if it is unused.
    Exit,
    /// Uncordon the server, because it is needed after all.
    Uncordon,
}

#[derive(Debug, Default)]
struct Job {
    seen: bool,
    gone_since: Option<Instant>,
    /// True if the server may be cordoned, even if the cordon request got no response.
    cordoned: bool,
}

impl Job {
    fn next_action(
        &mut self,
        exists: bool,
        empty: bool,
        now: Instant,
        grace_period: Duration,
    ) -> Action {
        match self.is_over(exists, empty, now, grace_period) {
            true => {
                self.cordoned = true;
                Action::Exit
            }
            false if self.cordoned => Action::Uncordon,
            false => Action::Nothing,
        }
    }

    fn is_over(&mut self, exists: bool, empty: bool, now: Instant, grace_period: Duration) -> bool {
        self.seen |= exists;
        if exists || !self.seen {
            self.gone_since = None;
            return false;
        }
        let gone_since = *self.gone_since.get_or_insert(now);
        empty && now.duration_since(gone_since) >= grace_period
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn job_is_over_once_deleted_long_enough_and_server_is_empty() {
        let start = Instant::now();
        let grace_period = Duration::from_secs(3);
        let mut job = Job::default();
        let mut over = |exists, empty, s| {
            job.is_over(exists, empty, start + Duration::from_secs(s), grace_period)
        };
        assert!(!over(false, true, 0), "the job never existed");
        assert!(!over(true, false, 9));
        assert!(!over(false, true, 10));
        assert!(!over(true, false, 12), "the job was restarted");
        assert!(!over(false, true, 13));
        assert!(!over(false, true, 15));
        assert!(!over(false, false, 16), "the server has replicas of another job");
        assert!(over(false, true, 17));
    }

    #[test]
    fn uncordon_is_retried_until_it_succeeds() {
        let start = Instant::now();
        let grace_period = Duration::from_secs(3);
        let mut job = Job::default();
        let next_action = |job: &mut Job, exists, empty, s| {
            job.next_action(exists, empty, start + Duration::from_secs(s), grace_period)
        };
        assert_eq!(next_action(&mut job, true, false, 0), Action::Nothing);
        assert_eq!(next_action(&mut job, false, true, 1), Action::Nothing);
        assert_eq!(next_action(&mut job, false, true, 4), Action::Exit);
        // No coordinator responded, and the job has reappeared.
        assert_eq!(next_action(&mut job, true, true, 5), Action::Uncordon);
        assert_eq!(
            next_action(&mut job, true, true, 6),
            Action::Uncordon,
            "the uncordon request got no response either"
        );
        job.cordoned = false;
        assert_eq!(next_action(&mut job, true, true, 7), Action::Nothing);
    }

    #[test]
    fn server_is_free_if_no_route_names_it_and_its_job_is_gone() {
        let server = |node| ServerRef { node: NodeId(node), incarnation: Incarnation(5) };
        let me = server(1);
        let other = server(2);
        let cluster = |name: &str, route: v1::ShardRoute| {
            let spec = Some(v1::JobSpec { name: name.into(), ..Default::default() });
            let view = Some(v1::JobView { spec, shards: vec![route], ..Default::default() });
            let jobs = vec![v1::JobStatus { view, ..Default::default() }];
            v1::GetClusterResponse { jobs, ..Default::default() }
        };
        let route = |in_sync: ServerRef, learner: ServerRef, to: ServerRef| v1::ShardRoute {
            in_sync: vec![in_sync.into()],
            learner: Some(learner.into()),
            moving: Some(v1::ShardMove { from: None, to: Some(to.into()) }),
            ..Default::default()
        };
        let free = |name: &str, route| is_free(&cluster(name, route), me, "mine");
        assert!(free("next", route(other, other, other)));
        assert!(!free("mine", route(other, other, other)), "the job was restarted");
        for named in [route(me, other, other), route(other, me, other), route(other, other, me)] {
            assert!(!free("next", named));
        }
        let before = ServerRef { incarnation: Incarnation(4), ..me };
        assert!(free("next", route(before, other, other)), "an earlier incarnation does not count");
        let after = ServerRef { incarnation: Incarnation(6), ..me };
        assert!(
            !free("next", route(after, other, other)),
            "the server was fenced and registered again"
        );
    }
}
