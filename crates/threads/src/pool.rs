//! Threads that help a caller with a list of items.
//!
//! The caller works through the list itself, and a helper joins in if it is free. A call therefore
//! never waits for the work of another, and idle helpers need not spin. Rayon does both, which
//! would take time from the model's threads. Its pools also hang after a fork.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex, RwLock};

/// The least work that is worth waking a thread for, in bytes of memory that it touches.
const THREAD_BYTES_MIN: usize = 256 << 10;

/// A call's loop over its items. It is `None` once the call has ended.
type Job = RwLock<Option<&'static (dyn Fn() + Sync)>>;

/// A pool of helper threads. They start with the first call that needs them, and inherit the
/// priority of its thread.
pub struct Pool {
    name: &'static str,
    threads: fn() -> usize,
    /// The ID of the process that has the helpers.
    process: OnceLock<u32>,
    queue: Queue,
}

struct Queue {
    /// Has an entry for each helper that a call wants.
    jobs: Mutex<VecDeque<Arc<Job>>>,
    added: Condvar,
}

impl Pool {
    /// Creates a pool in which up to `threads()` threads work on a call, including its own.
    #[must_use]
    pub const fn new(name: &'static str, threads: fn() -> usize) -> Self {
        let queue = Queue { jobs: Mutex::new(VecDeque::new()), added: Condvar::new() };
        Self { name, threads, process: OnceLock::new(), queue }
    }

    /// Returns the most threads that work on a call, including its own.
    #[must_use]
    pub fn threads(&self) -> usize {
        (self.threads)().max(1)
    }

    /// Calls `work` for each item, and returns the results in the order of the items.
    ///
    /// `bytes` estimates the memory that all items touch together. Little work gets no helpers.
    ///
    /// # Panics
    /// Panics if `work` does.
    pub fn map<T: Send, R: Send>(
        &'static self,
        bytes: usize,
        items: impl IntoIterator<Item = T>,
        work: impl Fn(T) -> R + Sync,
    ) -> Vec<R> {
        let items = Vec::from_iter(items);
        let threads = self.threads().min(items.len()).min(bytes / THREAD_BYTES_MIN);
        if threads <= 1 || !self.has_helpers() {
            return items.into_iter().map(work).collect();
        }
        let results = Mutex::new(Vec::with_capacity(items.len()));
        let items = Mutex::new(items.into_iter().enumerate());
        let take = || items.lock().next();
        self.queue.run(threads - 1, &|| {
            while let Some((index, item)) = take() {
                let result = catch_unwind(AssertUnwindSafe(|| work(item)));
                results.lock().push((index, result));
            }
        });
        let mut results = results.into_inner();
        results.sort_unstable_by_key(|(index, _)| *index);
        let results = results.into_iter().map(|(_, result)| result);
        results.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic))).collect()
    }

    /// Starts the helpers. Returns false after a fork, which may also have left the queue locked.
    fn has_helpers(&'static self) -> bool {
        let start = || {
            for _ in 1..self.threads() {
                let thread = std::thread::Builder::new().name(self.name.into());
                // Callers do the work of a helper that could not start.
                _ = thread.spawn(move || self.queue.help());
            }
            std::process::id()
        };
        *self.process.get_or_init(start) == std::process::id()
    }
}

impl Queue {
    /// Runs `work` on this thread and on up to `helpers` others. Returns when all have left it.
    #[allow(unsafe_code)]
    fn run(&self, helpers: usize, work: &(dyn Fn() + Sync)) {
        // SAFETY: Helpers use the reference only while they hold the job's read lock. `Offer` takes
        // the write lock and removes the reference before this function returns or unwinds.
        let shared =
            unsafe { std::mem::transmute::<&(dyn Fn() + Sync), &'static (dyn Fn() + Sync)>(work) };
        let offer = Offer { queue: self, job: Arc::new(RwLock::new(Some(shared))) };
        self.jobs.lock().extend(std::iter::repeat_n(Arc::clone(&offer.job), helpers));
        for _ in 0..helpers {
            self.added.notify_one();
        }
        work();
    }

    fn help(&self) {
        loop {
            let job = self.next();
            // If the lock is not free, the call is ending.
            let Some(work) = job.try_read() else { continue };
            if let Some(work) = *work {
                work();
            }
        }
    }

    fn next(&self) -> Arc<Job> {
        let mut jobs = self.jobs.lock();
        loop {
            if let Some(job) = jobs.pop_front() {
                return job;
            }
            self.added.wait(&mut jobs);
        }
    }
}

/// Withdraws a job when it is dropped, and waits for the helpers that work on it.
struct Offer<'a> {
    queue: &'a Queue,
    job: Arc<Job>,
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.queue.jobs.lock().retain(|job| !Arc::ptr_eq(job, &self.job));
        *self.job.write() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn items_run_at_once_and_results_keep_their_order() {
        static POOL: Pool = Pool::new("test", || 4);
        let all_run = Barrier::new(4);
        let mut values = [0; 4];
        let results = POOL.map(usize::MAX, values.iter_mut().enumerate(), |(index, value)| {
            all_run.wait();
            *value = index + 1;
            index
        });
        assert_eq!((results, values), (vec![0, 1, 2, 3], [1, 2, 3, 4]));
    }

    #[test]
    fn little_work_starts_no_thread() {
        static POOL: Pool = Pool::new("test", || 4);
        assert_eq!(POOL.map(THREAD_BYTES_MIN, [1, 2], |item| item + 1), [2, 3]);
        assert!(POOL.process.get().is_none());
    }

    #[test]
    fn call_ends_although_all_helpers_are_busy() {
        static POOL: Pool = Pool::new("test", || 2);
        let all_run = Barrier::new(2);
        let sums = POOL.map(usize::MAX, [10, 20], |end| {
            all_run.wait();
            POOL.map(usize::MAX, 0..end, |item: u32| item).iter().sum::<u32>()
        });
        assert_eq!(sums, [45, 190]);
    }

    #[test]
    fn panic_reaches_the_caller_and_spares_the_helpers() {
        static POOL: Pool = Pool::new("test", || 2);
        let all_run = Barrier::new(2);
        let run = |succeeds: bool| {
            POOL.map(usize::MAX, [succeeds; 2], |succeeds| {
                all_run.wait();
                assert!(succeeds);
            })
        };
        assert!(catch_unwind(AssertUnwindSafe(|| run(false))).is_err());
        assert_eq!(run(true).len(), 2);
    }
}
