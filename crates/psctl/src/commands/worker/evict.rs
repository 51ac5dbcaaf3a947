//! `psctl worker evict`

use downpour_core::id::{JobId, SessionId};
use downpour_proto::status::{Cluster, Worker};

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Change, Format};
use crate::plan;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl worker evict worker-3 --yes
  psctl worker evict 17 --dry-run           # select by session ID
  psctl worker evict worker-3 --job ctr -y  # if several jobs have a worker with this name

The session is closed permanently. Gradients that the worker has not pushed are discarded, and its unfinished tasks are reassigned. The worker exits with an eviction error and status 76. If it is restarted, as a Kubernetes Job does, it opens a new session.

Exit status: 0 success, 1 failure or no such open session, 2 usage error.")]
pub(crate) struct Args {
    /// Worker name or session ID
    #[arg(value_name = "NAME|SESSION")]
    worker: String,
    /// Search only this job's sessions
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster: Cluster = coordinators.cluster().await?.into();
    let Worker { job, session, name, .. } = find(&cluster, &args.worker, args.job.as_deref())?;
    let id = crate::commands::job::find(&cluster, job)?.job;
    let description = format!("{name} (session {session} of job {job})");
    let change = |changed| Change {
        noun: "worker",
        name: session.to_string(),
        verb: "evict",
        changed,
        dry_run: args.confirm.dry_run,
    };
    if args.confirm.dry_run {
        print_status!("{description} would be evicted");
        return output::changed(format, &change(true));
    }
    if !args.confirm.yes {
        plan::confirm_prompt(&format!("Evict {description}?"))?;
    }
    let evicted = coordinators.evict_session(JobId(id), SessionId(*session)).await?;
    print_status!(
        "{description} {}",
        if evicted { "was evicted" } else { "had already closed its session" }
    );
    output::changed(format, &change(evicted))
}

/// Finds a session by ID or by name. Fails if the name is ambiguous, as it can be after a worker
/// restarts.
fn find<'a>(cluster: &'a Cluster, worker: &str, job: Option<&str>) -> anyhow::Result<&'a Worker> {
    let of_job = |one: &&Worker| job.is_none_or(|job| one.job == job);
    let number: Option<u64> = worker.parse().ok();
    let mut sessions = cluster.workers.iter().filter(of_job);
    if let Some(found) = sessions.clone().find(|one| Some(one.session) == number) {
        return Ok(found);
    }
    let Some(found) = sessions.find(|one| one.name == worker) else {
        anyhow::bail!(
            "open session {worker:?} not found; run `psctl worker list` to see what exists"
        );
    };
    if let Some(other) = sessions.find(|one| one.name == worker) {
        return Err(Exit::Usage(format!(
            "the name {worker} matches sessions {} and {}; pass a session ID instead",
            found.session, other.session
        ))
        .into());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use downpour_proto::v1;

    use super::*;

    #[test]
    fn find_matches_name_or_session_and_rejects_ambiguity() {
        let session = |session, name: &str| v1::SessionView {
            session,
            name: name.into(),
            ..v1::SessionView::default()
        };
        let job = |job, name: &str, sessions| v1::JobStatus {
            view: Some(v1::JobView {
                job,
                spec: Some(v1::JobSpec { name: name.into(), ..v1::JobSpec::default() }),
                ..v1::JobView::default()
            }),
            sessions,
            ..v1::JobStatus::default()
        };
        let jobs = vec![
            job(1, "a", vec![session(3, "w0"), session(4, "w1")]),
            job(2, "b", vec![session(7, "w0"), session(8, "twice"), session(9, "twice")]),
        ];
        let cluster = v1::GetClusterResponse { jobs, ..v1::GetClusterResponse::default() }.into();
        let found = |worker: &str, job| find(&cluster, worker, job).map(|one| one.session).ok();
        assert_eq!(found("w1", None), Some(4));
        assert_eq!(found("9", None), Some(9));
        assert_eq!((found("w0", None), found("w0", Some("b"))), (None, Some(7)));
        assert_eq!(
            (found("twice", Some("b")), found("nobody", None), found("3", Some("b"))),
            (None, None, None)
        );
    }
}
