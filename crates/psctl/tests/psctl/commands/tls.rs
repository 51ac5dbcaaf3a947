//! Mutual TLS against real processes: who may connect, and what each role may do.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use downpour_local::certs::{Authority, YEAR};
use downpour_local::testing::wait_until;
use downpour_local::{LocalCluster, Options};
use downpour_proto::access::{self, Identity, PATH_PREFIX, PERMISSIONS, Role};
use downpour_proto::frame::vectored::{Gather, Segments};
use downpour_proto::frame::{self, Hello, Kind, connection};
use downpour_proto::transport::stream::{self, Protocol, Stream};
use downpour_proto::transport::{grpc, tls::Credentials};
use downpour_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::psctl;

struct Secured {
    cluster: LocalCluster,
    authority: Authority,
    /// Connections by certificate and peer, because unoptimized handshakes are slow.
    channels: Mutex<HashMap<(String, bool), Channel>>,
}

impl Secured {
    fn start() -> Secured {
        let options = Options { coordinators: 1, servers: 1, tls: true, ..Options::default() };
        let cluster = LocalCluster::start(options).unwrap();
        let authority = Authority::open(cluster.certs().unwrap()).unwrap();
        Secured { cluster, authority, channels: Mutex::default() }
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.cluster.certs().unwrap().join(name)
    }

    fn issue(&self, name: &str, role: Role, jobs: &[&str], expires: SystemTime) {
        let jobs = jobs.iter().map(ToString::to_string).collect();
        self.authority.issue(name, &Identity { name: name.into(), role, jobs, expires }).unwrap();
    }

    fn credentials(&self, name: &str) -> Option<Arc<Credentials>> {
        Some(Credentials::load(&self.dir(name)).unwrap())
    }

    fn address(&self, role: Role) -> &str {
        let LocalCluster { coordinators, servers, .. } = &self.cluster;
        if role == Role::Server { servers[0].address() } else { coordinators[0].address() }
    }

    /// Makes any gRPC call with the certificate `name`, and returns its first response.
    async fn call<Out: Message + Default + 'static>(
        &self,
        name: &str,
        call: &str,
        request: impl Message + 'static,
    ) -> Result<Out, Status> {
        let on_server = ["Shard/", "Clock/", "Replica/"].iter().any(|one| call.starts_with(one));
        let role = if on_server { Role::Server } else { Role::Coordinator };
        let open = || grpc::channel_with(self.address(role), role, self.credentials(name)).unwrap();
        let channel =
            self.channels.lock().entry((name.into(), on_server)).or_insert_with(open).clone();
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.unwrap();
        let path = format!("{PATH_PREFIX}{call}").try_into().unwrap();
        let request = Request::new(tonic::codegen::tokio_stream::once(request));
        let responses = client.streaming(request, path, tonic_prost::ProstCodec::default()).await;
        Ok(responses?.into_inner().message().await?.unwrap_or_default())
    }

    /// Sends one frame to the server with the certificate `name`.
    async fn frame(&self, name: &str, kind: Kind, request: &impl Gather) -> Result<(), Status> {
        let address = self.address(Role::Server);
        let credentials = self.credentials(name);
        let stream = Stream::connect(address, Role::Server, Protocol::Frames, credentials).await;
        let mut stream = stream.unwrap();
        let mut segments = Segments::default();
        segments.raw(&Hello { session: 1, lane: 0 }.to_bytes());
        segments.frame(kind, 1, request);
        stream.write_all_buf(segments.outgoing()).await.unwrap();
        stream.flush().await.unwrap();
        let mut received = Default::default();
        loop {
            match frame::take(&mut received).unwrap() {
                Ok(frame) if frame.kind == Kind::Failed => {
                    return Err(connection::failure(frame.body));
                }
                Ok(_) => return Ok(()),
                Err(_) => assert!(stream.read_buf(&mut received).await.unwrap() > 0),
            }
        }
    }

    async fn create_job(&self, name: &str, job: &str) -> Result<u64, Status> {
        let request = v1::CreateJobRequest { spec: Some((&downpour_probe::job(job, 2, 1)).into()) };
        let created: v1::CreateJobResponse =
            self.call(name, "Coordinator/CreateJob", request).await?;
        Ok(created.view.unwrap().job)
    }

    /// Runs psctl with the TLS directory `dir`. Returns its JSON output or its error.
    fn psctl(&self, dir: Option<&Path>, line: &str) -> Result<Value, String> {
        let mut command = psctl(line);
        command.env("DOWNPOUR_COORDINATORS", self.cluster.coordinator_addresses());
        let output =
            command.env("DOWNPOUR_TLS_DIR", dir.unwrap_or_else(|| Path::new(""))).output().unwrap();
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
}

fn is_denied<T>(result: &Result<T, Status>) -> bool {
    result.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied)
}

#[tokio::test]
async fn every_call_is_allowed_or_refused_as_the_table_says() {
    let secured = Secured::start();
    for (call, allowed) in PERMISSIONS {
        for role in Role::ALL {
            let name = role.name();
            let mut results = Vec::new();
            if *call != access::REPLICATE {
                results.push(secured.call::<()>(name, call, ()).await);
            }
            results.extend(match *call {
                access::PULL => {
                    Some(secured.frame(name, Kind::Pull, &v1::PullRequest::default()).await)
                }
                access::PUSH => {
                    Some(secured.frame(name, Kind::Push, &v1::PushRequest::default()).await)
                }
                access::REPLICATE => Some(
                    secured.frame(name, Kind::Replicate, &v1::ReplicateRequest::default()).await,
                ),
                _ => None,
            });
            for result in results {
                assert_eq!(
                    is_denied(&result),
                    !allowed.contains(&role),
                    "{role} {call} {result:?}"
                );
                // The empty request is usually invalid, but it must have reached its handler.
                let status = result.err().unwrap_or_else(|| Status::ok(""));
                assert!(std::error::Error::source(&status).is_none(), "{role} {call} {status:?}");
                assert_ne!(status.code(), Code::Unimplemented, "{role} {call}");
            }
        }
    }
    assert!(is_denied(&secured.call::<()>("operator", "Operator/Unknown", ()).await));
}

#[tokio::test]
async fn limited_worker_reaches_only_its_own_jobs() {
    let secured = Secured::start();
    secured.issue("ads", Role::Worker, &["ads-*"], SystemTime::now() + YEAR);
    let other = secured.create_job("operator", "search").await.unwrap();
    let own = secured.create_job("ads", "ads-1").await.unwrap();
    assert!(is_denied(&secured.create_job("ads", "search").await));
    // The server learns the names of the jobs through its watch.
    let pull = v1::PullRequest { job: own, ..Default::default() };
    let is_unknown = |status: Status| status.code() == Code::Unavailable;
    while secured.frame("ads", Kind::Pull, &pull).await.is_err_and(is_unknown) {}

    let mut checked = vec!["Coordinator/CreateJob"];
    for (job, refused) in [(other, true), (own, false)] {
        macro_rules! check {
            ($($call:literal $request:ident)*) => {$(
                #[allow(clippy::needless_update)]
                let request = v1::$request { job, ..Default::default() };
                let result = secured.call::<()>("ads", $call, request).await;
                assert_eq!(is_denied(&result), refused, "{} {result:?}", $call);
                checked.push($call);
            )*};
        }
        for by_operator in [None, Some(false), Some(true)] {
            let schedule = by_operator
                .map(|by_operator| v1::CheckpointSchedule { by_operator, ..Default::default() });
            let request = v1::ScheduleCheckpointsRequest { job, schedule };
            let result =
                secured.call::<()>("ads", "Coordinator/ScheduleCheckpoints", request).await;
            // Only an operator may set or clear the schedule that overrides the workers'.
            assert_eq!(is_denied(&result), refused || by_operator != Some(false), "{result:?}");
        }
        let pull = v1::PullRequest { job, ..Default::default() };
        assert_eq!(is_denied(&secured.frame("ads", Kind::Pull, &pull).await), refused);
        let push = v1::PushRequest { job, ..Default::default() };
        assert_eq!(is_denied(&secured.frame("ads", Kind::Push, &push).await), refused);
        check! {
            "Shard/Pull" PullRequest
            "Shard/Push" PushRequest
            "Shard/Scan" ScanRequest
            "Shard/ReadAttachment" ReadAttachmentRequest
            "Shard/WriteAttachment" WriteAttachmentRequest
            "Shard/ReadMarks" ReadMarksRequest
            "Shard/DeleteRows" DeleteRowsRequest
            "Shard/InspectRows" InspectRowsRequest
            "Clock/Advance" AdvanceRequest
            "Clock/EndRound" EndRoundRequest
            "Clock/ReportSlots" ReportSlotsRequest
            "Coordinator/RecordRestore" RecordRestoreRequest
            "Operator/SetConsistency" SetConsistencyRequest
            "Operator/SetOptimizers" SetOptimizersRequest
            "Coordinator/Watch" WatchRequest
            "Coordinator/OpenSession" OpenSessionRequest
            "Coordinator/RenewSession" RenewSessionRequest
            "Coordinator/CloseSession" CloseSessionRequest
            "Coordinator/DefineVariables" DefineVariablesRequest
            "Coordinator/MarkInitialized" MarkInitializedRequest
            "Coordinator/Attach" AttachRequest
            "Coordinator/SetProperty" SetPropertyRequest
            "Coordinator/DefineTaskQueue" DefineTaskQueueRequest
            "Coordinator/AdvanceTaskQueue" AdvanceTaskQueueRequest
            "Coordinator/AdvanceClaim" AdvanceClaimRequest
            "Coordinator/CreateCheckpoint" CreateCheckpointRequest
            "Coordinator/DeleteJob" DeleteJobRequest
        }
    }
    assert!(is_denied(&secured.call::<()>("ads", "Coordinator/Watch", ()).await), "all jobs");
    for (job, name, refused) in
        [("search", "ads-2", true), ("ads-1", "search", true), ("ads-1", "", false)]
    {
        let request =
            v1::RestoreJobRequest { job: job.into(), name: name.into(), ..Default::default() };
        let result = secured.call::<()>("ads", "Coordinator/RestoreJob", request).await;
        assert_eq!(is_denied(&result), refused, "{job} as {name}");
    }
    for (name, refused) in [("search", true), ("ads-1", false)] {
        let goal = Some(v1::replace_job_request::Goal::Loaded(true));
        let request = v1::ReplaceJobRequest { name: name.into(), goal, ..Default::default() };
        let result = secured.call::<()>("ads", "Coordinator/ReplaceJob", request).await;
        assert_eq!(is_denied(&result), refused, "{name}");
    }
    for (name, jobs) in [("ads", 0), ("operator", 1)] {
        let cluster: v1::GetClusterResponse =
            secured.call(name, "Coordinator/GetCluster", ()).await.unwrap();
        assert_eq!(cluster.jobs.len(), jobs, "{name}");
    }
    assert!(is_denied(&secured.create_job("ads", "evaluate-1.ads-1").await));
    checked.extend([
        // This call names no job. `--checkpoint-locations` limits it.
        "Coordinator/CheckLocation",
        "Coordinator/ScheduleCheckpoints",
        "Coordinator/RestoreJob",
        "Coordinator/ReplaceJob",
        "Coordinator/GetCluster",
    ]);
    for (call, _) in PERMISSIONS.iter().filter(|(_, roles)| roles.contains(&Role::Worker)) {
        assert!(checked.contains(call), "{call} is not checked with a limited certificate");
    }
}

#[tokio::test]
async fn reader_can_only_evaluate() {
    let secured = Secured::start();
    let job = secured.create_job("operator", "ctr").await.unwrap();
    let open = async |name: &str, kind: v1::SessionKind| {
        let (kind, request_id) = (kind.into(), format!("{name}{kind:?}"));
        let request = v1::OpenSessionRequest { job, name: name.into(), kind, request_id };
        let opened = secured.call(name, "Coordinator/OpenSession", request).await;
        opened.map(|opened: v1::OpenSessionResponse| opened.session)
    };
    assert!(is_denied(&open("reader", v1::SessionKind::Worker).await));
    let own = open("reader", v1::SessionKind::Evaluator).await.unwrap();
    let worker = open("worker", v1::SessionKind::Worker).await.unwrap();
    let variables = vec![v1::VariableSpec { name: "new".into(), ..Default::default() }];
    let define = v1::DefineVariablesRequest { job, session: own, variables };
    assert!(is_denied(&secured.call::<()>("reader", "Coordinator/DefineVariables", define).await));
    for (session, refused) in [(worker, true), (own, false)] {
        for call in ["Coordinator/RenewSession", "Coordinator/CloseSession"] {
            // Both requests start with the same two fields.
            let result =
                secured.call::<()>("reader", call, v1::CloseSessionRequest { job, session });
            assert_eq!(is_denied(&result.await), refused, "{call}");
        }
    }
}

/// Connects with plain rustls, which sends any certificate or none. Returns the error of the first
/// read.
async fn refusal(secured: &Secured, role: Role, certificate: Option<&Path>) -> String {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(secured.dir("ca/ca.crt")).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider);
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match certificate {
        None => config.with_no_client_auth(),
        Some(dir) => {
            let chain = vec![CertificateDer::from_pem_file(dir.join("tls.crt")).unwrap()];
            let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap();
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let socket = tokio::net::TcpStream::connect(secured.address(role)).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect("downpour".try_into().unwrap(), socket).await.unwrap();
    stream.read_u8().await.unwrap_err().to_string()
}

#[tokio::test]
async fn missing_foreign_and_expired_certificates_are_refused() {
    let secured = Secured::start();
    let foreign = tempfile::tempdir().unwrap();
    Authority::init(foreign.path(), YEAR).unwrap();
    let foreign = foreign.path().join("operator");
    let expired = secured.dir("old");
    secured.issue("old", Role::Operator, &[], SystemTime::now() - Duration::from_secs(60));
    for role in [Role::Coordinator, Role::Server] {
        for (certificate, alert) in [
            (None, "CertificateRequired"),
            // Both CAs have the same name, so it is the signature that does not fit.
            (Some(&*foreign), "DecryptError"),
            (Some(&*expired), "CertificateExpired"),
        ] {
            let error = refusal(&secured, role, certificate).await;
            assert!(error.contains(alert), "{role}: {error}");
        }
        let plain = stream::diagnose(secured.address(role), role, None).await.unwrap();
        assert!(plain.to_string().contains("requires mutual TLS"), "{plain}");
    }
    let fails = |dir: Option<&Path>, line: &str, reason: &str| {
        let error = secured.psctl(dir, line).unwrap_err();
        assert!(error.contains(reason), "{error}");
    };
    fails(None, "status", "requires mutual TLS, but no certificate was given");
    fails(Some(&expired), "status", "it expired at");
    fails(Some(&foreign), "status", "the peer is not trusted: it was issued by another CA");
    // Now the client trusts the cluster, but not the other way around.
    let both = [foreign.join("ca.crt"), secured.dir("ca/ca.crt")].map(|ca| fs::read(ca).unwrap());
    fs::write(foreign.join("ca.crt"), both.concat()).unwrap();
    fails(Some(&foreign), "status", "refused the certificate of this process: it was issued by");
    let reader = secured.dir("reader");
    let server = secured.address(Role::Server);
    fails(Some(&reader), &format!("status --coordinators {server}"), "not a coordinator");
    fails(Some(&reader), "node cordon ps-0 --yes", "reader:reader may not call Operator/AdmitNode");
}

#[tokio::test]
async fn new_ca_takes_over_without_a_restart() {
    let secured = Secured::start();
    let new = tempfile::tempdir().unwrap();
    Authority::init(new.path(), YEAR).unwrap();
    let address = secured.address(Role::Server);
    let old = secured.credentials("reader");
    let mut open = Stream::connect(address, Role::Server, Protocol::Frames, old).await.unwrap();
    for role in ["coordinator", "server"] {
        for file in downpour_proto::transport::tls::FILES {
            fs::copy(new.path().join(role).join(file), secured.dir(role).join(file)).unwrap();
        }
    }
    let operator = new.path().join("operator");
    wait_until("the coordinator reloads", || secured.psctl(Some(&operator), "status").is_ok());
    assert!(secured.psctl(Some(&secured.dir("operator")), "status").is_err());
    let credentials = Some(Credentials::load(&operator).unwrap());
    while stream::diagnose(address, Role::Server, credentials.clone()).await.is_some() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // A connection from before the change is closed without a response.
    let mut segments = Segments::default();
    segments.raw(&Hello { session: 1, lane: 0 }.to_bytes());
    segments.frame(Kind::Pull, 1, &v1::PullRequest::default());
    // The server checks its peer before each read, so it may have closed the connection already.
    let sent = open.write_all_buf(segments.outgoing()).await;
    let response = open.read_u8().await;
    assert!(response.is_err(), "sent: {sent:?}, received: {response:?}");
}

#[tokio::test]
async fn events_name_the_operator_of_each_action() {
    let secured = Secured::start();
    let certs = secured.dir("");
    let saved = secured.dir("../saved");
    let certs = certs.display();
    let saved = saved.display();
    secured.psctl(None, &format!("certs issue {certs} --role operator --name alice")).unwrap();
    let job = secured.create_job("worker", "ctr").await.unwrap();
    let kind = v1::SessionKind::Worker.into();
    let request_id = "1".into();
    let open = v1::OpenSessionRequest { job, name: "worker".into(), kind, request_id };
    let v1::OpenSessionResponse { session, .. } =
        secured.call("worker", "Coordinator/OpenSession", open).await.unwrap();
    let variables = vec![(&downpour_probe::counting_table("rows")).into()];
    let define = v1::DefineVariablesRequest { job, session, variables };
    secured.call::<()>("worker", "Coordinator/DefineVariables", define).await.unwrap();
    let alice = secured.dir("alice");
    for (line, text) in [
        ("node cordon ps-0 --yes".to_owned(), "ps-0 cordoned"),
        ("node uncordon ps-0 --yes".into(), "ps-0 uncordoned"),
        ("job pause ctr --yes".into(), "job ctr paused"),
        ("job resume ctr --yes".into(), "job ctr resumed"),
        (format!("checkpoint create ctr --to file://{saved}"), "of job ctr started"),
        (format!("checkpoint schedule ctr --to file://{saved} --every 1h --yes"), "schedule"),
        ("job delete ctr --yes".into(), "job ctr deleted"),
        (format!("checkpoint restore file://{saved} ctr --yes"), "job ctr restored"),
    ] {
        secured.psctl(Some(&alice), &line).unwrap();
        let events = secured.psctl(Some(&alice), "events").unwrap();
        let matches = |event: &&Value| event["text"].as_str().unwrap().contains(text);
        let event = events.as_array().unwrap().iter().find(matches);
        assert_eq!(event.expect(text)["caller"], "operator:alice", "{line}");
    }
    let log = fs::read_to_string(secured.cluster.coordinators[0].log()).unwrap();
    assert!(log.contains(r#"audit caller="operator:alice""#), "{log}");
}
