//! Named points in coordinator and server code at which the simulation can crash a process
//! (docs/internals/simulation.md). They are no-ops in all other builds.

/// Marks that execution has reached `point`. If a simulation has armed this point, the task pauses
/// here until the crash has been injected.
#[cfg(not(feature = "sim"))]
#[inline(always)]
pub async fn pass(_point: &'static str) {}

#[cfg(feature = "sim")]
pub use simulated::{arm, disarm, pass, reached};

#[cfg(feature = "sim")]
#[allow(missing_docs)]
mod simulated {
    use std::sync::{Mutex, PoisonError};
    use std::time::Duration;

    /// The armed point, and whether a task has reached it.
    static ARMED: Mutex<Option<(&str, bool)>> = Mutex::new(None);

    fn armed<T>(call: impl FnOnce(&mut Option<(&'static str, bool)>) -> T) -> T {
        call(&mut ARMED.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn arm(point: &'static str) {
        armed(|armed| *armed = Some((point, false)));
    }

    pub fn reached() -> bool {
        armed(|armed| armed.is_some_and(|(_, reached)| reached))
    }

    /// Disarms the point and resumes the tasks that are paused at it.
    pub fn disarm() {
        armed(|armed| *armed = None);
    }

    pub async fn pass(point: &'static str) {
        let is_paused = || {
            armed(|armed| match armed {
                Some((waited_for, reached)) if *waited_for == point => {
                    *reached = true;
                    true
                }
                _ => false,
            })
        };
        while is_paused() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}
