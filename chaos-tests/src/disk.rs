//! Disk faults: small file systems that can be filled, and file corruption.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Size of a small disk: several times the size of a coordinator's log in one run.
const SIZE: &str = "128m";
const BALLAST: &str = "ballast";
/// Prefix of the mount source name. It is followed by the id of the process that created the mount.
const SOURCE: &str = "downpour-chaos-";

/// A small tmpfs mounted on a directory. It is unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts an empty file system at `at`.
    ///
    /// # Errors
    /// Fails if this process lacks permission to mount.
    pub fn mount(at: &Path) -> Result<Self> {
        let size = format!("size={SIZE}");
        let source = format!("{SOURCE}{}", std::process::id());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, &source]).arg(at);
        let output = mount.output().context("run mount")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "mount a small disk at {}: {stderr}", at.display());
        Ok(Self(at.to_owned()))
    }

    /// Fills the disk with a ballast file.
    ///
    /// # Errors
    /// Fails if a write fails for a reason other than a full disk.
    pub fn fill(&self) -> Result<()> {
        let mut ballast = File::create(self.0.join(BALLAST)).context("create the ballast file")?;
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![0; size];
            loop {
                match ballast.write_all(&block) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => return Err(error).context("fill a disk"),
                }
            }
        }
        Ok(())
    }

    /// Frees the space taken by [`fill`](Self::fill).
    ///
    /// # Errors
    /// Fails if the ballast file cannot be removed.
    pub fn free(&self) -> Result<()> {
        fs::remove_file(self.0.join(BALLAST)).context("remove the ballast file")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.0);
    }
}

pub(crate) fn unmount(at: &Path) {
    // Unmount lazily, because an exiting process may still have a file open.
    match Command::new("umount").arg("--lazy").arg(at).status() {
        Ok(status) if status.success() => {}
        _ => eprintln!("cannot unmount {}; run umount on it manually", at.display()),
    }
}

/// Parses a mount table (proc_pid_mounts(5)), and returns the creating process id and the path of
/// each small disk.
pub(crate) fn mounted(mounts: &str) -> impl Iterator<Item = (u32, PathBuf)> {
    mounts.lines().filter_map(|line| {
        let (source, rest) = line.split_once(' ')?;
        let (at, _) = rest.split_once(' ')?;
        let process = source.strip_prefix(SOURCE)?.parse().ok()?;
        Some((process, PathBuf::from(at.replace("\\040", " "))))
    })
}

/// Returns true if this process can mount. It tries a mount, because a container may block one that
/// the kernel's capabilities allow.
#[must_use]
pub fn may_mount() -> bool {
    let trial = std::env::temp_dir().join(format!("downpour-mount-{}", std::process::id()));
    let mounted = fs::create_dir_all(&trial).is_ok() && SmallDisk::mount(&trial).is_ok();
    // Ignore a failure to remove the empty directory.
    _ = fs::remove_dir(&trial);
    mounted
}

/// Flips one bit in the coordinator log under `directory`, at a position chosen by `draw`, and
/// returns the file's path.
///
/// # Errors
/// Fails if the log file is missing, empty or not writable.
pub fn damage(directory: &Path, draw: u64) -> Result<PathBuf> {
    let path = directory.join("log/db");
    let mut file = OpenOptions::new().read(true).write(true).open(&path);
    let file =
        file.as_mut().map_err(|error| anyhow::anyhow!("open {}: {error}", path.display()))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    // Most of the file is unused, so corrupt a nonzero byte.
    let written: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
    ensure!(!written.is_empty(), "{} is empty", path.display());
    let at = written[draw as usize % written.len()];
    file.seek(SeekFrom::Start(at as u64))?;
    file.write_all(&[bytes[at] ^ 0x40])?;
    file.sync_all()?;
    Ok(path)
}

/// Damages the rows that the server with process id `pid` has on disk. `draw` decides whether bits
/// flip or the file is cut off, which makes reads fail. Files under `spared` stay as they are.
///
/// # Errors
/// Fails if the process has no scratch file, or the file is not writable.
pub(crate) fn damage_rows(pid: u32, spared: &Path, draw: u64) -> Result<()> {
    /// Less than a row of the probe's bulk table, so that every such row is hit.
    const FLIP_INTERVAL_BYTES: usize = 236;
    let path = scratch_file(pid, spared)?;
    let file = OpenOptions::new().write(true).open(&path).context("open the scratch file")?;
    if draw.is_multiple_of(2) {
        return file.set_len(0).context("truncate the scratch file");
    }
    let mut bytes = fs::read(&path).context("read the scratch file")?;
    bytes.iter_mut().skip(2).step_by(FLIP_INTERVAL_BYTES).for_each(|byte| *byte ^= 0x40);
    file.write_all_at(&bytes, 0).context("write the scratch file")?;
    Ok(file.sync_data()?)
}

/// Returns the path under /proc of the file without a name that a process has open. A checkpoint
/// file under `spared` may have lost its name too.
fn scratch_file(pid: u32, spared: &Path) -> Result<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).context("list the open files")?;
    let is_scratch = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|file| file.is_file() && file.nlink() == 0)
            && fs::read_link(path).is_ok_and(|target| !target.starts_with(spared))
    };
    let mut paths = descriptors.flatten().map(|descriptor| descriptor.path());
    paths.find(is_scratch).with_context(|| format!("process {pid} has no scratch file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_yields_only_small_disks_with_their_owner() {
        let mounts = "proc /proc proc rw 0 0\n\
                      downpour-chaos-71 /tmp/a\\040b/coordinators/1 tmpfs rw,size=131072k 0 0\n\
                      tmpfs /tmp/downpour-chaos-72 tmpfs rw 0 0\n";
        let found: Vec<_> = mounted(mounts).collect();
        assert_eq!(found, [(71, PathBuf::from("/tmp/a b/coordinators/1"))]);
    }
}
