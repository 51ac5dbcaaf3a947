//! The cluster as the coordinator describes it: views, placement and rebalancing.

pub mod attachment;
pub mod capacity;
pub mod checkpoint;
pub mod placement;
pub mod priority;
pub mod promotion_rate;
pub mod rebalance;
pub mod reshard;
pub mod view;
