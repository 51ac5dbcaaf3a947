//! Monotonic time that is comparable across processes, and CPU time.

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns the system's monotonic clock in seconds. Values are comparable across processes.
#[must_use]
pub(crate) fn now_s() -> f64 {
    seconds(clock_gettime(ClockId::Monotonic))
}

/// Returns the user plus system CPU time of the current process, in seconds.
#[must_use]
pub(crate) fn own_cpu_s() -> f64 {
    seconds(clock_gettime(ClockId::ProcessCPUTime))
}

fn seconds(time: Timespec) -> f64 {
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}
