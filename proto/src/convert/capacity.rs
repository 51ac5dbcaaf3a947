//! Conversion of the reported size of a replica.

use downpour_core::cluster::capacity::ReplicaSize;

use crate::v1;

impl From<v1::ShardReport> for ReplicaSize {
    fn from(report: v1::ShardReport) -> Self {
        ReplicaSize {
            bytes: report.replica_bytes,
            rows: report.rows,
            row_bytes: report.row_bytes,
            fixed_bytes: report.fixed_bytes,
        }
    }
}
