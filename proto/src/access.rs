//! Roles, and the table of the calls that each role may make (docs/operations/security.md).
//!
//! [`Authorize`] applies the table to a gRPC server. Handlers that concern one job also call
//! [`Caller::check_job`]. Without TLS, callers are anonymous and may do everything.

mod identity;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::{Either, Ready, ready};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;
use tonic::codegen::http;
use tonic::{Request, Status};
use tower::{Layer, Service};
use tracing::warn;

pub use identity::{Identity, JOB_URI, ROLE_URI, Role};

use Role::{Coordinator, Operator, Reader, Server, Worker};

/// Request metadata key for the protocol version of a client.
pub const PROTOCOL_METADATA: &str = "downpour-protocol";

/// The prefix of every gRPC path, before the name in [`PERMISSIONS`].
pub const PATH_PREFIX: &str = "/downpour.v1.";
/// The name of a pull, over gRPC or framed TCP.
pub const PULL: &str = "Shard/Pull";
/// The name of a push, over gRPC or framed TCP.
pub const PUSH: &str = "Shard/Push";
/// The name of a replication request, which only exists over framed TCP.
pub const REPLICATE: &str = "Replica/Replicate";

/// Minimum interval between warnings about refused peers, which anyone can cause.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

const READ: &[Role] = &[Worker, Operator, Reader];
const TRAIN: &[Role] = &[Worker, Operator];

/// Every call and the roles that may make it. A call that is not listed is refused.
pub const PERMISSIONS: &[(&str, &[Role])] = &[
    ("Raft/Deliver", &[Coordinator]),
    ("Raft/Handshake", &[Coordinator]),
    ("Raft/Join", &[Coordinator]),
    ("Coordinator/RegisterServer", &[Server]),
    ("Coordinator/Heartbeat", &[Server]),
    ("Coordinator/ChangeInSync", &[Server]),
    ("Coordinator/ReportSaved", &[Server]),
    ("Coordinator/ReportStopped", &[Server]),
    ("Coordinator/GetCluster", &Role::ALL),
    ("Coordinator/Watch", &[Server, Worker, Operator, Reader]),
    ("Coordinator/OpenSession", READ),
    // A server asks whether a session that reports its clock is still open.
    ("Coordinator/RenewSession", &[Server, Worker, Operator, Reader]),
    ("Coordinator/CloseSession", READ),
    ("Coordinator/DefineVariables", READ),
    // A reader may only wait with these two.
    ("Coordinator/AdvanceClaim", READ),
    ("Coordinator/ReplaceJob", READ),
    ("Coordinator/CreateJob", TRAIN),
    ("Coordinator/DeleteJob", TRAIN),
    ("Coordinator/RestoreJob", TRAIN),
    ("Coordinator/RecordRestore", TRAIN),
    ("Coordinator/CheckLocation", TRAIN),
    ("Coordinator/MarkInitialized", TRAIN),
    ("Coordinator/Attach", TRAIN),
    ("Coordinator/SetProperty", TRAIN),
    ("Coordinator/DefineTaskQueue", TRAIN),
    ("Coordinator/AdvanceTaskQueue", TRAIN),
    ("Coordinator/ScheduleCheckpoints", TRAIN),
    // A server that stops with the last replica of a shard saves it first.
    ("Coordinator/CreateCheckpoint", &[Server, Worker, Operator]),
    ("Operator/CancelCheckpoint", &[Server, Operator]),
    ("Operator/AcceptQuality", &[Operator]),
    ("Operator/ChangeStream", &[Operator]),
    ("Operator/SetConsistency", TRAIN),
    ("Operator/SetOptimizers", TRAIN),
    ("Operator/GetEvents", &[Coordinator, Server, Operator, Reader]),
    // A server drains itself before its pod stops.
    ("Operator/PlanPlacement", &[Server, Operator]),
    ("Operator/AdmitNode", &[Server, Operator]),
    ("Operator/PlaceShards", &[Server, Operator]),
    ("Operator/CheckPlacements", &[Operator]),
    ("Operator/RemoveNode", &[Operator]),
    ("Operator/PauseJob", &[Operator]),
    ("Operator/EvictSession", &[Operator]),
    ("Operator/AddCoordinator", &[Operator]),
    ("Operator/RemoveCoordinator", &[Operator]),
    ("Operator/TransferLeader", &[Operator]),
    (PULL, READ),
    ("Shard/Scan", READ),
    ("Shard/ReadAttachment", READ),
    ("Shard/WriteAttachment", TRAIN),
    ("Shard/ReadMarks", TRAIN),
    ("Shard/DeleteRows", TRAIN),
    ("Shard/InspectRows", READ),
    (PUSH, TRAIN),
    ("Clock/Advance", TRAIN),
    ("Clock/EndRound", TRAIN),
    ("Clock/ReportSlots", TRAIN),
    (REPLICATE, &[Server]),
    ("Replica/Fence", &[Server]),
    ("Replica/FetchLog", &[Server]),
    ("Replica/InstallSnapshot", &[Server]),
    ("Replica/LastRound", &[Server]),
    ("Replica/Ping", &[Server]),
];

tokio::task_local! {
    /// The caller of the request that the task serves, and the protocol version that it named.
    static CURRENT: (Caller, u32);
}

/// The sender of a request: the identity in its certificate, or anonymous without TLS.
#[derive(Clone, Debug, Default)]
pub struct Caller(Option<Arc<Identity>>);

impl From<Identity> for Caller {
    fn from(identity: Identity) -> Self {
        Caller(Some(Arc::new(identity)))
    }
}

impl Caller {
    /// Returns the caller of a gRPC request.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Caller {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Returns `ROLE:NAME` of the caller whose gRPC request this task is serving, for the event
    /// log. Empty in a background task and without TLS.
    #[must_use]
    pub fn current_name() -> String {
        let name = CURRENT.try_with(|(caller, _)| caller.0.as_ref().map(ToString::to_string));
        name.ok().flatten().unwrap_or_default()
    }

    /// Returns the protocol version of the client whose gRPC request this task is serving, or 0 if
    /// there is none.
    #[must_use]
    pub fn current_protocol_version() -> u32 {
        CURRENT.try_with(|(_, version)| *version).unwrap_or(0)
    }

    /// Returns the caller's role, or `None` without TLS.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.0.as_ref().map(|identity| identity.role)
    }

    /// Returns true if the caller's certificate is limited to named jobs.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| !identity.jobs.is_empty())
    }

    /// Returns true if the caller may access the job with this name.
    #[must_use]
    pub fn may_access(&self, job: &str) -> bool {
        self.0.as_ref().is_none_or(|identity| identity.may_access(job))
    }

    /// Checks a call against [`PERMISSIONS`].
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if the caller's role may not make the call.
    pub fn check_call(&self, call: &str) -> Result<(), Status> {
        let Some(role) = self.role() else { return Ok(()) };
        match PERMISSIONS.iter().find(|(name, _)| *name == call) {
            Some((_, roles)) if roles.contains(&role) => Ok(()),
            Some((_, roles)) => {
                let roles: Vec<&str> = roles.iter().map(|role| role.name()).collect();
                let roles = roles.join(" or ");
                Err(self.denied(&format!("call {call}; use a certificate with the role {roles}")))
            }
            None => Err(self.denied("make this call, which this version does not know")),
        }
    }

    /// Checks that the caller may access the job with this name.
    ///
    /// # Errors
    /// Returns `PERMISSION_DENIED` if the certificate is limited to other jobs.
    pub fn check_job(&self, job: &str) -> Result<(), Status> {
        let Some(identity) = self.0.as_ref().filter(|_| !self.may_access(job)) else {
            return Ok(());
        };
        let jobs = identity.jobs.join(", ");
        Err(self.denied(&format!("access job {job:?}; the certificate is limited to {jobs}")))
    }

    /// Returns the error that says that the caller may not do `action`.
    #[must_use]
    pub fn denied(&self, action: &str) -> Status {
        let name = self.0.as_ref().map(ToString::to_string).unwrap_or_default();
        Status::permission_denied(format!("{name} may not {action}"))
    }
}

/// A layer for a gRPC server that refuses calls that [`PERMISSIONS`] does not allow, before their
/// messages are read.
#[derive(Clone, Copy, Debug)]
pub struct Authorize;

/// The service of [`Authorize`].
#[derive(Clone, Debug)]
pub struct Authorized<S>(S);

impl<S> Layer<S> for Authorize {
    type Service = Authorized<S>;

    fn layer(&self, inner: S) -> Authorized<S> {
        Authorized(inner)
    }
}

impl<S, In, Out> Service<http::Request<In>> for Authorized<S>
where
    S: Service<http::Request<In>, Response = http::Response<Out>>,
    Out: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future =
        Either<TaskLocalFuture<(Caller, u32), S::Future>, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        let call = request.uri().path().strip_prefix(PATH_PREFIX).unwrap_or_default();
        let caller = request.extensions().get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| Status::internal("the connection has no caller"));
        let version = request.headers().get(PROTOCOL_METADATA);
        let version = version.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
        match caller.and_then(|caller| caller.check_call(call).map(|()| caller)) {
            Ok(caller) => Either::Left(CURRENT.scope((caller, version), self.0.call(request))),
            Err(status) => {
                log_refusal(status.message());
                Either::Right(ready(Ok(status.into_http())))
            }
        }
    }
}

/// Logs why a connection or call was refused, unless another refusal has just been logged.
pub(crate) fn log_refusal(reason: &str) {
    static LOGGED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut logged = LOGGED.lock();
    if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged = Some(Instant::now());
        warn!(reason, "refused a caller");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    #[test]
    fn every_call_is_in_the_permission_table() {
        let mut calls = BTreeSet::from([REPLICATE.to_owned()]);
        for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/downpour/v1")).unwrap() {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            let mut service = "";
            for line in text.lines() {
                match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                    ["service", name, ..] => service = name,
                    ["rpc", name, ..] => _ = calls.insert(format!("{service}/{name}")),
                    _ => {}
                }
            }
        }
        let listed: BTreeSet<_> = PERMISSIONS.iter().map(|(call, _)| call.to_string()).collect();
        assert_eq!(listed, calls);
        assert_eq!(listed.len(), PERMISSIONS.len(), "a call is listed twice");
    }

    #[test]
    fn guide_shows_the_permission_table() {
        let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/security.md");
        let guide = fs::read_to_string(guide).unwrap();
        let row = |(call, roles): &(&str, &[Role])| {
            let cells = Role::ALL.map(|role| if roles.contains(&role) { " yes |" } else { " |" });
            format!("| `{call}` |{}\n", cells.concat())
        };
        let table: String = PERMISSIONS.iter().map(row).collect();
        assert!(guide.contains(&table), "the guide must contain:\n{table}");
    }
}
