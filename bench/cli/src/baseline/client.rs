//! The benchmark client for the baseline server.

use std::io::Read as _;

use anyhow::{Context as _, ensure};
use downpour_bench::dedup::HashSet;
use downpour_bench::peer::{DensePeer, SparsePeer, Worker};
use downpour_bench::protocol::{Command, Inbox};
use downpour_client::SharedFloats;

use super::{Connection, PULL_DENSE, PULL_ROWS, PUSH_DENSE, PUSH_ROWS};

/// One connection to the baseline server.
pub(crate) struct Baseline {
    connection: Connection,
    dim: usize,
    set: HashSet,
}

impl Baseline {
    pub(crate) fn connect(address: &str, dim: usize) -> anyhow::Result<Self> {
        Ok(Self { connection: Connection::connect(address)?, dim, set: HashSet::new() })
    }

    fn read(&mut self, floats: &mut [f32]) -> anyhow::Result<()> {
        self.connection
            .stream
            .read_exact(bytemuck::cast_slice_mut(floats))
            .context("cannot read from the baseline server")
    }
}

impl SparsePeer for Baseline {
    fn key(&self, id: u32) -> u64 {
        id.into()
    }

    fn starts_empty(&self) -> bool {
        false
    }

    fn unique(&mut self, ids: &[u32], keys: &mut Vec<u64>) {
        self.set.ids_of(ids, keys);
    }

    fn pull(&mut self, keys: &[u64], rows: &mut [f32]) -> anyhow::Result<()> {
        ensure!(
            rows.len() == keys.len() * self.dim,
            "row buffer length does not match the number of keys"
        );
        self.connection.send(PULL_ROWS, keys, &[])?;
        self.read(rows)
    }

    fn push(&mut self, keys: &[u64], gradients: &SharedFloats) -> anyhow::Result<()> {
        self.connection.send(PUSH_ROWS, keys, gradients)?;
        self.connection.wait_for_ack()
    }
}

impl DensePeer for Baseline {
    fn pull<'a>(&'a mut self, buffer: &'a mut [f32]) -> anyhow::Result<&'a [f32]> {
        self.connection.send(PULL_DENSE, &[], &[])?;
        self.read(buffer)?;
        Ok(buffer)
    }

    fn push(&mut self, gradient: &SharedFloats) -> anyhow::Result<()> {
        self.connection.send(PUSH_DENSE, &[], gradient)?;
        self.connection.wait_for_ack()
    }
}

impl Worker for Baseline {
    fn next_command(&mut self, inbox: &mut Inbox) -> anyhow::Result<Option<Command>> {
        inbox.wait()
    }

    fn clean_up(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}
