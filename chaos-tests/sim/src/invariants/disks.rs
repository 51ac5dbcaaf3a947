//! A healthy disk has no errors. A false alarm would only cost a replica, which no other invariant
//! notices. Those others show that nothing from a damaged row leaves its server.

use crate::shared::Shared;

const INVARIANT: &str = "only a faulty disk has errors";

/// Checks the disks of all processes at the end of a run.
pub(crate) fn check(shared: &Shared) {
    for disk in shared.disks.borrow().iter() {
        let errors = disk.stats().errors;
        if errors > 0 && disk.failures() == 0 {
            shared.report_violation(INVARIANT, format!("{} has counted {errors}", disk.host));
        }
    }
}
