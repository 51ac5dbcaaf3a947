//! The options for the memory and the disk of the servers that `psctl local` and `psctl run` start.

use std::path::PathBuf;

use downpour_core::model::storage::parse_size;
use downpour_local::{Limits, SERVER_BYTES_MIN};

use crate::cli::Exit;
use crate::output::bytes;

#[derive(Debug, clap::Args)]
pub(crate) struct LimitArgs {
    /// Memory limit of each parameter server, such as 20GiB [default: half of the machine's, which
    /// servers with --disk divide; none for `psctl local` without --disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    pub(crate) server_memory: Option<u64>,
    /// Directory on a local SSD for the rows that do not fit into a server's memory [default:
    /// DOWNPOUR_DISK, or none]
    #[arg(long, value_name = "DIR")]
    disk: Option<PathBuf>,
    /// Space that each server may use in --disk, such as 500GB [default: 90% of the free space,
    /// divided among the machine's servers]
    #[arg(long, value_name = "SIZE", value_parser = parse_disk)]
    disk_limit: Option<u64>,
}

impl LimitArgs {
    /// Returns the limits that the options and the environment set.
    pub(crate) fn requested(&self) -> Result<Limits, Exit> {
        let limits = Limits {
            memory_bytes: self.server_memory,
            disk: self.disk.clone(),
            disk_bytes: self.disk_limit,
        };
        limits.or_env().map_err(|error| Exit::Usage(format!("{error:#}")))
    }
}

/// Returns the limits of one of `servers` servers on this machine, and prints them.
pub(crate) fn divide(mut limits: Limits, servers: u64) -> anyhow::Result<Limits> {
    for warning in limits.divide(servers)? {
        print_status!("warning: {warning}");
    }
    if let Limits { memory_bytes: Some(memory), disk: Some(disk), disk_bytes: Some(space) } =
        &limits
    {
        print_status!(
            "each server has {} of memory, and {} in {}",
            bytes(*memory),
            bytes(*space),
            disk.display()
        );
    }
    Ok(limits)
}

fn parse_memory(text: &str) -> Result<u64, &'static str> {
    let size = parse_size(text).filter(|&size| size >= SERVER_BYTES_MIN);
    size.ok_or("expected a size from 128MiB, such as 20GiB")
}

fn parse_disk(text: &str) -> Result<u64, &'static str> {
    parse_size(text).ok_or("expected a size such as 500GB")
}
