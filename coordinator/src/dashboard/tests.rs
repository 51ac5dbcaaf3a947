//! Tests of the snapshot, the history and the pages, on made-up responses of the leader.

use downpour_proto::status::{Health, Shard};
use downpour_proto::v1;

use super::history::{CURVE_POINTS_MAX, Curve, SPAN_MS};
use super::html::Query;
use super::table::PAGE_ROWS;
use super::{Model, format, is_local, pages};

/// Returns a cluster with one job of two replicas per shard, and one worker at `step`.
fn cluster(servers: u32, shards: u32, step: u64) -> v1::GetClusterResponse {
    let server = |at: u32| v1::ServerRef { node: at % servers + 1, incarnation: 1 };
    let node = |at: u32| v1::NodeView {
        node: at + 1,
        name: format!("ps-{at}"),
        incarnation: 1,
        alive: true,
        ..Default::default()
    };
    let route = |shard| v1::ShardRoute {
        shard,
        epoch: 1,
        set_version: 1,
        primary: Some(server(shard)),
        in_sync: vec![server(shard), server(shard + 1)],
        ..Default::default()
    };
    let spec = v1::JobSpec { name: "ctr".into(), shards, replicas: 2, ..Default::default() };
    let progress =
        v1::WorkerProgress { clock: step, samples_per_s: 900.0, loss: 0.5, ..Default::default() };
    let job = v1::JobStatus {
        view: Some(v1::JobView {
            job: 1,
            spec: Some(spec),
            shards: (0..shards).map(route).collect(),
            ..Default::default()
        }),
        sessions: vec![v1::SessionView {
            kind: v1::SessionKind::Worker.into(),
            progress: Some(progress),
            ..Default::default()
        }],
        reports: vec![v1::ShardReport { clock: step, ..Default::default() }],
        ..Default::default()
    };
    let nodes = (0..servers).map(node).collect();
    v1::GetClusterResponse { nodes, jobs: vec![job], ..Default::default() }
}

fn view(cluster: &mut v1::GetClusterResponse) -> &mut v1::JobView {
    cluster.jobs[0].view.as_mut().unwrap()
}

fn validate(cluster: &mut v1::GetClusterResponse, metric: &str, step: u64, value: f64) {
    let score = serde_json::json!({"monitor": metric, "metric": metric, "clock": step, "epoch": 1, "value": value});
    let state = serde_json::json!({"last": score, "best": score}).to_string();
    let validation = Some(v1::Validation { state, ..Default::default() });
    cluster.jobs[0].task_queue = Some(v1::TaskQueueView { validation, ..Default::default() });
}

fn model(cluster: v1::GetClusterResponse) -> Model {
    let mut model = Model::default();
    model.record(0, Ok((cluster, Vec::new())));
    model
}

fn page(model: &Model, path: &str, query: &str) -> String {
    pages::render(model, path, &Query::parse(query), 60_000).unwrap().into()
}

#[test]
fn dead_servers_and_their_shards_are_reported() {
    let mut cluster = cluster(4, 4, 1);
    cluster.nodes[1].alive = false;
    let route = &mut view(&mut cluster).shards[2];
    let to = Some(v1::ServerRef { node: 1, incarnation: 1 });
    (route.moving, route.learner) = (Some(v1::ShardMove { from: route.primary, to }), to);
    let model = model(cluster);
    let states: Vec<_> = model.snapshot.as_ref().unwrap().shards().map(Shard::health).collect();
    assert_eq!(states, [Health::UnderReplicated, Health::Lost, Health::Moving, Health::Healthy]);
    let overview = page(&model, "", "");
    for text in ["Node ps-1 is dead.", "1 of 4 shards are lost.", ">unavailable<", ">copying<"] {
        assert!(overview.contains(text), "{text} in {overview}");
    }
}

#[test]
fn disks_are_shown_only_if_a_server_has_one() {
    let mut cluster = cluster(3, 4, 10);
    assert!(!page(&model(cluster.clone()), "servers", "").contains("Hit rate"));
    let v1::NodeView { node, incarnation, .. } = cluster.nodes[0];
    let disk = Some(v1::DiskLoad { hit_rate: Some(0.975), ..Default::default() });
    cluster.loads = vec![v1::NodeStatus {
        server: Some(v1::ServerRef { node, incarnation }),
        load: Some(v1::NodeLoad { disk, ..Default::default() }),
    }];
    let text = page(&model(cluster), "servers", "");
    assert!(text.contains("97.5%") && text.contains("is full or cannot be written"), "{text}");
}

#[test]
fn state_has_the_fields_of_psctl_but_no_properties() {
    let mut cluster = cluster(2, 2, 1);
    cluster.jobs[0].properties.insert("data".into(), "s3://private".into());
    let status = serde_json::to_value(downpour_proto::status::Cluster::new(&cluster)).unwrap();
    let state = serde_json::to_value(model(cluster)).unwrap();
    assert_eq!(state["nodes"], status["nodes"]);
    for (name, value) in status["jobs"][0].as_object().unwrap() {
        let expected = if name == "properties" { &serde_json::json!({}) } else { value };
        assert_eq!(state["jobs"][0].get(name), Some(expected), "{name}");
    }
}

#[test]
fn every_name_and_parameter_is_escaped() {
    const EVIL: &str = "'\"><evil>";
    let mut cluster = cluster(2, 2, 1);
    let node = &mut cluster.nodes[0];
    (node.name, node.zone, node.address) = (EVIL.into(), EVIL.into(), EVIL.into());
    cluster.members = vec![v1::MemberView { address: EVIL.into(), ..Default::default() }];
    view(&mut cluster).spec.as_mut().unwrap().name = EVIL.into();
    cluster.jobs[0].sessions[0].name = EVIL.into();
    let uri = EVIL.into();
    let checkpoint = EVIL.into();
    let error = EVIL.into();
    let failed = Some(v1::EndedCheckpoint { uri, checkpoint, error, ..Default::default() });
    cluster.jobs[0].checkpoints = Some(v1::JobCheckpoints { failed, ..Default::default() });
    validate(&mut cluster, EVIL, 1, 0.5);
    let kind = EVIL.into();
    let text = EVIL.into();
    let event = v1::ClusterEvent { at_ms: u64::MAX, kind, text, ..Default::default() };
    let mut model = Model { cluster: EVIL.into(), ..Model::default() };
    model.record(0, Ok((cluster, vec![event])));
    let all = ["name", "job", "server", "state", "filter", "sort", "page", "range", EVIL];
    let all = all.map(|key| format!("{key}={EVIL}")).join("&");
    for path in pages::PAGES.map(|(path, _)| path).into_iter().chain(["job"]) {
        for query in [&format!("name={EVIL}"), &all] {
            let page = page(&model, path, query);
            assert!(!page.contains("<evil") && !page.contains("'\""), "{page}");
            assert!(!page.contains("='/") && !page.contains("style="), "{page}");
        }
    }
}

#[test]
fn large_cluster_has_small_pages_that_reach_every_shard() {
    let model = model(cluster(200, 4096, 1));
    for (path, _) in pages::PAGES {
        assert!(page(&model, path, "").len() < 150_000, "{path}");
    }
    let rows = |query| page(&model, "shards", query).matches("<tr><td").count();
    assert_eq!([rows("page=0"), rows("page=99"), rows("server=ps-1")], [PAGE_ROWS, 96, 42]);
    let servers = page(&model, "servers", "filter=PS-1&sort=0&order=desc");
    assert!(servers.contains("111 rows, page 1 of 2"));
    assert!(servers.find(">ps-199<").unwrap() < servers.find(">ps-100<").unwrap());
}

#[test]
fn worker_without_progress_has_no_throughput() {
    let mut model = model(cluster(2, 2, 7));
    for (at_ms, step, state, rate) in
        [(9_000, 7, "training", 900.0), (11_000, 7, "idle", 0.0), (13_000, 8, "training", 900.0)]
    {
        model.record(at_ms, Ok((cluster(2, 2, step), Vec::new())));
        let job = &model.snapshot.as_ref().unwrap().jobs[0];
        assert_eq!((job.state, job.workers[0].state, job.samples_per_s), (state, state, rate));
    }
}

#[test]
fn curves_survive_a_restore_but_not_a_fresh_start() {
    let mut model = Model::default();
    let mut record = |id, restored: bool, step| {
        let mut cluster = cluster(2, 2, step);
        (view(&mut cluster).job, view(&mut cluster).restore) =
            (id, restored.then(Default::default));
        validate(&mut cluster, "auc", step, 0.75);
        model.record(0, Ok((cluster, Vec::new())));
        let history = &model.history.jobs["ctr"];
        assert!(history.validation.points.iter().all(|(_, value)| *value == 0.75));
        [&history.loss, &history.validation]
            .map(|series| series.points.iter().map(|at| at.0).sum::<u64>())
    };
    let sums = [(1, false, 10), (1, false, 10), (1, false, 30), (2, true, 20), (3, false, 100)];
    let sums = sums.map(|(id, restored, step)| record(id, restored, step));
    assert_eq!(sums, [10, 10, 40, 30, 100].map(|sum| [sum; 2]));
}

#[test]
fn history_is_bounded_and_curves_cover_the_whole_run() {
    let mut curve = Curve::default();
    (1..=5000).for_each(|step| curve.push(step, step as f64));
    assert!((CURVE_POINTS_MAX / 2..=CURVE_POINTS_MAX).contains(&curve.points.len()));
    assert_eq!((curve.points[0], curve.points.last().unwrap().0), ((16, 8.5), 5000));
    let mut model = Model::default();
    for minute in 0..200 {
        model.record(minute * SPAN_MS / 60, Ok((cluster(2, 2, minute), Vec::new())));
    }
    assert_eq!(model.history.shards.0.len(), 61);
    (0..9).for_each(|_| model.record(199 * SPAN_MS / 60, Err("no leader".into())));
    assert_eq!(model.history.shards.0.len(), 62, "a gap is one point");
}

#[test]
fn charts_accept_any_reported_number() {
    let values = [0.0, -1.0, 1e-300, 1e300, f64::MAX, f64::MIN, f64::INFINITY, f64::NAN];
    for pair in values.iter().flat_map(|first| values.map(|second| [*first, second])) {
        let mut model = Model::default();
        for (step, value) in [1, u64::MAX].into_iter().zip(pair) {
            let mut cluster = cluster(2, 2, step);
            let progress = cluster.jobs[0].sessions[0].progress.as_mut().unwrap();
            (progress.loss, progress.samples_per_s) = (value, value);
            validate(&mut cluster, "auc", step, value);
            model.record(step.min(2000), Ok((cluster, Vec::new())));
        }
        assert!(!page(&model, "job", "name=ctr").contains("Cannot draw"), "{pair:?}");
    }
}

#[test]
fn only_names_of_this_machine_are_local() {
    for host in ["localhost", "LocalHost:9", "127.0.0.1:7080", "127.1.2.3", "[::1]:80", "own:1"] {
        assert!(is_local(host, "own"), "{host}");
    }
    for host in ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "10.0.0.1"]
    {
        assert!(!is_local(host, "own"), "{host}");
    }
}

#[test]
fn parameters_survive_a_round_trip() {
    let url = Query::default().with("name", "a/b &=%+é").url("job");
    assert_eq!(Query::parse(url.strip_prefix("job?").unwrap()).get("name"), "a/b &=%+é");
    assert_eq!(Query::parse("filter=a+b%zz%é%").get("filter"), "a b%zz%é%");
}

#[test]
fn numbers_are_formatted_with_units() {
    assert_eq!([0.0, 999.0, 1e3, 1234567.0].map(format::count), ["0", "999", "1,000", "1,234,567"]);
    assert_eq!(
        [100.0, 999.9, 1.234e6, f64::NAN].map(format::quantity),
        ["100", "1k", "1.23M", "–"]
    );
    assert_eq!([2.5e-4, 0.0125, 30.0].map(format::latency), ["250 µs", "12.5 ms", "30 s"]);
    assert_eq!([0.25, -12.345678, 1e-9].map(format::score), ["0.25", "-12.346", "1.00e-9"]);
}
