//! The servers' disks. Their segments have a few rows and their caches are tiny, so that the small
//! tables of a simulation spill and compact all the time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use downpour_ps::host::inspect;
use downpour_ps::storage::disk::{Device, Disk, DiskStats, Geometry, MemoryDevice};
use parking_lot::Mutex;

use crate::cluster::SERVERS;
use crate::rng::Rng;

/// The sizes of segments and blocks. A row has 20 to 44 bytes, with its header.
const GEOMETRIES: [(usize, usize); 4] = [(48, 4), (96, 16), (128, 32), (256, 64)];
const CACHE_BYTES: [u64; 4] = [1, 1, 16 << 10, 64 << 10];
/// The rows of a server soon exceed the first limit, and never reach the others.
const LIMITS: [u64; 4] = [4 << 10, 1 << 30, 1 << 30, 1 << 30];
/// The usual delays of a healthy disk.
const DELAYS_MS: [u64; 4] = [0, 0, 4, 16];
/// One batch in this many stalls for so long that its rows can change and be spilled again.
const STALL_ONE_IN: u64 = 24;
const STALL_MS: (u64, u64) = (100, 400);

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// Batches of reads or writes take up to 1.5 seconds.
    Slow,
    /// Reads fail.
    FailedReads,
    /// Reads succeed with a wrong bit.
    FlippedBits,
    /// Writes succeed, but reads return the earlier content until the repair.
    LostWrites,
    /// Writes fail halfway, as on a full file system.
    FailedWrites,
}

impl Defect {
    /// Returns true if the server can lose replicas to this defect.
    pub(crate) fn can_lose_replica(self) -> bool {
        self != Defect::FailedWrites
    }
}

/// Returns the servers that have a disk: none in an eighth of the seeds, and all in half of them.
pub(crate) fn servers_with_disk(seed: u64) -> Vec<&'static str> {
    let mut rng = Rng::new(seed, 600);
    let mut servers = SERVERS.to_vec();
    rng.shuffle(&mut servers);
    servers.truncate(rng.choose(&[0, 1, 2, 2, 3, 3, 3, 3]));
    servers
}

/// The disk of one server process.
pub(crate) struct ServerDisk {
    pub(crate) host: &'static str,
    pub(crate) disk: Arc<Disk>,
    pub(crate) cache_bytes: u64,
    device: Arc<FaultyDevice>,
    delay: Duration,
}

impl ServerDisk {
    /// Creates a healthy disk with random sizes for a process that starts on `host`.
    pub(crate) fn new(host: &'static str, mut rng: Rng) -> Self {
        let (segment_bytes, block_bytes) = rng.choose(&GEOMETRIES);
        let limit = rng.choose(&LIMITS);
        let cache_bytes = rng.choose(&CACHE_BYTES);
        let delay = Duration::from_millis(rng.choose(&DELAYS_MS));
        tracing::info!(host, segment_bytes, limit, cache_bytes, ?delay, "new disk");
        let state = DeviceState { rng, defects: Vec::new(), lost: BTreeMap::new(), failures: 0 };
        let device = Arc::new(FaultyDevice {
            content: MemoryDevice::default(),
            block_bytes,
            limit,
            state: Mutex::new(state),
        });
        let disk = Disk::new(device.clone(), Geometry { segment_bytes, block_bytes }, limit);
        ServerDisk { host, disk, cache_bytes, device, delay }
    }

    pub(crate) fn stats(&self) -> DiskStats {
        self.disk.stats()
    }

    /// Returns the number of reads and writes that a defect has affected.
    pub(crate) fn failures(&self) -> u64 {
        self.device.state.lock().failures
    }

    /// Draws the delay of the batches that start in the next tick, so that they end out of order.
    /// A healthy disk stalls only if `may_stall`.
    pub(crate) fn vary_delay(&self, may_stall: bool) {
        let mut state = self.device.state.lock();
        let delay = if state.is_affected(Defect::Slow) {
            state.rng.millis(30, 1500)
        } else if may_stall && state.rng.below(STALL_ONE_IN) == 0 {
            state.rng.millis(STALL_MS.0, STALL_MS.1)
        } else {
            self.delay
        };
        inspect::delay_disk(self.host, delay);
    }

    pub(crate) fn add_defect(&self, defect: Defect) {
        let mut state = self.device.state.lock();
        // A rare failure is found in the middle of an operation, and a constant one at its start.
        let one_in = state.rng.choose(&[1, 2, 8]);
        state.defects.push((defect, one_in));
    }

    /// Ends a defect. No damage stays on the disk, so a later fault does not meet a second one.
    pub(crate) fn repair(&self, defect: Defect) {
        let mut state = self.device.state.lock();
        state.defects.retain(|(known, _)| *known != defect);
        if defect == Defect::LostWrites {
            for (offset, bytes) in std::mem::take(&mut state.lost) {
                self.device.content.write(offset, &bytes).expect("memory does not fail");
            }
        }
    }
}

#[derive(Debug)]
struct FaultyDevice {
    content: MemoryDevice,
    block_bytes: usize,
    limit: u64,
    state: Mutex<DeviceState>,
}

#[derive(Debug)]
struct DeviceState {
    rng: Rng,
    /// Each defect affects one in this many operations.
    defects: Vec<(Defect, u64)>,
    /// The segments that are missing from the content, by their offsets.
    lost: BTreeMap<u64, Vec<u8>>,
    failures: u64,
}

impl DeviceState {
    /// Returns true if `defect` affects the next operation.
    fn is_affected(&mut self, defect: Defect) -> bool {
        let found = self.defects.iter().find(|(known, _)| *known == defect);
        found.is_some_and(|&(_, one_in)| self.rng.below(one_in) == 0)
    }

    /// The same for a defect that makes the operation fail.
    fn fails(&mut self, defect: Defect) -> bool {
        let fails = self.is_affected(defect);
        self.failures += u64::from(fails);
        fails
    }
}

impl FaultyDevice {
    /// Checks what direct I/O and the operator's limit require.
    fn check_range(&self, offset: u64, length: usize) {
        let is_aligned =
            [offset as usize, length].iter().all(|bytes| bytes.is_multiple_of(self.block_bytes));
        let is_inside = offset + length as u64 <= self.limit;
        assert!(is_aligned && is_inside, "a server accesses {length} bytes at {offset} of a disk");
    }
}

impl Device for FaultyDevice {
    fn read(&self, reads: &mut [(u64, &mut [u8])]) -> Vec<io::Result<()>> {
        let mut results = self.content.read(reads);
        let mut state = self.state.lock();
        for ((offset, buffer), result) in reads.iter_mut().zip(&mut results) {
            self.check_range(*offset, buffer.len());
            if state.fails(Defect::FailedReads) {
                buffer.fill(0xff);
                *result = Err(io::Error::other("simulated read error"));
            } else if state.fails(Defect::FlippedBits) {
                let bit = state.rng.below(8 * buffer.len() as u64) as usize;
                buffer[bit / 8] ^= 1 << (bit % 8);
            }
        }
        results
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check_range(offset, bytes.len());
        let mut state = self.state.lock();
        state.lost.remove(&offset);
        if state.fails(Defect::FailedWrites) {
            self.content.write(offset, &bytes[..bytes.len() / 2])?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        if state.fails(Defect::LostWrites) {
            state.lost.insert(offset, bytes.to_vec());
            return Ok(());
        }
        self.content.write(offset, bytes)
    }
}
