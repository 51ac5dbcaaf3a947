//! Estimates what moving a replica costs.

use downpour_proto::v1;

/// Assumed transfer rates of an idle server and of one that serves training, in bytes per second.
const IDLE_TRANSFER_RATE: u64 = 512 << 20;
const BUSY_TRANSFER_RATE: u64 = 64 << 20;
/// Push rate during a transfer, as a fraction of the rate before it. Transfers use CPU, which slows
/// pushes down. Without this factor, plans overestimated the bytes moved by 7 to 10 %.
const PUSH_RATE_FACTOR: f64 = 0.85;

/// The estimated cost of one snapshot transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TransferCost {
    /// Size of the snapshot, in bytes.
    pub bytes: u64,
    /// Log bytes written during the transfer, estimated from the current log rate.
    pub log_bytes: u64,
    /// Duration of the transfer, in seconds.
    pub seconds: f64,
}

impl TransferCost {
    /// Estimates the cost for `source` to transfer the shard that `report` describes.
    #[must_use]
    pub fn of(
        cluster: &v1::GetClusterResponse,
        source: v1::ServerRef,
        report: &v1::ShardReport,
    ) -> Self {
        let seconds = report.replica_bytes as f64 / transfer_rate(cluster, source) as f64;
        let log_bytes = (PUSH_RATE_FACTOR * report.log_bytes_per_s * seconds) as u64;
        TransferCost { bytes: report.replica_bytes, log_bytes, seconds }
    }
}

/// Returns a server's snapshot transfer rate, in bytes per second.
fn transfer_rate(cluster: &v1::GetClusterResponse, server: v1::ServerRef) -> u64 {
    let status = cluster.loads.iter().find(|status| status.server == Some(server));
    let load = status.and_then(|status| status.load).unwrap_or_default();
    let is_busy = load.pushed_bytes_per_s + load.pulled_bytes_per_s > 0.0;
    let rate = if is_busy { BUSY_TRANSFER_RATE } else { IDLE_TRANSFER_RATE };
    if load.transfer_bytes_per_s == 0 { rate } else { rate.min(load.transfer_bytes_per_s) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_discounts_the_log_rate_during_a_transfer() {
        let source = v1::ServerRef { node: 1, incarnation: 7 };
        let load = v1::NodeLoad { transfer_bytes_per_s: 100, ..v1::NodeLoad::default() };
        let loads = vec![v1::NodeStatus { server: Some(source), load: Some(load) }];
        let cluster = v1::GetClusterResponse { loads, ..v1::GetClusterResponse::default() };
        let report = v1::ShardReport {
            replica_bytes: 1000,
            log_bytes_per_s: 20.0,
            ..v1::ShardReport::default()
        };
        let expected = TransferCost { bytes: 1000, log_bytes: 170, seconds: 10.0 };
        assert_eq!(TransferCost::of(&cluster, source, &report), expected);
    }
}
