//! Threads that serve framed connections, each with its own runtime. A request is read, applied and
//! answered on one thread, because waking another core costs more than most requests. Pinning the
//! threads to cores, or serving each shard from one thread, gains nothing.
// tidy: not simulated: a simulation runs everything on its single thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use downpour_node::shutdown::Shutdown;
use downpour_proto::frame::Hello;
use downpour_proto::transport::stream::Stream;
use parking_lot::Mutex;
use tokio::runtime::{EnterGuard, Handle};

/// Assigns connections to data threads.
///
/// One thread serves all connections of a session's lane, so a push finds the rows that it just
/// pulled in that core's cache. Different lanes use different threads, which share the work of one
/// client.
#[derive(Clone, Debug)]
pub(crate) struct DataThreads {
    handles: Vec<Handle>,
    assignments: Arc<Mutex<Assignments>>,
    /// Round-robin counter for tasks that may run on any thread.
    next_thread: Arc<AtomicUsize>,
    shutdown: Shutdown,
}

/// Tracks which thread serves each session's first lane.
#[derive(Debug)]
struct Assignments {
    /// Thread index and connection count of each session.
    sessions: HashMap<u64, (usize, usize)>,
    /// Number of sessions on each thread.
    loads: Vec<usize>,
}

impl Assignments {
    fn enter(&mut self, session: u64) -> usize {
        if let Some((thread, connections)) = self.sessions.get_mut(&session) {
            *connections += 1;
            return *thread;
        }
        let least = (0..self.loads.len()).min_by_key(|&thread| self.loads[thread]);
        let thread = least.unwrap_or(0);
        self.loads[thread] += 1;
        self.sessions.insert(session, (thread, 1));
        thread
    }

    fn crowded(&self) -> bool {
        !self.loads.contains(&0)
    }

    fn leave(&mut self, session: u64) {
        let Some((thread, connections)) = self.sessions.get_mut(&session) else { return };
        *connections -= 1;
        if *connections == 0 {
            self.loads[*thread] -= 1;
            self.sessions.remove(&session);
        }
    }
}

/// Decrements a session's connection count on drop.
struct ConnectionGuard {
    assignments: Arc<Mutex<Assignments>>,
    session: u64,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.assignments.lock().leave(self.session);
    }
}

impl DataThreads {
    /// Starts `count` threads, which exit `linger` after shutdown starts.
    ///
    /// # Errors
    /// Fails if the OS is out of threads or file descriptors.
    pub(crate) fn start(
        count: usize,
        shutdown: &Shutdown,
        linger: Duration,
    ) -> anyhow::Result<Self> {
        let mut handles = Vec::with_capacity(count);
        for number in 0..count {
            handles.push(start_one(number, shutdown, linger)?);
        }
        let assignments = Assignments { sessions: HashMap::new(), loads: vec![0; count] };
        let assignments = Arc::new(Mutex::new(assignments));
        let next_thread = Arc::default();
        Ok(DataThreads { handles, assignments, next_thread, shutdown: shutdown.clone() })
    }

    /// Raises the nice value of the threads by `amount`.
    pub(crate) fn lower_priority(&self, amount: u8) {
        for handle in self.handles.iter().filter(|_| amount > 0) {
            handle
                .spawn(async move { downpour_platform::platform().lower_thread_priority(amount) });
        }
    }

    /// Returns true if every thread serves some session's first lane, so none is free for a second
    /// lane.
    pub(crate) fn crowded(&self) -> bool {
        self.assignments.lock().crowded()
    }

    /// Enters the next thread's runtime in round-robin order. Tasks spawned while the guard is
    /// alive run on that thread.
    pub(crate) fn enter_next(&self) -> EnterGuard<'_> {
        self.enter(self.next_thread.fetch_add(1, Ordering::Relaxed))
    }

    fn enter(&self, number: usize) -> EnterGuard<'_> {
        self.handles[number % self.handles.len()].enter()
    }

    /// Runs `serve` for a connection on the thread of its session and lane.
    ///
    /// # Errors
    /// Fails if the socket cannot be moved to that thread's runtime.
    pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        hello: Hello,
        mut stream: Stream,
        serve: impl FnOnce(Stream) -> F + Send + 'static,
    ) -> std::io::Result<()> {
        let Hello { session, lane } = hello;
        let first_thread = self.assignments.lock().enter(session);
        let guard = ConnectionGuard { assignments: Arc::clone(&self.assignments), session };
        let _inside = self.enter(first_thread.wrapping_add(lane as usize));
        stream.reregister()?;
        self.shutdown.spawn("connection", async move {
            let _guard = guard;
            serve(stream).await;
        });
        Ok(())
    }
}

#[cfg(not(feature = "sim"))]
fn start_one(number: usize, shutdown: &Shutdown, linger: Duration) -> anyhow::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot create the runtime of a data thread")?;
    let handle = runtime.handle().clone();
    let token = shutdown.token();
    let run = move || {
        // A client on this machine sends to several threads in a row. If the first one preempted
        // it, that thread would serve its whole part while the other cores sit idle.
        downpour_platform::platform().use_batch_scheduling();
        runtime.block_on(async {
            token.cancelled().await;
            tokio::time::sleep(linger).await;
        });
    };
    let named = std::thread::Builder::new().name(format!("data-{number}"));
    named.spawn(run).context("cannot start a data thread")?;
    Ok(handle)
}

/// Returns the current runtime, because a simulation has only one thread.
#[cfg(feature = "sim")]
fn start_one(_: usize, _: &Shutdown, _: Duration) -> anyhow::Result<Handle> {
    Handle::try_current().context("cannot get the simulation's runtime")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn data_threads_use_batch_scheduling() {
        let threads = DataThreads::start(1, &Shutdown::new(), Duration::ZERO).expect("a thread");
        let stat = threads.handles[0].spawn(async {
            std::fs::read_to_string("/proc/thread-self/stat").expect("the thread's state")
        });
        let stat = stat.await.expect("no panic");
        // proc_pid_stat(5): field 41 is the policy, and field 3 follows the name.
        let (_, fields) = stat.rsplit_once(") ").expect("a name");
        let policy = fields.split(' ').nth(41 - 3).expect("a policy");
        assert_eq!(policy, libc::SCHED_BATCH.to_string());
    }

    #[test]
    fn sessions_keep_their_thread_and_new_ones_get_the_least_loaded() {
        let mut assignments = Assignments { sessions: HashMap::new(), loads: vec![0; 2] };
        assert_eq!([7, 7, 8, 8, 7].map(|session| assignments.enter(session)), [0, 0, 1, 1, 0]);
        assert_eq!(assignments.loads, [1, 1]);
        assert!(assignments.crowded());
        (0..3).for_each(|_| assignments.leave(7));
        assert!(!assignments.crowded());
        assignments.leave(8);
        assert_eq!((assignments.enter(9), assignments.enter(8)), (0, 1));
        assignments.leave(1);
        assert_eq!(assignments.loads, [1, 1]);
    }
}
