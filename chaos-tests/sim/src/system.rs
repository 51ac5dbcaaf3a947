//! Replaces the system clock and random number source with simulated ones.
//!
//! The linker prefers these functions to those in libc. They make a run deterministic, because
//! `Instant`, `SystemTime` and the hash keys of every `HashMap` come from them. Each host has its
//! own clocks, which drift from simulated time, and its wall clock occasionally jumps. Timers use
//! simulated time.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use tokio::runtime::{Handle, Id};

/// The clock value at the start of a simulation. It is far from zero so that subtractions do not
/// underflow.
const START_TIME: Duration = Duration::from_secs(1_000_000_000);

/// Elapsed simulated time, for callers outside a simulated process.
static ELAPSED_NANOS: AtomicU64 = AtomicU64::new(0);
static RANDOM: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static REENTERED: Cell<bool> = const { Cell::new(false) };
    static CLOCKS: RefCell<Vec<Clocks>> = const { RefCell::new(Vec::new()) };
}

/// The clocks of one host.
struct Clocks {
    host: &'static str,
    /// The runtime of the host's latest process, used to identify the caller.
    runtime: Id,
    /// Drift from simulated time, in parts per million.
    drift: i64,
    /// Sum of all wall clock jumps, in milliseconds.
    set_ms: i64,
}

/// Registers the calling process as the latest process of `host`, with a clock drift of `drift`
/// parts per million.
pub(crate) fn register_process(host: &'static str, drift: i64) {
    let runtime = Handle::current().id();
    CLOCKS.with_borrow_mut(|all| match all.iter_mut().find(|one| one.host == host) {
        Some(clocks) => clocks.runtime = runtime,
        None => all.push(Clocks { host, runtime, drift, set_ms: 0 }),
    });
}

/// Shifts the wall clock of `host` by `by_ms` milliseconds.
pub(crate) fn set_wall_clock(host: &str, by_ms: i64) {
    CLOCKS.with_borrow_mut(|all| {
        all.iter_mut().filter(|one| one.host == host).for_each(|one| one.set_ms += by_ms);
    });
}

/// Returns the time on the monotonic clock of `host`, whichever process calls.
pub(crate) fn boot_time(host: &str) -> Duration {
    read_clock(libc::CLOCK_MONOTONIC, |clocks| clocks.host == host)
}

/// Reads a clock of the host that `is_host` selects. Without such a host, the clock does not drift.
fn read_clock(clock: libc::clockid_t, is_host: impl Fn(&Clocks) -> bool) -> Duration {
    let elapsed = elapsed();
    let offset = |clocks: &Clocks| {
        let drifted = elapsed.as_micros() as i64 * clocks.drift / 1000;
        drifted + if clock == libc::CLOCK_REALTIME { clocks.set_ms * 1_000_000 } else { 0 }
    };
    let found =
        CLOCKS.try_with(|all| all.borrow().iter().find(|clocks| is_host(clocks)).map(offset));
    let nanos = (START_TIME + elapsed).as_nanos() as i64 + found.ok().flatten().unwrap_or(0);
    Duration::from_nanos(nanos as u64)
}

/// Seeds the random number source.
pub(crate) fn seed(seed: u64) {
    RANDOM.store(seed, Relaxed);
}

/// Records the elapsed simulated time.
pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED_NANOS.store(elapsed.as_nanos() as u64, Relaxed);
}

/// Returns the simulated time since the start of the run.
pub(crate) fn elapsed() -> Duration {
    // turmoil reads tokio's clock, which may call back into this function, so guard against
    // recursion.
    let inside = REENTERED.try_with(|reentered| {
        if reentered.replace(true) {
            return None;
        }
        let elapsed = turmoil::sim_elapsed();
        reentered.set(false);
        elapsed
    });
    let outside = Duration::from_nanos(ELAPSED_NANOS.load(Relaxed));
    inside.ok().flatten().map_or(outside, |inside| inside.max(outside))
}

/// Returns the next random number. `RANDOM` is the state of a SplitMix64 generator.
pub(crate) fn random() -> u64 {
    const INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;
    SplitMix64::seed_from_u64(RANDOM.fetch_add(INCREMENT, Relaxed)).next_u64()
}

/// # Safety
/// As in C, `time` must be valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let caller = Handle::try_current().ok().map(|runtime| runtime.id());
    let now = read_clock(clock, |clocks| Some(clocks.runtime) == caller);
    let now =
        libc::timespec { tv_sec: now.as_secs() as i64, tv_nsec: i64::from(now.subsec_nanos()) };
    // SAFETY: the caller guarantees that `time` is valid for writes.
    unsafe { time.write(now) };
    0
}

/// # Safety
/// As in C, `buffer` must be valid for writes of `bytes` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, bytes: usize, _flags: libc::c_uint) -> isize {
    for at in 0..bytes {
        // SAFETY: the caller guarantees that `buffer` is valid for `bytes` bytes, and `at < bytes`.
        unsafe { buffer.add(at).write(random() as u8) };
    }
    bytes as isize
}

#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    1
}
