//! Divides the memory and the disk of a machine among the servers on it.
//!
//! A server with a disk fills all the memory that it may use, and by default takes nearly all of
//! the machine's memory and disk space. So it cannot choose for itself if it has neighbors.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

/// The lowest memory limit that a server accepts.
pub const SERVER_BYTES_MIN: u64 = 128 << 20;

/// The limits of each server on this machine. Those that are `None` have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The memory limit in bytes. Default: none, or with a disk an equal part of half the memory.
    pub memory_bytes: Option<u64>,
    /// The directory for the rows that do not fit into memory.
    pub disk: Option<PathBuf>,
    /// The limit on disk space in bytes. Default: an equal part of 90% of the free space.
    pub disk_bytes: Option<u64>,
}

/// What a machine has to divide.
#[derive(Clone, Copy, Debug)]
struct Machine {
    memory_bytes: u64,
    free_disk_bytes: u64,
    /// Whether the files in the disk's directory are themselves kept in memory.
    is_disk_in_memory: bool,
}

impl Machine {
    fn measure(disk: &Path) -> Result<Self> {
        const TMPFS_MAGIC: i128 = 0x0102_1994;
        let unusable = || format!("cannot use the disk {}; name a writable folder", disk.display());
        fs::create_dir_all(disk).with_context(unusable)?;
        let space = rustix::fs::statvfs(disk).with_context(unusable)?;
        let kind = rustix::fs::statfs(disk).with_context(unusable)?.f_type;
        let memory = downpour_platform::memory_limit();
        Ok(Machine {
            memory_bytes: memory.context("cannot read the size of this machine's memory")?,
            free_disk_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            is_disk_in_memory: i128::from(kind) == TMPFS_MAGIC,
        })
    }
}

impl Limits {
    /// Takes what is not set from the variables that a server would read.
    ///
    /// # Errors
    /// Fails if a variable is not a number, or if a limit on disk space comes without a disk.
    pub fn or_env(self) -> Result<Self> {
        let from_env = env::var_os("DOWNPOUR_DISK").filter(|path| !path.is_empty());
        let disk = self.disk.or_else(|| from_env.map(PathBuf::from));
        ensure!(
            disk.is_some() || self.disk_bytes.is_none(),
            "there is a disk limit, but no disk; also name a folder for the rows"
        );
        let memory_bytes = bytes_from_env("DOWNPOUR_MEMORY_LIMIT")?;
        let disk_bytes = bytes_from_env("DOWNPOUR_DISK_LIMIT")?;
        Ok(Limits {
            memory_bytes: self.memory_bytes.or(memory_bytes),
            disk,
            disk_bytes: self.disk_bytes.or(disk_bytes),
        })
    }

    /// Fills in the defaults for one of `servers` servers, and creates the disk's directory.
    /// Returns warnings about limits that the machine cannot honor.
    ///
    /// # Errors
    /// Fails if the directory cannot be used.
    pub fn divide(&mut self, servers: u64) -> Result<Vec<String>> {
        let Some(disk) = &self.disk else { return Ok(Vec::new()) };
        let machine = Machine::measure(disk)?;
        Ok(self.divide_machine(machine, servers.max(1)))
    }

    fn divide_machine(&mut self, machine: Machine, servers: u64) -> Vec<String> {
        // The workers get the other half.
        let memory_share = (machine.memory_bytes / 2 / servers).max(SERVER_BYTES_MIN);
        // To a server, a limit of 0 would mean its own default.
        let disk_share = (machine.free_disk_bytes / 10 * 9 / servers).max(1);
        let memory_bytes = self.memory_bytes.get_or_insert(memory_share).saturating_mul(servers);
        let disk_bytes = self.disk_bytes.get_or_insert(disk_share).saturating_mul(servers);
        let mut warnings = Vec::new();
        if memory_bytes > machine.memory_bytes {
            warnings.push(format!(
                "the servers on this machine may use {} MiB of memory together, but it has {} MiB, \
                 so they can be killed before a row moves to the disk; lower the limit of each",
                memory_bytes >> 20,
                machine.memory_bytes >> 20
            ));
        }
        if disk_bytes > machine.free_disk_bytes {
            warnings.push(format!(
                "the servers on this machine may use {} MiB of disk space together, but only {} \
                 MiB are free; lower the limit of each, or choose a larger disk",
                disk_bytes >> 20,
                machine.free_disk_bytes >> 20
            ));
        }
        if machine.is_disk_in_memory {
            let warning = "the servers' disk is a tmpfs, so the rows on it still take this \
                           machine's memory; choose a folder on a local SSD";
            warnings.push(warning.to_owned());
        }
        warnings
    }

    /// Returns the arguments that give a server these limits.
    #[must_use]
    pub fn server_args(&self) -> Vec<String> {
        let memory = self.memory_bytes.map(|bytes| format!("--memory-limit={bytes}"));
        let disk = self.disk.as_ref().map(|disk| format!("--disk={}", disk.display()));
        let disk_limit = disk.as_ref().and(self.disk_bytes);
        let disk_limit = disk_limit.map(|bytes| format!("--disk-limit={bytes}"));
        [memory, disk, disk_limit].into_iter().flatten().collect()
    }
}

/// A value of 0 stands for the default, as it does for a server.
fn bytes_from_env(name: &str) -> Result<Option<u64>> {
    let Some(text) = env::var(name).ok().filter(|text| !text.is_empty()) else { return Ok(None) };
    let invalid = || format!("{name} must be a number of bytes, got {text:?}");
    let bytes: u64 = text.parse().with_context(invalid)?;
    Ok((bytes > 0).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const MACHINE: Machine =
        Machine { memory_bytes: 16 * GIB, free_disk_bytes: 400 * GIB, is_disk_in_memory: false };

    fn with_disk() -> Limits {
        Limits { disk: Some("/ssd".into()), ..Limits::default() }
    }

    #[test]
    fn servers_divide_the_memory_and_the_disk() {
        let mut limits = with_disk();
        assert!(limits.divide_machine(MACHINE, 4).is_empty());
        let memory = format!("--memory-limit={}", 2 * GIB);
        let disk_limit = format!("--disk-limit={}", 90 * GIB);
        assert_eq!(limits.server_args(), [memory.as_str(), "--disk=/ssd", disk_limit.as_str()]);
    }

    #[test]
    fn servers_without_a_disk_get_no_limits() {
        let mut limits = Limits::default();
        assert!(limits.divide(4).unwrap().is_empty());
        assert!(limits.server_args().is_empty());
    }

    #[test]
    fn limits_beyond_the_machine_are_kept_with_warnings() {
        let requested =
            Limits { memory_bytes: Some(5 * GIB), disk_bytes: Some(101 * GIB), ..with_disk() };
        let mut limits = requested.clone();
        assert!(limits.divide_machine(MACHINE, 3).is_empty());
        let warnings = limits.divide_machine(Machine { is_disk_in_memory: true, ..MACHINE }, 4);
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        assert_eq!(limits, requested);
    }
}
