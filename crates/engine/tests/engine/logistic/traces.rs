//! Checks the traces that a worker and a real cluster send to an OTLP receiver.
//!
//! Each test runs its scenario in a child process, whose `OTEL_*` variables the cluster inherits.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::HeaderMap;
use downpour_client::Coordinators;
use downpour_engine::batch::TableGradient;
use downpour_engine::options::{JobOptions, TrainOptions};
use downpour_engine::{
    CancellationToken, Cluster, Features, Job, OnNonFinite, Paths, Table, TableHandle, Transport,
};
use downpour_local::{LocalCluster, Options};
use downpour_proto::v1;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1 as otlp;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::transport::server::{Server, TcpIncoming};

use crate::support::{unshuffled, with_shards};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const CHILD: &str = "DOWNPOUR_TEST_SCENARIO";
const DEADLINE: Duration = Duration::from_secs(60);

/// A received span, with the attributes of its resource added to its own.
#[derive(Debug)]
struct Span(otlp::Span);

impl Span {
    fn get(&self, key: &str) -> Option<&Value> {
        let KeyValue { value, .. } =
            self.0.attributes.iter().find(|attribute| attribute.key == key)?;
        value.as_ref()?.value.as_ref()
    }

    fn text(&self, key: &str) -> &str {
        let Some(Value::StringValue(text)) = self.get(key) else { panic!("{key} in {self:?}") };
        text
    }

    fn int(&self, key: &str) -> i64 {
        let Some(Value::IntValue(number)) = self.get(key) else { panic!("{key} in {self:?}") };
        *number
    }

    fn instance(&self) -> &str {
        self.text("service.instance.id")
    }

    fn failed(&self) -> bool {
        self.0
            .status
            .as_ref()
            .is_some_and(|status| status.code() == otlp::status::StatusCode::Error)
    }
}

/// The spans of one trace, by their path from the root, such as `step > pull`.
#[derive(Debug)]
struct Trace(BTreeMap<String, Vec<Span>>);

impl Trace {
    /// Panics unless the spans form one tree.
    fn new(spans: Vec<Span>) -> Self {
        let path = |span: &Span| {
            let mut path = span.0.name.clone();
            let mut parent = &span.0.parent_span_id;
            while !parent.is_empty() {
                let found = spans.iter().find(|other| other.0.span_id == *parent);
                let Some(Span(found)) = found else { panic!("{path} has no parent") };
                (path, parent) = (format!("{} > {path}", found.name), &found.parent_span_id);
            }
            path
        };
        let paths: Vec<String> = spans.iter().map(path).collect();
        assert_eq!(paths.iter().filter(|path| !path.contains('>')).count(), 1, "{paths:?}");
        assert!(paths.len() > 1, "{paths:?} is alone in its trace");
        let mut by_path = BTreeMap::<_, Vec<_>>::new();
        paths
            .into_iter()
            .zip(spans)
            .for_each(|(path, span)| by_path.entry(path).or_default().push(span));
        Self(by_path)
    }

    fn root(&self) -> &Span {
        &self.0.values().next().unwrap()[0]
    }

    fn all(&self, path: &str) -> &[Span] {
        self.0.get(path).unwrap_or_else(|| panic!("{path} is not in {:#?}", self.0.keys()))
    }

    fn one(&self, path: &str) -> &Span {
        let [span] = self.all(path) else { panic!("there are several of {path}") };
        span
    }
}

#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Vec<Span>>>);

impl Receiver {
    fn receive(&self, headers: &HeaderMap, request: ExportTraceServiceRequest) {
        assert_eq!(headers["x-token"], "secret");
        for batch in request.resource_spans {
            let resource = batch.resource.unwrap().attributes;
            for mut span in batch.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                span.attributes.extend(resource.clone());
                self.0.lock().push(Span(span));
            }
        }
    }
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> tonic::Result<tonic::Response<ExportTraceServiceResponse>> {
        let (metadata, _, request) = request.into_parts();
        self.receive(&metadata.into_headers(), request);
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Runs `scenario` in a child process and returns its traces. In the child, returns `None`.
fn collect(
    protocol: &str,
    variables: &[(&str, &str)],
    scenario: fn(&mut LocalCluster, &Cluster) -> Result,
) -> Result<Option<Vec<Trace>>> {
    if std::env::var_os(CHILD).is_some() {
        let options = Options { coordinators: 1, servers: 3, ..Options::default() };
        let mut processes = crate::support::start_cluster_with(options)?;
        let addresses = processes.coordinator_addresses();
        scenario(&mut processes, &Cluster::connect(&addresses, CancellationToken::new())?)?;
        assert!(processes.stop(DEADLINE).is_empty());
        return Ok(None);
    }
    let runtime = tokio::runtime::Runtime::new()?;
    let receiver = Receiver::default();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let shared = receiver.clone();
    if protocol == "grpc" {
        let service = TraceServiceServer::new(shared);
        runtime.spawn(Server::builder().serve_with_incoming(service, TcpIncoming::from(listener)));
    } else {
        let export = move |headers: HeaderMap, body: Bytes| async move {
            shared.receive(&headers, ExportTraceServiceRequest::decode(body).unwrap());
        };
        let router = axum::Router::new().route("/v1/traces", axum::routing::post(export));
        runtime.spawn(axum::serve(listener, router).into_future());
    }
    let child = Command::new(std::env::current_exe()?)
        .args(["--exact", std::thread::current().name().unwrap(), "--nocapture"])
        .envs([(CHILD, "1"), ("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint)])
        .env("OTEL_EXPORTER_OTLP_HEADERS", "x-token=secret")
        .envs(variables.iter().copied())
        .output()?;
    assert!(child.status.success(), "{}", String::from_utf8_lossy(&child.stderr));
    let mut traces = BTreeMap::<_, Vec<_>>::new();
    for span in std::mem::take(&mut *receiver.0.lock()) {
        traces.entry(span.0.trace_id.clone()).or_default().push(span);
    }
    let traces: Vec<Trace> = traces.into_values().map(Trace::new).collect();
    // Stopping the cluster may cause failovers and repairs. Periodic calls must not appear.
    let roots = ["step", "checkpoint", "move", "failover", "repair"];
    for trace in &traces {
        assert!(roots.contains(&trace.root().0.name.as_str()), "{trace:?}");
        assert!(trace.0.keys().all(|path| !path.contains("Heartbeat")), "{trace:?}");
    }
    Ok(Some(traces))
}

/// Trains three pipelined steps of two rows each, and then two steps of a manual loop.
fn train(cluster: &Cluster, name: &str, transport: Transport) -> Result<(Job, TableHandle)> {
    let options = JobOptions { replicas: Some(2), ..with_shards(3) };
    let job = cluster.job(name).options(&options)?.transport(transport);
    let job = job.worker_name("trainer").open()?;
    let users = job.table("user", Table::dim(1))?;
    // Wait until every shard is served, so that no step is retried.
    job.pull(&[(&users, &Vec::from_iter(0..64))])?;
    let file = tempfile::NamedTempFile::with_suffix(".csv")?;
    std::fs::write(&file, "user,click\n1,0\n2,1\n3,0\n4,1\n5,0\n6,1\n")?;
    let data = Paths::new([file.path().display().to_string()]);
    let features = Features::new().one("user", &users).label("click");
    let gradient =
        |keys| vec![TableGradient { table: users.clone(), keys, gradient: vec![1.0; 2].into() }];
    let options = TrainOptions { pipeline_depth: Some(2), ..unshuffled(2) };
    let mut steps = job.train(data, features).options(&options)?.start()?;
    while let Some(mut step) = steps.next()? {
        let keys = step.rows.remove(0).keys;
        step.push(0.5, gradient(keys), Vec::new())?;
    }
    drop(steps);
    let mut manual = job.manual_loop(OnNonFinite::Stop)?;
    for _ in 0..2 {
        let keys = job.rows(&users, &[7, 8])?.0.keys;
        manual.pull(&[(&users, &keys)])?;
        manual.push(2, None, gradient(keys), Vec::new())?;
    }
    manual.pause()?;
    Ok((job, users))
}

#[test]
fn step_is_one_trace_from_worker_to_backup() -> Result {
    let variables = [
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test"),
    ];
    let traces = collect("grpc", &variables, |_, cluster| {
        train(cluster, "framed", Transport::Framed)?.0.finish()?;
        Ok(train(cluster, "grpc", Transport::Grpc)?.0.finish()?)
    });
    let Some(traces) = traces? else { return Ok(()) };
    let mut steps = BTreeSet::new();
    for trace in traces.iter().filter(|trace| trace.root().0.name == "step") {
        let root = trace.root();
        let job = trace.root().text("downpour.job");
        assert!(steps.insert((job, root.int("downpour.step"))));
        assert_eq!((root.text("service.name"), root.instance()), ("downpour-worker", "trainer"));
        assert!(trace.0.values().flatten().all(|span| !span.failed()), "{trace:?}");
        let phases = ["read", "pull", "compute", "push"].map(|name| {
            let spans = trace.all(&format!("step > {name}"));
            spans.iter().map(|span| span.0.start_time_unix_nano).min()
        });
        assert!(phases.is_sorted() && phases[0] == Some(root.0.start_time_unix_nano), "{trace:?}");
        assert_eq!(trace.one("step > push").0.kind(), otlp::span::SpanKind::Client);

        let pulls = trace.all("step > pull > downpour.v1.Shard/Pull");
        assert_eq!(pulls.iter().map(|pull| pull.int("downpour.rows")).sum::<i64>(), 2);
        let pushes = trace.all("step > push > downpour.v1.Shard/Push");
        let backups = trace.all("step > push > downpour.v1.Shard/Push > replicate");
        for span in pulls.iter().chain(pushes).chain(backups) {
            assert_eq!(span.0.kind(), otlp::span::SpanKind::Server);
            assert_eq!(
                (span.text("service.name"), span.text("downpour.job")),
                ("downpour-ps", job)
            );
            assert_eq!(span.text("deployment.environment.name"), "test");
            assert!(span.instance().starts_with("ps-") && span.int("downpour.bytes") > 0);
        }
        for push in pushes {
            let backup = backups.iter().find(|backup| backup.0.parent_span_id == push.0.span_id);
            assert_ne!(backup.expect("every push is replicated").instance(), push.instance());
        }
    }
    let expected = ["framed", "grpc"].into_iter().flat_map(|job| (0..5).map(move |at| (job, at)));
    assert_eq!(steps, expected.collect());
    Ok(())
}

/// Takes a checkpoint, moves the primary of shard 0, and then stops its new server.
fn operate(processes: &mut LocalCluster, cluster: &Cluster) -> Result {
    let (job, users) = train(cluster, "ctr", Transport::Framed)?;
    job.checkpointer()
        .save_to(&format!("file://{}", processes.subdir("checkpoints")?.display()))?;
    let coordinators = Coordinators::parse(&processes.coordinator_addresses())?;
    let moved = async {
        let view = coordinators.job("ctr").await?;
        let nodes = coordinators.cluster().await?.nodes;
        let route = &view.shards[0];
        let is_free =
            |node: &&v1::NodeView| route.in_sync.iter().all(|replica| replica.node.0 != node.node);
        let to = nodes.iter().find(is_free).unwrap();
        let moving = v1::ShardMove {
            from: route.primary.map(Into::into),
            to: Some(v1::ServerRef { node: to.node, incarnation: to.incarnation }),
        };
        let placement = v1::ShardPlacement {
            job: view.job.0,
            epoch: route.epoch.0,
            set_version: route.set_version,
            placing: Some(v1::shard_placement::Placing::Move(moving)),
            ..Default::default()
        };
        assert_eq!(coordinators.place_shards(vec![placement]).await?, [""]);
        while coordinators.job("ctr").await?.shards[0].moving.is_some() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Result::Ok(to.name.clone())
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let to = runtime.block_on(async { tokio::time::timeout(DEADLINE, moved).await })??;
    processes.servers.iter_mut().find(|server| server.name() == to).unwrap().stop(DEADLINE)?;
    job.pull(&[(&users, &Vec::from_iter(0..64))])?;
    Ok(job.finish()?)
}

#[test]
fn checkpoint_move_and_failover_are_always_traced() -> Result {
    let variables = [
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
        ("OTEL_TRACES_SAMPLER_ARG", "0"),
        ("OTEL_SERVICE_NAME", "ranking"),
    ];
    let Some(traces) = collect("http", &variables, operate)? else { return Ok(()) };
    let named = |name: &'static str| traces.iter().filter(move |trace| trace.root().0.name == name);
    assert_eq!(["step", "checkpoint", "move"].map(|name| named(name).count()), [0, 1, 1]);

    let checkpoint = named("checkpoint").next().unwrap();
    let root = checkpoint.root();
    assert_eq!((root.text("service.name"), root.instance()), ("ranking", "coordinator-1"));
    let saves = checkpoint.all("checkpoint > save shard");
    let shards = saves.iter().map(|save| save.int("downpour.shard"));
    assert_eq!(shards.collect::<BTreeSet<_>>(), [0, 1, 2].into());
    let bytes: i64 = saves.iter().map(|save| save.int("downpour.bytes")).sum();
    assert!(!root.failed() && root.int("downpour.bytes") == bytes);
    assert_eq!(checkpoint.one("checkpoint > write manifest").instance(), "coordinator-1");

    let moved = named("move").next().unwrap();
    let from = moved.root().text("downpour.from");
    let to = moved.root().text("downpour.to");
    assert!(!moved.root().failed());
    for (path, instance) in [
        ("send snapshot", from),
        ("send snapshot > downpour.v1.Replica/InstallSnapshot", to),
        ("add replica > downpour.v1.Coordinator/ChangeInSync", "coordinator-1"),
        ("promote", to),
        ("remove replica", to),
    ] {
        assert_eq!(moved.all(&format!("move > {path}"))[0].instance(), instance, "{path}");
    }
    let fenced = moved.all("move > promote > fence > downpour.v1.Replica/Fence");
    assert!(fenced.iter().any(|fence| fence.instance() == from));

    let failovers: Vec<_> =
        named("failover").filter(|trace| trace.root().text("downpour.from") == to).collect();
    let [failover] = failovers[..] else { panic!("{failovers:?}") };
    let promotions = failover.all("failover > promote");
    assert_eq!(promotions.len() as i64, failover.root().int("downpour.shard_count"));
    assert!(
        promotions.iter().all(|span| span.instance().starts_with("ps-") && span.instance() != to)
    );
    Ok(())
}
