//! Reads through any member are linearizable despite leader crashes and partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use downpour_core::hash::mix64;
use downpour_proto::v1;
use proptest::prelude::*;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::checker::{Effect, Operation, linearizable};
use crate::support::{Client, Group, eventually, get_cluster};

const CLIENTS: u64 = 5;
const KEYS: [&str; 2] = ["left", "right"];
/// Timeout after which a client records the outcome of an operation as unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn operation(invoked: u64, answered: u64, effect: Effect) -> Operation {
    Operation { invoked, answered: Some(answered), effect }
}

#[test]
fn checker_accepts_a_linearizable_history() {
    use Effect::{NoSwap, Read, Swap, Write};
    let history = [
        operation(0, 10, Write(1)),
        operation(1, 2, Read(0)),
        operation(3, 4, Read(1)),
        operation(5, 6, Swap { expected: 1, new: 2 }),
        operation(7, 8, NoSwap { expected: 1, found: 2 }),
        Operation { invoked: 9, answered: None, effect: Write(3) },
        Operation { invoked: 9, answered: None, effect: Write(4) },
        operation(20, 21, Read(2)),
        operation(22, 23, Read(3)),
    ];
    assert!(linearizable(&history));
}

#[test]
fn checker_rejects_a_stale_read() {
    use Effect::{Read, Write};
    let history = [operation(0, 1, Write(1)), operation(2, 3, Write(2)), operation(4, 5, Read(1))];
    assert!(!linearizable(&history));
    let backwards = [
        Operation { invoked: 0, answered: None, effect: Write(1) },
        operation(1, 2, Read(1)),
        operation(3, 4, Read(0)),
    ];
    assert!(!linearizable(&backwards), "a read must not go back to an older value");
}

#[test]
fn checker_rejects_a_swap_won_by_two_clients() {
    let swap = |new| Effect::Swap { expected: 0, new };
    assert!(!linearizable(&[operation(0, 9, swap(1)), operation(0, 9, swap(2))]));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// The history of a real register is accepted however far its intervals are widened.
    #[test]
    fn checker_accepts_every_real_history(
        steps in prop::collection::vec((0u8..4, 0u64..30, 0u64..30), 1..60),
    ) {
        let mut value = 0;
        let history: Vec<_> = (1..).zip(steps).map(|(number, (kind, before, after)): (u64, _)| {
            let new = number;
            let effect = match kind {
                0 => Effect::Write(new),
                1 => Effect::Swap { expected: value, new },
                2 => Effect::NoSwap { expected: value + 1000, found: value },
                _ => Effect::Read(value),
            };
            if kind < 2 {
                value = new;
            }
            let at = 100 + 10 * number;
            operation(at - before, at + after, effect)
        }).collect();
        prop_assert!(linearizable(&history));
    }
}

/// A client that writes, swaps and reads properties through all members and records the responses.
struct Worker {
    number: u64,
    job: u64,
    clients: Vec<Client>,
    started: Instant,
    answers: Arc<AtomicU64>,
    history: BTreeMap<&'static str, Vec<Operation>>,
    seen: BTreeMap<&'static str, u64>,
}

impl Worker {
    async fn run(mut self, stop: CancellationToken) -> BTreeMap<&'static str, Vec<Operation>> {
        for turn in 1.. {
            if stop.is_cancelled() {
                break;
            }
            // Choose the key, operation and member pseudo-randomly, so that all combinations occur.
            let choice = mix64(turn * CLIENTS + self.number) as usize;
            let key = KEYS[choice % KEYS.len()];
            let client = self.clients[choice / 8 % self.clients.len()].clone();
            // The value is unique across clients.
            let new = turn * CLIENTS + self.number;
            let expected = self.seen.get(key).copied().unwrap_or(0);
            let invoked = self.now();
            let response = match choice / 64 % 3 {
                0 => self.read(client, key).await.map(Effect::Read).map_err(|_| None),
                1 => self
                    .property(client, key, new, None)
                    .await
                    .map_err(|_| Some(Effect::Write(new))),
                _ => {
                    let swapped = self.property(client, key, new, Some(expected)).await;
                    swapped.map_err(|_| Some(Effect::Swap { expected, new }))
                }
            };
            let (effect, answered) = match response {
                Ok(effect) => (effect, Some(self.now())),
                Err(Some(effect)) => (effect, None),
                Err(None) => continue,
            };
            if answered.is_some() {
                self.answers.fetch_add(1, Ordering::Relaxed);
                let value = match effect {
                    Effect::Read(value) | Effect::Write(value) => value,
                    Effect::Swap { new, .. } => new,
                    Effect::NoSwap { found, .. } => found,
                };
                self.seen.insert(key, value);
            }
            self.history.entry(key).or_default().push(Operation { invoked, answered, effect });
        }
        self.history
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    async fn read(&self, client: Client, key: &str) -> Result<u64, Status> {
        let reading = tokio::time::timeout(REQUEST_TIMEOUT, get_cluster(&client));
        let cluster = reading.await.map_err(|_| Status::deadline_exceeded("timed out"))??;
        let value = cluster.jobs[0].properties.get(key).map(String::as_str);
        Ok(value.unwrap_or("0").parse().unwrap())
    }

    async fn property(
        &self,
        mut client: Client,
        key: &str,
        new: u64,
        expected: Option<u64>,
    ) -> Result<Effect, Status> {
        let text = |value: u64| if value == 0 { String::new() } else { value.to_string() };
        let request = v1::SetPropertyRequest {
            job: self.job,
            key: key.into(),
            value: text(new),
            expected: expected.map(text),
        };
        let setting = tokio::time::timeout(REQUEST_TIMEOUT, client.set_property(request));
        let reply = setting.await.map_err(|_| Status::deadline_exceeded("timed out"))??;
        let reply = reply.into_inner();
        Ok(match expected {
            None => Effect::Write(new),
            Some(expected) if reply.changed => Effect::Swap { expected, new },
            Some(expected) => {
                let found = if reply.value.is_empty() { 0 } else { reply.value.parse().unwrap() };
                Effect::NoSwap { expected, found }
            }
        })
    }
}

/// Concurrent clients that operate on the properties of one job.
struct Load {
    answers: Arc<AtomicU64>,
    stop: CancellationToken,
    workers: Vec<JoinHandle<BTreeMap<&'static str, Vec<Operation>>>>,
}

impl Load {
    async fn start(group: &Group) -> Load {
        group.register("ps-0", "").await;
        let job = group.create_job("ctr", 1, 1).await.job;
        let answers = Arc::<AtomicU64>::default();
        let stop = CancellationToken::new();
        let started = Instant::now();
        let worker = |number| Worker {
            number,
            job,
            clients: group.ids().into_iter().map(|id| group.client(id)).collect(),
            started,
            answers: answers.clone(),
            history: BTreeMap::new(),
            seen: BTreeMap::new(),
        };
        let workers =
            (0..CLIENTS).map(|number| tokio::spawn(worker(number).run(stop.clone()))).collect();
        Load { answers, stop, workers }
    }

    /// Waits until `more` additional operations have completed.
    async fn answered(&self, more: u64) {
        let goal = self.answers.load(Ordering::Relaxed) + more;
        eventually("operations complete", || async {
            let answers = self.answers.load(Ordering::Relaxed);
            if answers >= goal { Ok(()) } else { Err((answers, goal)) }
        })
        .await;
    }

    /// Stops the clients and checks that their histories are linearizable.
    async fn check(self) {
        self.stop.cancel();
        let mut histories: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
        for worker in self.workers {
            for (key, history) in worker.await.unwrap() {
                histories.entry(key).or_default().extend(history);
            }
        }
        for (key, history) in histories {
            let unknown = history.iter().filter(|one| one.answered.is_none()).count();
            eprintln!("{key}: {} operations, {unknown} of unknown outcome", history.len());
            assert!(linearizable(&history), "{key}: {history:?}");
            assert!(
                !linearizable(&with_stale_read(&history)),
                "the checker should find a planted stale read"
            );
        }
    }
}

/// Returns `history` with a final read of a value that had already been overwritten.
fn with_stale_read(history: &[Operation]) -> Vec<Operation> {
    let reads = history.iter().filter_map(|one| match one.effect {
        Effect::Read(value) if value != 0 => Some((one.invoked, one.answered?, value)),
        _ => None,
    });
    let reads: Vec<_> = reads.collect();
    let &(last, _, current) = reads.iter().max().expect("the history has a read");
    let stale = reads.iter().find(|(_, answered, value)| *answered < last && *value != current);
    let stale = stale.expect("the register changed between reads").2;
    let end = history.iter().filter_map(|one| one.answered).max().unwrap();
    let mut planted = history.to_vec();
    planted.push(operation(end + 1, end + 2, Effect::Read(stale)));
    planted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_are_linearizable_under_crashes_and_partitions() {
    const PROGRESS: u64 = 40;
    let mut group = Group::start(3).await;
    let load = Load::start(&group).await;
    load.answered(PROGRESS).await;
    for round in 0..6 {
        let leader = group.leader().await;
        let others: Vec<u64> = group.ids().into_iter().filter(|&id| id != leader).collect();
        match round % 3 {
            0 => {
                group.stop(leader).await.unwrap();
                load.answered(PROGRESS).await;
                group.restart(leader).await;
            }
            1 => {
                group.isolate(leader, true);
                group.leader_among(&others).await;
                load.answered(PROGRESS).await;
                group.isolate(leader, false);
            }
            _ => {
                group.set_link(leader, others[0], false);
                load.answered(PROGRESS).await;
                group.set_link(leader, others[0], true);
            }
        }
        load.answered(PROGRESS).await;
    }
    load.check().await;
    for id in group.ids() {
        group.stop(id).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_old_leader_serves_no_reads_or_heartbeats() {
    let group = Group::start(3).await;
    let server = group.register("ps-0", "").await;
    let old = group.leader().await;
    let others: Vec<u64> = group.ids().into_iter().filter(|&id| id != old).collect();
    let heartbeat = v1::HeartbeatRequest { server: Some(server), ..Default::default() };
    group.client(old).heartbeat(heartbeat.clone()).await.unwrap();
    // A leader may serve heartbeats before it has determined the index it must reach to serve
    // watches.
    let watch = || async { group.client(old).watch(v1::WatchRequest::default()).await.map(drop) };
    eventually("the leader serves watches", watch).await;
    group.isolate(old, true);
    let new = group.leader_among(&others).await;
    let spec = v1::JobSpec { name: "new".into(), shards: 1, replicas: 1, min_in_sync: 1, seed: 1 };
    group.client(new).create_job(v1::CreateJobRequest { spec: Some(spec) }).await.unwrap();

    // The old leader must not respond, even if it still considers itself the leader: its state
    // lacks the new job.
    get_cluster(&group.client(old)).await.unwrap_err();
    group.client(old).heartbeat(heartbeat).await.unwrap_err();
    // It still serves watches from its local state.
    watch().await.unwrap();

    group.isolate(old, false);
    let reply = eventually("the old leader follows or leads again", || async {
        match get_cluster(&group.client(old)).await {
            Ok(cluster) => Ok(Some(cluster)),
            Err(status) if status.metadata().contains_key("downpour-leader") => Ok(None),
            Err(status) => Err(status),
        }
    });
    assert!(reply.await.is_none_or(|cluster| cluster.jobs.len() == 1));
}
