//! Moves the rows of each replica between memory and disk at random. No other step may notice.

use downpour_proto::tensor::Keys;

use super::*;
use crate::storage::disk::{Disk, Fetch, Geometry, MemoryDevice};

/// A server's disk, and the fetches that have not been installed yet.
pub(super) struct Residency {
    pub(super) disk: Arc<Disk>,
    fetches: Vec<Fetch>,
}

impl Residency {
    /// Returns a disk whose segments have between one and twelve rows, and that may soon be full.
    pub(super) fn new(draw: u64) -> Self {
        let segment_bytes = [64, 128, 256][(draw % 3) as usize];
        let limit = [1 << 10, 1 << 20][(draw / 3 % 2) as usize];
        let geometry = Geometry { segment_bytes, block_bytes: 16 };
        let disk = Disk::new(Arc::new(MemoryDevice::default()), geometry, limit);
        Self { disk, fetches: Vec::new() }
    }
}

impl Simulation {
    /// Takes one step on a random server's disk. It draws no number of the schedule.
    pub(super) fn move_rows(&mut self) {
        let draw = mix64(!(self.seed << 32 ^ self.draws));
        let server = &mut self.servers[(draw % u64::from(SERVERS)) as usize];
        let Some(shard) = &mut server.shard else { return };
        let state = &mut shard.state;
        let Residency { disk, fetches } = &mut server.residency;
        match draw >> 8 & 15 {
            0 | 1 => _ = state.spill(disk, 0.5),
            2 => disk.flush().expect("memory does not fail"),
            3 => {
                let keys = raw_keys(&[0, 1, 2, 3, 4, serial(SessionId(1), (draw >> 16) % PUSHES)]);
                let lists = [COUNTS, EMBEDDING].map(|table| (table, Keys::trusted(&keys)));
                fetches.push(state.plan_rows(lists.into_iter()));
            }
            4 => fetches.push(state.plan_compaction()),
            5 => {
                let own = self.transfers.iter().filter(|transfer| transfer.from == server.me);
                fetches.extend(own.map(|one| state.plan_snapshot(one.transfer.snapshot, 300)));
            }
            6 => {
                // Since their plans, the rows may have changed, or the replica been replaced.
                Fetch::read_all(fetches);
                fetches.drain(..).for_each(|fetch| state.install(fetch));
            }
            _ => shard.continue_rewrite(),
        }
        assert_eq!(shard.state.damage(), None, "seed {}", self.seed);
    }
}
