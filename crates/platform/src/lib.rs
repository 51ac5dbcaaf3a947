//! What a process needs from its platform: the system calls that only Linux has, and TLS.
//!
//! Every method of [`Platform`] has a default that needs only POSIX, and Linux overrides it. With
//! `DOWNPOUR_PORTABLE=1`, Linux uses the defaults too, so that they can be tested there.

#[cfg(target_os = "linux")]
mod linux;
pub mod peers;
mod reads;

use std::fs::{self, File, Permissions};
use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};

pub use self::reads::{BLOCK_BYTES, Read, aligned_buffer};

/// Returns the platform of this process.
#[must_use]
pub fn platform() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if linux::is_enabled() {
        return &linux::Linux;
    }
    &Portable
}

/// Makes ring the process's TLS implementation, unless it already has one.
///
/// Call this before building a `reqwest` client, or a library that builds one. `reqwest` is
/// compiled without a provider, and panics without one even for plain HTTP.
pub fn install_crypto_provider() {
    // This fails only if there is a provider already.
    _ = rustls::crypto::ring::default_provider().install_default();
}

struct Portable;

impl Platform for Portable {}

/// The pages that a range of memory should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    Small,
    /// Huge pages for the parts that have not been written yet.
    Huge,
    /// Huge pages for all parts, which may copy them.
    Collapsed,
}

/// What differs between operating systems. A hint that is unavailable costs only speed.
pub trait Platform: Sync {
    /// Returns the time of a monotonic clock that counts sleep, as `CLOCK_MONOTONIC` does on macOS.
    fn boot_time(&self) -> Duration {
        clock(libc::CLOCK_MONOTONIC)
    }

    /// Identifies the network stack until the next boot, if the system can.
    fn network_id(&self) -> Option<String> {
        None
    }

    /// Raises the nice value of the calling thread. POSIX would apply it to the whole process.
    fn lower_thread_priority(&self, _amount: u8) {}

    /// Hints that the calling thread should not preempt another when it wakes up.
    fn use_batch_scheduling(&self) {}

    /// Hints at the pages for an aligned range of addresses, which need not be mapped.
    fn advise_pages(&self, _address: usize, _bytes: usize, _pages: Pages) {}

    /// Hints that a file's modified pages should be written, and its others evicted from the cache.
    fn evict_file(&self, _file: &File) {}

    /// Opens `file` again to bypass the page cache, if its file system can. Reads and writes must
    /// then be aligned to [`BLOCK_BYTES`].
    fn reopen_uncached(&self, _file: &File) -> Option<File> {
        None
    }

    /// Makes all `reads` at once. Returns the number of bytes or the error of each.
    fn read_together(&self, reads: &mut [Read<'_>]) -> Vec<io::Result<usize>> {
        reads::read_on_threads(reads)
    }

    /// Closes a TCP connection once data has been unacknowledged for `timeout`, if the system can.
    fn set_tcp_timeout(&self, _socket: BorrowedFd<'_>, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }

    /// Returns the user who has the TCP socket at `local` that is connected to `remote`. Returns
    /// `None` if no process of this machine has it open, or if the system does not tell.
    fn socket_owner(&self, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
        peers::owner_by_lsof(local, remote)
    }

    /// Keeps other callers from reserving a free TCP port until the result is dropped. A server can
    /// still listen on it.
    fn reserve_port(&self, address: SocketAddrV4) -> io::Result<OwnedFd> {
        // BSD does not let a server bind next to another TCP socket, so the UDP port is the lock.
        let lock = UdpSocket::bind(address)?;
        TcpListener::bind(address)?;
        Ok(lock.into())
    }

    /// Creates the socket `name` in `dir`, for this user only. Without Linux, its path is limited
    /// to about 100 bytes.
    fn listen_in(&self, dir: &Path, name: &str) -> io::Result<UnixListener> {
        let path = dir.join(name);
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    /// Connects to a socket of [`Platform::listen_in`].
    fn connect_in(&self, dir: &Path, name: &str) -> io::Result<UnixStream> {
        UnixStream::connect(dir.join(name))
    }

    /// Makes the system kill the child when the thread that spawns it ends. Returns false if the
    /// system cannot.
    fn kill_with_parent(&self, _command: &mut Command) -> bool {
        false
    }

    /// Returns the IDs of the processes in a process group, without zombies.
    fn group_members(&self, group: u32) -> Vec<u32> {
        let listed = Command::new("ps").args(["-A", "-opid=", "-opgid=", "-ostat="]).output();
        let listed = listed.map(|output| output.stdout).unwrap_or_default();
        let member = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [pid, own, state] if own.parse() == Ok(group) && !state.starts_with('Z') => {
                pid.parse().ok()
            }
            _ => None,
        };
        String::from_utf8_lossy(&listed).lines().filter_map(member).collect()
    }

    /// Returns the user plus system CPU time of a running or unreaped process, if it is known.
    fn cpu_time(&self, _pid: u32) -> Option<Duration> {
        None
    }
}

/// Calls libc and not rustix, because the simulation intercepts only libc.
fn clock(id: libc::clockid_t) -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for writes.
    unsafe { libc::clock_gettime(id, &raw mut now) };
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
}

/// Starts to read the pages of `mapped`, which is a part of a mapped file, and does not wait.
pub fn will_need<T>(mapped: &[T]) {
    if mapped.is_empty() {
        return;
    }
    let start = mapped.as_ptr().cast::<libc::c_void>().cast_mut();
    let offset = start.addr() % rustix::param::page_size();
    let length = offset + size_of_val(mapped);
    // SAFETY: This advice changes no memory. If it fails, the pages are read when they are used.
    unsafe { libc::madvise(start.wrapping_byte_sub(offset), length, libc::MADV_WILLNEED) };
}

/// Returns true if few enough files were open before `file` that it may stay open as a mere aid.
#[must_use]
pub fn is_spare(file: &File) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // A new descriptor has the lowest number that is free.
    u64::from(file.as_raw_fd().cast_unsigned()) < limit / 4
}

/// Returns the bytes of memory that this process may use: the machine's, or its cgroup's limit.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    machine_memory().into_iter().chain(cgroup_limit()).min()
}

/// Returns the lowest limit of this process's group and its ancestors; see cgroups(7).
fn cgroup_limit() -> Option<u64> {
    let limit = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
        let root = Path::new("/sys/fs/cgroup").join(controllers);
        let read =
            |group| fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok();
        Path::new(group).ancestors().filter_map(read).min()
    };
    fs::read_to_string("/proc/self/cgroup").ok()?.lines().filter_map(limit).min()
}

fn machine_memory() -> Option<u64> {
    // SAFETY: The call has no preconditions.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    Some(u64::try_from(pages).ok()? * rustix::param::page_size() as u64)
}

/// Returns true if this process ignores `signal`.
#[must_use]
pub fn ignores_signal(signal: i32) -> bool {
    // SAFETY: Zeros are a valid action, and without a new action the call only writes `action`.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

/// Quotes `text` where needed, so that a shell reads it as one word of a command that we print.
#[must_use]
pub fn shell_word(text: impl std::fmt::Display) -> String {
    let text = text.to_string().replace('\0', "");
    shlex::try_quote(&text).map_or_else(|_| String::new(), Into::into)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::os::unix::process::CommandExt as _;

    use super::*;

    fn platforms() -> [&'static dyn Platform; 2] {
        [platform(), &Portable]
    }

    #[test]
    fn a_reserved_port_admits_a_server_but_no_reservation() {
        for platform in platforms() {
            let mut addresses =
                (9000..10_000).map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
            let (address, _reserved) = addresses
                .find_map(|address| Some((address, platform.reserve_port(address).ok()?)))
                .unwrap();
            assert!(platform.reserve_port(address).is_err());
            TcpListener::bind(address).unwrap();
        }
    }

    #[test]
    fn a_socket_is_private_and_reachable() {
        let dir = std::env::temp_dir();
        let name = format!("downpour-{}.sock", std::process::id());
        for platform in platforms() {
            let _listener = platform.listen_in(&dir, &name).unwrap();
            platform.connect_in(&dir, &name).unwrap();
            assert_eq!(dir.join(&name).metadata().unwrap().permissions().mode() & 0o777, 0o600);
            fs::remove_file(dir.join(&name)).unwrap();
        }
    }

    #[test]
    fn a_group_has_its_leader_until_that_exits() {
        let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        let id = child.id();
        let members = || platforms().map(|platform| platform.group_members(id));
        let before = members();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(before, [[id], [id]]);
        assert!(members().concat().is_empty());
    }

    #[test]
    fn rust_ignores_sigpipe_but_not_sigterm() {
        assert!(ignores_signal(libc::SIGPIPE) && !ignores_signal(libc::SIGTERM));
    }
}
