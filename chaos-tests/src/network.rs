//! Network conditions shared by all [proxies](crate::proxy) of a cluster: partitions, delay and
//! loss.
//!
//! Blocked bytes wait, as they do in TCP until they are retransmitted. A connection therefore
//! survives a short partition, and the data sent meanwhile arrives late. A proxy identifies the
//! connecting process by looking up the socket's inode among the open files of this process's
//! children.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use downpour_core::hash::mix64;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// A blocked direction of traffic. `None` matches every process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// Name of the sending process.
    pub from: Option<String>,
    /// Name of the receiving process.
    pub to: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct Conditions {
    partitions: BTreeSet<Partition>,
    delay: Duration,
    /// Segment loss rate, in parts per thousand.
    lost_permille: u64,
    /// Number of times each process's connections have been reset.
    resets: BTreeMap<String, u64>,
}

impl Conditions {
    fn allows(&self, from: &str, to: &str) -> bool {
        let is = |end: &Option<String>, name: &str| end.as_ref().is_none_or(|end| end == name);
        !self.partitions.iter().any(|partition| is(&partition.from, from) && is(&partition.to, to))
    }
}

/// A network that can be partitioned and slowed down. Clones share the same state.
#[derive(Clone)]
pub struct Network {
    handle: NetworkHandle,
    runtime: Arc<Runtime>,
}

/// The handle through which proxies query the network conditions.
#[derive(Clone, Default)]
pub(crate) struct NetworkHandle {
    conditions: Arc<watch::Sender<Conditions>>,
    /// Number of segments sent while loss was enabled.
    segments: Arc<AtomicU64>,
}

impl NetworkHandle {
    pub(crate) fn delay(&self) -> Duration {
        self.conditions.borrow().delay
    }

    /// Decides whether the next segment is lost and must be retransmitted.
    pub(crate) fn drops_segment(&self) -> bool {
        let permille = self.conditions.borrow().lost_permille;
        let segment = |segments: &AtomicU64| segments.fetch_add(1, Ordering::Relaxed);
        permille > 0 && mix64(segment(&self.segments)) % 1000 < permille
    }

    /// Waits until the connections of either process in `ends` are reset.
    pub(crate) async fn wait_for_reset(&self, ends: [&str; 2]) {
        let mut conditions = self.conditions.subscribe();
        let count = |conditions: &Conditions| ends.map(|end| conditions.resets.get(end).copied());
        let before = count(&conditions.borrow_and_update());
        // This cannot fail, because `self` owns the sender.
        _ = conditions.wait_for(|conditions| count(conditions) != before).await;
    }

    /// Waits until traffic from `from` to `to` is allowed.
    pub(crate) async fn wait_until_allowed(&self, from: &str, to: &str) {
        let mut conditions = self.conditions.subscribe();
        // This cannot fail, because `self` owns the sender.
        _ = conditions.wait_for(|conditions| conditions.allows(from, to)).await;
    }
}

impl Network {
    /// Creates a network without partitions, delay or loss.
    ///
    /// # Errors
    /// Fails if the runtime cannot be started.
    pub fn new() -> Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        // The blocking threads look up connecting processes. Limit them so that they do not starve
        // the cluster of CPU.
        let runtime = runtime.worker_threads(1).max_blocking_threads(2).enable_all();
        let runtime = runtime.build().context("start a runtime")?;
        Ok(Self { handle: NetworkHandle::default(), runtime: Arc::new(runtime) })
    }

    pub(crate) fn runtime(&self) -> Arc<Runtime> {
        self.runtime.clone()
    }

    pub(crate) fn handle(&self) -> NetworkHandle {
        self.handle.clone()
    }

    /// Blocks traffic in the given direction.
    pub fn partition(&self, partition: Partition) {
        self.handle
            .conditions
            .send_modify(|conditions| _ = conditions.partitions.insert(partition));
    }

    /// Removes a partition. Blocked data is delivered first.
    pub fn heal(&self, partition: &Partition) {
        self.handle
            .conditions
            .send_modify(|conditions| _ = conditions.partitions.remove(partition));
    }

    /// Sets the delay added to all traffic.
    pub fn set_delay(&self, delay: Duration) {
        self.handle.conditions.send_modify(|conditions| conditions.delay = delay);
    }

    /// Sets the segment loss rate, in parts per thousand. A stream proxy cannot drop bytes, so a
    /// lost segment and the data behind it are delayed by the retransmission time.
    pub fn set_loss(&self, permille: u64) {
        self.handle.conditions.send_modify(|conditions| conditions.lost_permille = permille);
    }

    /// Resets every connection to and from a process. New connections are still accepted.
    pub fn break_connections(&self, name: &str) {
        let broken =
            |conditions: &mut Conditions| *conditions.resets.entry(name.into()).or_default() += 1;
        self.handle.conditions.send_modify(broken);
    }
}

/// Returns the name of the child process that owns the loopback connection from port `from` to port
/// `to`. The name is its `--name`, or `coordinator-` plus the last component of its `--data-dir`.
/// Returns `""` for this process itself and for processes that have exited.
pub(crate) fn process_at(from: u16, to: u16) -> String {
    let found = inode(from, to).and_then(|inode| {
        let socket = format!("socket:[{inode}]");
        children().into_iter().find(|pid| has_open(pid, &socket))
    });
    found.and_then(|pid| name_of(&pid)).unwrap_or_default()
}

fn inode(from: u16, to: u16) -> Option<String> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    // Search the raw text instead of parsing it, because the table has thousands of lines after a
    // connection storm.
    let ends = format!(" 0100007F:{from:04X} 0100007F:{to:04X} ");
    let after = &table[table.find(&ends)? + ends.len()..];
    after.split_whitespace().nth(6).map(ToOwned::to_owned)
}

/// Returns the ids of the child processes of all threads of this process.
fn children() -> Vec<String> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let lists =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    lists.flat_map(|list| list.split_whitespace().map(String::from).collect::<Vec<_>>()).collect()
}

fn has_open(pid: &str, socket: &str) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    { files }.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == Path::new(socket)))
}

fn name_of(pid: &str) -> Option<String> {
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let arguments: Vec<&str> = line.split('\0').collect();
    let after = |flag| Some(*arguments.get(arguments.iter().position(|&at| at == flag)? + 1)?);
    let coordinator = || {
        let number = Path::new(after("--data-dir")?).file_name()?.to_str()?;
        Some(format!("coordinator-{number}"))
    };
    after("--name").map(ToOwned::to_owned).or_else(coordinator)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(from: Option<&str>, to: Option<&str>) -> Partition {
        Partition { from: from.map(Into::into), to: to.map(Into::into) }
    }

    #[test]
    fn partition_blocks_one_direction_until_healed() {
        let network = Network::new().unwrap();
        let allows = |from, to| network.handle.conditions.borrow().allows(from, to);
        network.partition(partition(Some("a"), Some("b")));
        assert!(!allows("a", "b") && allows("b", "a") && allows("a", "c"));
        network.partition(partition(None, Some("c")));
        assert!(!allows("a", "c") && !allows("", "c") && allows("c", "a"));
        network.heal(&partition(Some("a"), Some("b")));
        assert!(allows("a", "b") && !allows("a", "c"));
    }

    #[test]
    fn loss_rate_matches_the_setting() {
        let network = Network::new().unwrap();
        let lost = || (0..10_000).filter(|_| network.handle.drops_segment()).count();
        network.set_loss(30);
        assert!((200..400).contains(&lost()));
        network.set_loss(0);
        assert_eq!(lost(), 0);
    }

    #[test]
    fn own_connection_has_no_process_name() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let connection = std::net::TcpStream::connect(to).unwrap();
        let from = connection.local_addr().unwrap().port();
        assert!(inode(from, to.port()).is_some(), "the connection is not in /proc/net/tcp");
        assert_eq!(process_at(from, to.port()), "");
    }
}
