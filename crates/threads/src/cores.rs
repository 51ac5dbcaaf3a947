//! Counts the cores that this process may use.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

/// The variable that replaces the number of detected cores.
const CORES: &str = "DOWNPOUR_CORES";
const CORES_MAX: usize = 1024;

/// Returns the number of cores that this process and its siblings may use, which is at least 1.
///
/// That is `DOWNPOUR_CORES` if it is valid, and otherwise what the CPU affinity and the quota of
/// the cgroup allow.
#[must_use]
pub fn cores() -> usize {
    let detected = || std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    variable(CORES).and_then(|text| parse(&text)).unwrap_or_else(detected)
}

/// Returns this worker's share of [`cores`], as it was at the first call.
#[must_use]
pub fn worker_cores() -> usize {
    static SHARE: LazyLock<usize> = LazyLock::new(|| {
        let workers = variable("LOCAL_WORLD_SIZE").and_then(|text| parse(&text));
        (cores() / workers.unwrap_or(1)).max(1)
    });
    *SHARE
}

/// Checks `DOWNPOUR_CORES`.
///
/// # Errors
/// Returns a message for the user if the variable is set to anything but a number of cores.
pub fn check_cores() -> Result<(), String> {
    match variable(CORES) {
        Some(text) if parse(&text).is_none() => Err(format!(
            "{CORES} is {text:?}; set it to a whole number from 1 to {CORES_MAX}, or unset it"
        )),
        _ => Ok(()),
    }
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

fn parse(text: &str) -> Option<usize> {
    text.trim().parse().ok().filter(|count| (1..=CORES_MAX).contains(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_positive_whole_number_counts_cores() {
        assert_eq!(["1", " 16 "].map(parse), [Some(1), Some(16)]);
        assert_eq!(["0", "-1", "1.5", "500m", "99999"].map(parse), [None; 5]);
    }
}
