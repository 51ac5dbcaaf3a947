//! Tests of servers that keep nearly all rows on a disk, which may be slow or damaged.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use downpour_core::hash::salt;
use downpour_core::model::tensor_bytes::floats;
use downpour_core::routing::shard_of;
use downpour_proto::v1;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::v1::push_part_response::Result as PushResult;
use downpour_ps::storage::disk::{Device, Disk, Geometry, MemoryDevice};
use tokio::time::{Instant, sleep};

use super::{SHARDS, create_job, metric};
use crate::support::{Script, Server, wait_for};

/// The number of keys on each shard.
const KEYS: usize = 600;
/// A segment has 12 rows of one float.
const GEOMETRY: Geometry = Geometry { segment_bytes: 256, block_bytes: 64 };
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct TestDevice {
    content: MemoryDevice,
    /// Makes all reads return wrong bytes.
    is_damaged: AtomicBool,
    /// Makes all reads wait.
    is_stalled: AtomicBool,
    /// Set once a read has waited.
    has_waited: AtomicBool,
}

impl Device for TestDevice {
    fn read(&self, reads: &mut [(u64, &mut [u8])]) -> Vec<io::Result<()>> {
        let start = std::time::Instant::now();
        while self.is_stalled.load(Ordering::SeqCst) && start.elapsed() < DEADLINE {
            self.has_waited.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        let results = self.content.read(reads);
        if self.is_damaged.load(Ordering::SeqCst) {
            reads.iter_mut().for_each(|(_, buffer)| buffer.fill(0x3f));
        }
        results
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.content.write(offset, bytes)
    }
}

/// A server that spills every row that it can.
struct DiskServer {
    server: Server,
    device: Arc<TestDevice>,
    disk: Arc<Disk>,
}

impl DiskServer {
    async fn start(script: &Script, name: &str) -> Self {
        let device = Arc::new(TestDevice::default());
        let disk = Disk::new(device.clone(), GEOMETRY, 1 << 20);
        let server = Server::start_on(script, name, Some(Arc::clone(&disk))).await;
        DiskServer { server, device, disk }
    }

    /// Waits until the server has written all rows but those that fill no segment.
    async fn spilled(&self) {
        let rows = u64::from(SHARDS) * (KEYS as u64 - 12);
        let is_spilled = || {
            let live_bytes = self.disk.limit() / 4 * 3 - self.disk.free_bytes();
            live_bytes >= 21 * rows && self.disk.unwritten_bytes() == 0
        };
        wait_for("spill of the rows", || is_spilled().then_some(())).await;
    }
}

fn keys_of(shard: u32) -> Vec<u64> {
    (1..).filter(|&key| shard_of(key, salt("counts"), SHARDS).0 == shard).take(KEYS).collect()
}

/// A session that follows the routes of the scripted coordinator.
struct Session<'a> {
    script: &'a Script,
    servers: Vec<&'a Server>,
    pushes: u64,
}

impl<'a> Session<'a> {
    fn new(script: &'a Script, servers: &[&'a Server]) -> Self {
        Session { script, servers: servers.to_vec(), pushes: 0 }
    }

    /// Returns a shard's primary, with its incarnation and the epoch.
    fn primary(&self, shard: u32) -> (&'a Server, u64, u64) {
        let route = self.script.now().jobs[0].shards[shard as usize].clone();
        let primary = route.primary.expect("a primary");
        let is_primary = |server: &&Server| {
            self.script.server(&server.name).is_some_and(|own| own.node == primary.node)
        };
        let server = self.servers.iter().copied().find(is_primary).expect("a known server");
        (server, primary.incarnation, route.epoch)
    }

    /// Adds each key to its row, and waits for the acknowledgments.
    async fn push(&mut self) {
        self.pushes += 1;
        let deadline = Instant::now() + DEADLINE;
        for shard in 0..SHARDS {
            while !self.try_push(shard).await {
                assert!(Instant::now() < deadline, "shard {shard} acknowledges nothing");
                sleep(Duration::from_millis(5)).await;
            }
        }
    }

    async fn try_push(&self, shard: u32) -> bool {
        let (server, incarnation, epoch) = self.primary(shard);
        let keys = keys_of(shard);
        let rows = v1::RowGradients {
            keys: keys.iter().flat_map(|key| key.to_le_bytes()).collect(),
            gradients: Bytes::from_iter(keys.iter().flat_map(|&key| (key as f32).to_le_bytes()))
                .into(),
        };
        let body = Some(v1::update::Body::Rows(rows));
        let updates = vec![v1::Update { variable: 1, body, ..Default::default() }];
        let part =
            v1::PushPart { shard, epoch, sequence: self.pushes, updates, ..Default::default() };
        let request = v1::PushRequest {
            request: 1,
            job: 1,
            session: 1,
            incarnation,
            parts: vec![part],
            ..Default::default()
        };
        let replies = server.client().push(tokio_stream::once(request)).await.expect("a stream");
        let reply = replies.into_inner().message().await.expect("no error").expect("a reply");
        matches!(reply.parts[0].result, Some(PushResult::Done(_)))
    }

    /// Returns the rows of `keys`, if the shard's primary serves them.
    async fn try_pull(&self, shard: u32, keys: &[u64]) -> Option<Vec<f32>> {
        let (server, incarnation, epoch) = self.primary(shard);
        let keys = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
        let rows = vec![v1::PullRows { variable: 1, keys, ..Default::default() }];
        let parts = vec![v1::PullPart { shard, epoch, rows, ..Default::default() }];
        let request = v1::PullRequest { job: 1, incarnation, parts, ..Default::default() };
        let reply = server.client().pull(request).await.expect("a reply").into_inner();
        match &reply.parts[0].result {
            Some(PullResult::Pulled(pulled)) => Some(floats(&pulled.rows[0]).collect()),
            _ => None,
        }
    }

    /// Checks that the first rows that each shard serves have every push exactly once.
    async fn check(&self) {
        let deadline = Instant::now() + DEADLINE;
        for shard in 0..SHARDS {
            let keys = keys_of(shard);
            let rows = loop {
                if let Some(rows) = self.try_pull(shard, &keys).await {
                    break rows;
                }
                assert!(Instant::now() < deadline, "shard {shard} serves nothing");
                sleep(Duration::from_millis(5)).await;
            };
            assert_eq!(rows, Vec::from_iter(keys.iter().map(|key| (key * self.pushes) as f32)));
        }
    }
}

fn in_sync_sets(script: &Script) -> Vec<Vec<v1::ServerRef>> {
    script.now().jobs[0].shards.iter().map(|route| route.in_sync.clone()).collect()
}

/// Makes `name` the only replica of all shards.
fn fail_over(script: &Script, name: &str) {
    let successor = script.server(name).expect("registered");
    script.reroute(|route| {
        route.epoch += 1;
        route.primary = Some(successor);
        route.in_sync = vec![successor];
    });
}

/// Makes `name` the learner of all shards, and waits until it is in sync.
async fn add_replica(script: &Script, name: &str) {
    let learner = script.server(name).expect("registered");
    script.reroute(|route| route.learner = Some(learner));
    let is_added = || in_sync_sets(script).iter().all(|set| set.contains(&learner)).then_some(());
    wait_for("addition of the learner", is_added).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_with_and_without_a_disk_have_the_same_rows() {
    let script = Script::start().await;
    let first = DiskServer::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    create_job(&script, &["ps-0", "ps-1"]);
    let mut session = Session::new(&script, &[&first.server, &second]);
    for _ in 0..3 {
        session.push().await;
        first.spilled().await;
    }
    session.check().await;
    assert!(first.disk.stats().misses >= 3 * KEYS as u64, "{:?}", first.disk.stats());
    fail_over(&script, "ps-1");
    session.check().await;
    first.server.kill().await;
    second.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_that_needs_no_disk_overtakes_one_that_waits() {
    let script = Script::start().await;
    let only = DiskServer::start(&script, "ps-0").await;
    create_job(&script, &["ps-0"]);
    let mut session = Session::new(&script, &[&only.server]);
    session.push().await;
    only.spilled().await;
    only.device.is_stalled.store(true, Ordering::SeqCst);
    let overtaking = async {
        wait_for("a read", || only.device.has_waited.load(Ordering::SeqCst).then_some(())).await;
        let unseen = (1 << 20..).find(|&key| shard_of(key, salt("counts"), SHARDS).0 == 0);
        assert_eq!(session.try_pull(0, &[unseen.expect("a key")]).await, Some(vec![0.0]));
        assert_eq!(only.disk.stats().reads, 0, "the first read is still waiting");
        only.device.is_stalled.store(false, Ordering::SeqCst);
    };
    tokio::join!(session.check(), overtaking);
    only.server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fetches_the_cold_rows_of_a_pull() {
    let script = Script::start().await;
    let first = DiskServer::start(&script, "ps-0").await;
    let second = DiskServer::start(&script, "ps-1").await;
    create_job(&script, &["ps-0", "ps-1"]);
    let mut session = Session::new(&script, &[&first.server, &second.server]);
    session.push().await;
    first.spilled().await;
    second.spilled().await;
    session.check().await;
    wait_for("reads on the backup", || (second.disk.stats().reads > 0).then_some(())).await;
    first.server.kill().await;
    second.server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_larger_than_the_caches_moves() {
    let script = Script::start().await;
    let first = DiskServer::start(&script, "ps-0").await;
    let second = DiskServer::start(&script, "ps-1").await;
    create_job(&script, &["ps-0"]);
    let mut session = Session::new(&script, &[&first.server, &second.server]);
    session.push().await;
    first.spilled().await;
    add_replica(&script, "ps-1").await;
    let stats = first.disk.stats();
    assert!(stats.reads > 0 && stats.blocking_reads == 0, "{stats:?}");
    session.push().await;
    second.spilled().await;
    fail_over(&script, "ps-1");
    session.check().await;
    first.server.kill().await;
    second.server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_replica_leaves_the_in_sync_set_and_is_rebuilt() {
    for (damaged, is_found_by_pull) in [(0, true), (0, false), (1, false)] {
        let script = Script::start().await;
        let servers =
            [DiskServer::start(&script, "ps-0").await, DiskServer::start(&script, "ps-1").await];
        create_job(&script, &["ps-0", "ps-1"]);
        let mut session = Session::new(&script, &[&servers[0].server, &servers[1].server]);
        session.push().await;
        let bad = &servers[damaged];
        let incarnation = script.server(&bad.server.name);
        bad.spilled().await;
        bad.device.is_damaged.store(true, Ordering::SeqCst);
        if !is_found_by_pull {
            session.push().await;
        }
        session.check().await;
        let healthy = script.server(&servers[1 - damaged].server.name).expect("registered");
        assert_eq!(in_sync_sets(&script), [[healthy], [healthy]]);
        assert_eq!(metric(&bad.server, "downpour_ps_damaged_replicas_total"), u64::from(SHARDS));

        bad.device.is_damaged.store(false, Ordering::SeqCst);
        add_replica(&script, &bad.server.name).await;
        session.push().await;
        fail_over(&script, &bad.server.name);
        session.check().await;
        assert_eq!(script.server(&bad.server.name), incarnation);
        for one in servers {
            one.server.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_costs_a_server_no_other_replica() {
    for names in [&["ps-0"][..], &["ps-1", "ps-0"]] {
        let script = Script::start().await;
        let bad = DiskServer::start(&script, "ps-0").await;
        let other = DiskServer::start(&script, "ps-1").await;
        create_job(&script, names);
        let me = script.server("ps-0").expect("registered");
        let mut session = Session::new(&script, &[&bad.server, &other.server]);
        session.push().await;
        bad.spilled().await;
        // A backup finds the damage with the next push, which only shard 0 gets.
        bad.device.is_damaged.store(true, Ordering::SeqCst);
        session.pushes += 1;
        session.try_push(0).await;
        let has_left = || (!in_sync_sets(&script)[0].contains(&me)).then_some(());
        wait_for("the removal of the replica", has_left).await;
        bad.device.is_damaged.store(false, Ordering::SeqCst);

        assert_eq!(in_sync_sets(&script)[0].len(), names.len() - 1);
        assert_eq!(in_sync_sets(&script)[1].len(), names.len());
        let keys = keys_of(1);
        let expected = Vec::from_iter(keys.iter().map(|&key| key as f32));
        assert_eq!(session.try_pull(1, &keys).await, Some(expected));
        assert_eq!(script.server("ps-0"), Some(me));
        assert_eq!(metric(&bad.server, "downpour_ps_damaged_replicas_total"), 1);
        bad.server.kill().await;
        other.server.kill().await;
    }
}
