//! The calls of Linux.

#[cfg(target_env = "gnu")]
mod aio;
mod sockets;

use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::fs::{Advice, Mode, OFlags, fadvise, fchmod, fcntl_getfl};
use rustix::net::sockopt::{set_socket_reuseaddr, set_tcp_user_timeout};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

use super::{Pages, Platform};

/// Length of the queue of a socket's pending connections.
const BACKLOG: i32 = 8;

pub(super) struct Linux;

pub(super) fn is_enabled() -> bool {
    static IS_ENABLED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("DOWNPOUR_PORTABLE").is_none_or(|value| value != "1"));
    *IS_ENABLED
}

impl Platform for Linux {
    fn boot_time(&self) -> Duration {
        super::clock(libc::CLOCK_BOOTTIME)
    }

    fn network_id(&self) -> Option<String> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let network = fs::read_link("/proc/self/ns/net").ok()?;
        Some(format!("{}/{}", boot.trim(), network.display()))
    }

    fn socket_owner(&self, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
        sockets::owner(local, remote)
    }

    fn lower_thread_priority(&self, amount: u8) {
        _ = rustix::process::nice(amount.into());
    }

    fn use_batch_scheduling(&self) {
        let parameters = libc::sched_param { sched_priority: 0 };
        // SAFETY: The call only reads `parameters`, and PID 0 is the calling thread.
        unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters) };
    }

    fn advise_pages(&self, address: usize, bytes: usize, pages: Pages) {
        let hints: &[_] = match pages {
            Pages::Small => &[libc::MADV_NOHUGEPAGE],
            Pages::Huge => &[libc::MADV_HUGEPAGE],
            Pages::Collapsed => &[libc::MADV_HUGEPAGE, libc::MADV_COLLAPSE],
        };
        for &hint in hints {
            // SAFETY: Huge-page advice does not modify memory, so any address range is safe.
            unsafe { libc::madvise(std::ptr::without_provenance_mut(address), bytes, hint) };
        }
    }

    fn evict_file(&self, file: &File) {
        _ = fadvise(file, 0, None, Advice::DontNeed);
    }

    fn reopen_uncached(&self, file: &File) -> Option<File> {
        // This path also reaches a file that has no name.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let is_writable = fcntl_getfl(file).ok()?.contains(OFlags::RDWR);
        File::options().read(true).write(is_writable).custom_flags(libc::O_DIRECT).open(path).ok()
    }

    #[cfg(target_env = "gnu")]
    fn read_together(&self, reads: &mut [crate::Read<'_>]) -> Vec<io::Result<usize>> {
        aio::read_together(reads)
    }

    fn set_tcp_timeout(&self, socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
        Ok(set_tcp_user_timeout(socket, timeout.as_millis() as u32)?)
    }

    /// A socket that is bound but does not listen blocks only the binds without `SO_REUSEADDR`.
    fn reserve_port(&self, address: SocketAddrV4) -> io::Result<OwnedFd> {
        let socket =
            socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &address)?;
        set_socket_reuseaddr(&socket, true)?;
        Ok(socket)
    }

    fn listen_in(&self, dir: &Path, name: &str) -> io::Result<UnixListener> {
        let dir = File::open(dir)?;
        let socket =
            socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        // The permissions come first, so that the socket is never accessible to others.
        fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
        bind(&socket, &SocketAddrUnix::new(short_path(&dir, name))?)?;
        listen(&socket, BACKLOG)?;
        Ok(socket.into())
    }

    fn connect_in(&self, dir: &Path, name: &str) -> io::Result<UnixStream> {
        let dir = File::open(dir)?;
        UnixStream::connect(short_path(&dir, name))
    }

    fn kill_with_parent(&self, command: &mut Command) -> bool {
        let parent = getpid();
        let before_exec = move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // If the parent died between the fork and this point, the signal would never be sent.
            if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
        };
        // SAFETY: Between fork and exec, the closure only makes system calls. It takes no lock, and
        // does not allocate, because an `io::Error` made from an errno is just a number.
        unsafe { command.pre_exec(before_exec) };
        true
    }

    fn group_members(&self, group: u32) -> Vec<u32> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_member = |stat: Stat| !stat.is_zombie && stat.group == group;
        pids.filter(|&pid| Stat::read(pid).is_some_and(is_member)).collect()
    }

    fn cpu_time(&self, pid: u32) -> Option<Duration> {
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        Some(Duration::from_secs_f64(Stat::read(pid)?.ticks as f64 / ticks_per_second))
    }
}

/// Returns a path through the directory's descriptor, which fits in the address of a socket.
fn short_path(dir: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd())
}

/// Some fields of proc_pid_stat(5).
#[derive(Debug, PartialEq)]
struct Stat {
    is_zombie: bool,
    group: u32,
    ticks: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // Field 2 is the name in parentheses, and may contain any character.
        let fields = Vec::from_iter(text.rsplit_once(") ")?.1.split(' '));
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        Some(Self {
            is_zombie: fields[0] == "Z",
            group: number(5)? as u32,
            ticks: number(14)? + number(15)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_parsed_after_any_process_name() {
        let stat = "7 (a) b (c) S 1 8 7 0 -1 4194304 100 0 0 0 31 11 0 0 20 0 1 0 5 6 7";
        assert_eq!(Stat::parse(stat), Some(Stat { is_zombie: false, group: 8, ticks: 42 }));
        assert_eq!(Stat::parse("7 (a) S 1"), None);
        assert!(Linux.cpu_time(std::process::id()).is_some());
    }
}
