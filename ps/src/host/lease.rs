//! Tracks how long this server may acknowledge pushes, based on the last response from the
//! coordinators (docs/internals/protocol.md 4, 8.5).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use downpour_core::sim_bugs::{Bug, planted};

use crate::shard::Contact;

/// An instant on a monotonic clock that keeps running while the machine is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(pub(super) Duration);

impl BootTime {
    /// Returns the current time.
    pub(crate) fn now() -> Self {
        BootTime(downpour_platform::platform().boot_time())
    }
}

/// This server's lease from the coordinators.
#[derive(Debug)]
pub(crate) struct Lease {
    until_ms: AtomicU64,
    /// Boot time in milliseconds at which [`Contact::Isolated`] starts, unless the lease is
    /// renewed.
    isolated_ms: AtomicU64,
    /// Time without contact after which the server is isolated. `None` means never.
    isolation: Option<Duration>,
    /// Cluster state version up to which this server has applied all views.
    applied_version: AtomicU64,
}

impl Lease {
    /// Creates the lease of an incarnation whose registration was sent at `sent`. With a zero
    /// `isolation`, the server never becomes isolated.
    pub(crate) fn new(sent: BootTime, isolation: Duration) -> Self {
        let isolation = Some(isolation).filter(|isolation| !isolation.is_zero());
        let isolated = isolation.map_or(u64::MAX, |isolation| millis(sent, isolation));
        let until_ms = AtomicU64::new(0);
        let isolated_ms = AtomicU64::new(isolated);
        Lease { until_ms, isolated_ms, isolation, applied_version: AtomicU64::new(0) }
    }

    /// Records that all views up to `version` have been applied.
    pub(crate) fn set_applied_version(&self, version: u64) {
        self.applied_version.fetch_max(version, Ordering::AcqRel);
    }

    /// Extends the lease to `granted` after `sent`, the time at which the request was sent.
    ///
    /// Does nothing if `granted` is zero or the views up to `version` are not applied yet. After a
    /// partition, a heartbeat can succeed before the server learns that its shards were reassigned.
    pub(crate) fn renew(&self, sent: BootTime, granted: Duration, version: u64) {
        if granted.is_zero() || self.applied_version.load(Ordering::Acquire) < version {
            return;
        }
        self.until_ms.fetch_max(millis(sent, granted), Ordering::AcqRel);
        if let Some(isolation) = self.isolation {
            self.isolated_ms.fetch_max(millis(sent, isolation), Ordering::AcqRel);
        }
    }

    /// Returns the contact state at `now`.
    pub(crate) fn contact_at(&self, now: BootTime) -> Contact {
        let now = now.0.as_millis();
        if now < u128::from(self.until_ms.load(Ordering::Acquire)) {
            Contact::Leased
        } else if now < u128::from(self.isolated_ms.load(Ordering::Acquire))
            || planted(Bug::ForgetIsolation)
        {
            Contact::Late
        } else {
            Contact::Isolated
        }
    }

    /// Returns the current contact state.
    pub(crate) fn contact(&self) -> Contact {
        self.contact_at(BootTime::now())
    }
}

fn millis(from: BootTime, duration: Duration) -> u64 {
    u64::try_from(from.0.saturating_add(duration).as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> BootTime {
        BootTime(Duration::from_millis(ms))
    }

    #[test]
    fn lease_starts_at_send_time_and_never_shrinks() {
        let lease = Lease::new(at(0), Duration::ZERO);
        assert_eq!(lease.contact_at(at(0)), Contact::Late);
        lease.renew(at(1000), Duration::from_millis(500), 0);
        lease.renew(at(200), Duration::from_millis(500), 0);
        assert_eq!(lease.contact_at(at(1499)), Contact::Leased);
        assert_eq!(lease.contact_at(at(1500)), Contact::Late);
        assert_eq!(lease.contact_at(at(u64::MAX / 2)), Contact::Late, "isolation is disabled");
        assert!(BootTime::now() <= BootTime::now());
    }

    #[test]
    fn renewal_requires_all_earlier_views() {
        let lease = Lease::new(at(0), Duration::from_millis(1000));
        lease.set_applied_version(6);
        lease.renew(at(2000), Duration::from_millis(500), 7);
        assert_eq!(
            lease.contact_at(at(2100)),
            Contact::Isolated,
            "the shards may have been reassigned"
        );
        lease.set_applied_version(8);
        lease.renew(at(2000), Duration::from_millis(500), 7);
        assert_eq!(lease.contact_at(at(2100)), Contact::Leased);
    }

    #[test]
    fn server_is_isolated_after_timeout_until_renewed() {
        let lease = Lease::new(at(100), Duration::from_millis(2000));
        assert_eq!(lease.contact_at(at(2099)), Contact::Late);
        assert_eq!(
            lease.contact_at(at(2100)),
            Contact::Isolated,
            "the timeout starts at registration"
        );
        lease.renew(at(1000), Duration::from_millis(500), 0);
        lease.renew(at(5000), Duration::ZERO, 0);
        assert_eq!(lease.contact_at(at(2999)), Contact::Late);
        assert_eq!(
            lease.contact_at(at(3000)),
            Contact::Isolated,
            "a zero lease does not count as contact"
        );
        lease.renew(at(2900), Duration::from_millis(5000), 0);
        assert_eq!(
            lease.contact_at(at(7000)),
            Contact::Leased,
            "a valid lease overrides the isolation timeout"
        );
        assert_eq!(lease.contact_at(at(8000)), Contact::Isolated);
    }
}
