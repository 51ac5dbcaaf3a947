//! Monotonic time that is comparable across processes, and CPU time.

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns the system's monotonic clock in seconds. Values are comparable across processes.
#[must_use]
pub fn now_s() -> f64 {
    seconds(clock_gettime(ClockId::Monotonic))
}

/// Returns the user plus system CPU time of the current process, in seconds.
#[must_use]
pub fn own_cpu_s() -> f64 {
    seconds(clock_gettime(ClockId::ProcessCPUTime))
}

/// Returns the user plus system CPU time of process `pid` in seconds, with 10 ms resolution, or
/// `None` if the process does not exist.
#[must_use]
pub fn cpu_s(pid: u32) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks = ticks(&stat)?;
    Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Sums fields 14 (`utime`) and 15 (`stime`) of `/proc/PID/stat`. Field 2 is the process name in
/// parentheses and may contain any character.
fn ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ').skip(11).map(|field| field.parse::<u64>().ok());
    Some(fields.next()?? + fields.next()??)
}

fn seconds(time: Timespec) -> f64 {
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_parsed_after_any_process_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 100 0 0 0 31 11 0 0 20 0 1 0 5 6 7";
        assert_eq!(ticks(stat), Some(42));
        assert_eq!(ticks("7 (a) S 1"), None);
        assert!(cpu_s(std::process::id()).is_some());
    }
}
