//! Tests of the detector, mostly on a model of one worker whose requests stall after a packet loss.

use downpour_core::id::{Incarnation, NodeId};

use super::*;

const CHECK_S: f64 = 2.0;
const CHECKS_PER_MINUTE: u32 = 30;
const COMPUTE_S: f64 = 0.02;
const ROUND_TRIP_S: f64 = 0.001;
/// TCP's retransmission timeout.
const STALL_S: f64 = 0.2;
const PINGS_PER_CHECK: usize = 20;

fn server(index: usize) -> ServerRef {
    ServerRef { node: NodeId(index as u32), incarnation: Incarnation(1) }
}

/// Returns the streams from each of `primaries` to each other one of `count` servers.
fn mesh(primaries: &[usize], count: usize) -> Vec<(usize, usize)> {
    let pairs = primaries.iter().flat_map(|&primary| (0..count).map(move |to| (primary, to)));
    pairs.filter(|(primary, backup)| primary != backup).collect()
}

struct Model {
    /// The share of the packets that each server's link loses.
    loss: Vec<f64>,
    primaries: Vec<usize>,
    streams: Vec<(usize, usize)>,
    marked: BTreeSet<ServerRef>,
    detector: Detector,
    random: u64,
}

impl Model {
    fn new(loss: &[f64], primaries: &[usize], streams: &[(usize, usize)]) -> Self {
        Model {
            loss: loss.to_vec(),
            primaries: primaries.to_vec(),
            streams: streams.to_vec(),
            marked: BTreeSet::new(),
            detector: Detector::default(),
            random: 1,
        }
    }

    /// Every server is a primary, and a backup of all others.
    fn even(loss: &[f64]) -> Self {
        let all = Vec::from_iter(0..loss.len());
        Model::new(loss, &all, &mesh(&all, loss.len()))
    }

    /// Returns the duration of a request. Losing it or its response stalls it.
    fn round_trip_s(&mut self, loss: f64) -> f64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let draw = (self.random >> 11) as f64 / (1u64 << 53) as f64;
        if draw < 2.0 * loss { ROUND_TRIP_S + STALL_S } else { ROUND_TRIP_S }
    }

    /// Trains for the time between two checks.
    fn readings(&mut self) -> Readings {
        let count = self.loss.len();
        let primaries = self.primaries.clone();
        let streams = self.streams.clone();
        let mut pulls_s = vec![0.0; count];
        let mut pushes_s = vec![0.0; count];
        let mut streams_s = vec![0.0; streams.len()];
        let mut elapsed_s = 0.0;
        let mut steps = 0.0;
        while elapsed_s < CHECK_S {
            let mut slowest_pull_s: f64 = 0.0;
            let mut slowest_push_s: f64 = 0.0;
            for &primary in &primaries {
                let pull_s = self.round_trip_s(self.loss[primary]);
                let mut backups_s: f64 = 0.0;
                for (index, &(from, backup)) in streams.iter().enumerate() {
                    if from == primary {
                        let stream_s = self.round_trip_s(self.loss[primary] + self.loss[backup]);
                        streams_s[index] += stream_s;
                        backups_s = backups_s.max(stream_s);
                    }
                }
                let push_s = self.round_trip_s(self.loss[primary]) + backups_s;
                pulls_s[primary] += pull_s;
                pushes_s[primary] += push_s;
                slowest_pull_s = slowest_pull_s.max(pull_s);
                slowest_push_s = slowest_push_s.max(push_s);
            }
            elapsed_s += slowest_pull_s + COMPUTE_S + slowest_push_s;
            steps += 1.0;
        }
        let wait = |waited_s: f64| Wait { waiting: waited_s / elapsed_s, bytes_per_s: steps };
        let mut readings = Readings::default();
        for &primary in &primaries {
            readings.pulls.push((server(primary), wait(pulls_s[primary])));
            readings.pushes.push((server(primary), wait(pushes_s[primary])));
        }
        for (&(primary, backup), &waited_s) in streams.iter().zip(&streams_s) {
            readings.streams.insert((server(primary), server(backup)), wait(waited_s));
        }
        for index in 0..count {
            let is_marked = self.marked.contains(&server(index));
            let loss = self.loss[index];
            readings.servers.insert(server(index), is_marked);
            if is_marked && (0..PINGS_PER_CHECK).all(|_| self.round_trip_s(loss) < STALL_S) {
                readings.responsive.insert(server(index));
            }
        }
        readings
    }

    /// Returns the first verdict within some minutes, and commits it.
    fn verdict(&mut self, minutes: u32) -> Option<Verdict> {
        let verdict = (0..minutes * CHECKS_PER_MINUTE).find_map(|_| {
            let readings = self.readings();
            self.detector.check(&readings)
        })?;
        match verdict {
            Verdict::Slow(slow) => self.marked.insert(slow),
            Verdict::Recovered(recovered) => self.marked.remove(&recovered),
        };
        Some(verdict)
    }
}

/// Returns the readings of servers that have no replication streams, given each one's pulls.
fn with_pulls(pulls: &[(f64, f64)]) -> Readings {
    let mut readings = Readings::default();
    for (index, &(waiting, bytes_per_s)) in pulls.iter().enumerate() {
        readings.servers.insert(server(index), false);
        readings.pulls.push((server(index), Wait { waiting, bytes_per_s }));
    }
    readings
}

/// Returns the slow ones of `count` servers, given the waiting and the bytes of each stream.
fn slow_by_streams(
    count: usize,
    streams: &[(usize, usize)],
    measure: impl Fn(usize, usize) -> (f64, f64),
) -> Vec<u32> {
    let mut readings = Readings::default();
    readings.servers.extend((0..count).map(|index| (server(index), false)));
    for &(primary, backup) in streams {
        let (waiting, bytes_per_s) = measure(primary, backup);
        readings.streams.insert((server(primary), server(backup)), Wait { waiting, bytes_per_s });
    }
    readings.slow_servers().iter().map(|slow| slow.node.0).collect()
}

#[test]
fn server_is_slow_only_beside_idle_peers_with_its_load() {
    let found = |first: (f64, f64), peer: (f64, f64), peers: usize| {
        let readings = with_pulls(&[vec![first], vec![peer; peers]].concat());
        let mut detector = Detector::default();
        (1..100).find(|_| detector.check(&readings) == Some(Verdict::Slow(server(0))))
    };
    assert_eq!(found((3.0, 1.0), (0.2, 1.0), 3), Some(SLOW_CHECKS));
    assert_eq!(found((7.0, 1.05), (0.8, 1.0), 3), None, "all links are full");
    assert_eq!(found((3.0, 4.0), (0.05, 1.0), 3), None, "it has a hot shard");
    assert_eq!(found((0.4, 0.1), (0.4, 1.0), 3), None, "it has few shards on a long link");
    assert_eq!(found((0.1, 1.0), (0.01, 1.0), 3), None, "it holds nobody back");
    assert_eq!(found((3.0, 0.0), (0.2, 1.0), 3), None, "it does not respond");
    assert_eq!(found((3.0, 1.0), (0.2, 1.0), 1), None, "it has only one peer");
}

#[test]
fn lossy_server_is_marked_within_two_minutes() {
    for count in [3, 4, 12] {
        let mut loss = vec![0.0; count];
        loss[2] = 0.05;
        assert_eq!(Model::even(&loss).verdict(2), Some(Verdict::Slow(server(2))), "of {count}");
    }
    let mut without_backups = Model::new(&[0.0, 0.0, 0.05, 0.0], &[0, 1, 2, 3], &[]);
    assert_eq!(without_backups.verdict(2), Some(Verdict::Slow(server(2))));
}

#[test]
fn lossy_server_with_only_backups_is_marked() {
    let loss = [0.0, 0.0, 0.0, 0.05];
    let backs_all = mesh(&[0, 1, 2], 4);
    let backs_one = [mesh(&[0, 1, 2], 3), vec![(0, 3)]].concat();
    for streams in [backs_all, backs_one] {
        let mut model = Model::new(&loss, &[0, 1, 2], &streams);
        assert_eq!(model.verdict(2), Some(Verdict::Slow(server(3))), "{streams:?}");
        assert_eq!(model.verdict(10), None, "its primaries are not blamed");
    }
}

#[test]
fn even_loss_on_all_links_marks_no_server() {
    for count in [3, 4, 8] {
        assert_eq!(Model::even(&vec![0.01; count]).verdict(60), None, "of {count}");
    }
}

#[test]
fn partners_of_a_slow_server_are_not_blamed() {
    let first_is_slow =
        |primary: usize, backup: usize| (if primary.min(backup) == 0 { 0.5 } else { 0.01 }, 1.0);
    let ring = Vec::from_iter((0..8).map(|primary| (primary, (primary + 1) % 8)));
    assert_eq!(slow_by_streams(8, &ring, first_is_slow), [0]);
    assert_eq!(slow_by_streams(4, &mesh(&[0, 1, 2, 3], 4), first_is_slow), [0]);
    let own_backups = [(0, 1), (0, 2), (3, 4), (3, 5), (6, 7), (6, 8)];
    assert!(slow_by_streams(9, &own_backups, first_is_slow).iter().all(|&slow| slow == 0));
    let pairs = [(0, 1), (2, 3), (4, 5)];
    assert!(slow_by_streams(6, &pairs, first_is_slow).is_empty(), "either end may be slow");
}

#[test]
fn snapshots_and_full_links_are_not_slowness() {
    let streams = mesh(&[0, 1, 2], 4);
    let learner = |bytes_per_s: f64| {
        slow_by_streams(4, &streams, |_, backup| match backup {
            3 => (0.5, bytes_per_s),
            _ => (0.01, 1.0),
        })
    };
    assert_eq!(learner(1.0), [3]);
    assert!(learner(20.0).is_empty(), "it receives snapshots");
    let busiest = |primary: usize, backup: usize| match primary.min(backup) {
        0 => (1.0, 1.05),
        _ => (0.15, 1.0),
    };
    for count in [4, 20] {
        let streams = mesh(&Vec::from_iter(0..count), count);
        assert!(slow_by_streams(count, &streams, busiest).is_empty(), "all links are full");
    }
}

#[test]
fn pushes_blame_a_primary_only_beyond_its_backups() {
    let mut readings = with_pulls(&[(0.05, 1.0); 4]);
    readings.pushes = with_pulls(&[(0.9, 1.0), (0.1, 1.0), (0.1, 1.0), (0.1, 1.0)]).pulls;
    assert_eq!(readings.slow_servers(), BTreeSet::from([server(0)]));
    readings.streams.insert((server(0), server(1)), Wait { waiting: 0.8, bytes_per_s: 1.0 });
    assert_eq!(readings.slow_servers(), BTreeSet::new());
}

#[test]
fn mark_ends_only_after_the_loss_does() {
    let mut model = Model::even(&[0.0, 0.0, 0.0, 0.05]);
    assert_eq!(model.verdict(2), Some(Verdict::Slow(server(3))));
    model.primaries = vec![0, 1, 2];
    model.streams = mesh(&[0, 1, 2], 3);
    assert_eq!(model.verdict(30), None, "only its pings show the loss");
    model.loss[3] = 0.0;
    assert_eq!(model.verdict(1), Some(Verdict::Recovered(server(3))));
}

#[test]
fn server_that_is_slow_only_under_load_is_rarely_tried() {
    let loaded = with_pulls(&[(3.0, 1.0), (0.2, 1.0), (0.2, 1.0)]);
    let mut marked = loaded.clone();
    marked.servers.insert(server(0), true);
    marked.responsive.insert(server(0));
    let mut relieved = marked.clone();
    relieved.pulls.remove(0);
    let mut detector = Detector::default();
    let mut checks_until = |readings: &Readings, verdict: Verdict| {
        (1..2000).find(|_| detector.check(readings) == Some(verdict))
    };
    for minutes in [1, 4, 16, 64, 64] {
        assert_eq!(checks_until(&loaded, Verdict::Slow(server(0))), Some(SLOW_CHECKS));
        assert_eq!(checks_until(&marked, Verdict::Recovered(server(0))), None, "it keeps shards");
        let checks = checks_until(&relieved, Verdict::Recovered(server(0)));
        assert_eq!(checks, Some(minutes * CHECKS_PER_MINUTE));
    }
}
