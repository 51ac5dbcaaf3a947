//! What a loop measures, and the checks that end it when those figures show a fault.

pub(super) mod checks;
pub(super) mod loss_check;
pub(super) mod metrics_log;
pub(super) mod rejected_keys;
pub(super) mod report;
pub(super) mod traces;
