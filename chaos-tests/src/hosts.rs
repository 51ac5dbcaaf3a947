//! Simulated hosts on one machine. Each is a network namespace with its own address and a link to a
//! shared bridge, through which this process reaches it.
//!
//! Unlike tests behind a [`proxy`](crate::proxy), tests on these hosts exercise the kernel's TCP
//! behavior when a link is down or frames are lost. Taking a link down blocks both directions. To
//! block one direction, a host is given a wrong MAC address for every peer, so its frames are
//! dropped without an error while it still receives. This works on every kernel with namespaces,
//! whereas `tc` and `iptables` filters do not.

use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::leftovers;

/// Prefix of all device and namespace names. It is followed by the id of the creating process.
const NAME_PREFIX: &str = "dp";
/// A range reserved for benchmarking (RFC 2544), so it does not conflict with real hosts.
const NETWORK: &str = "198.18";
/// A locally administered MAC address that no device has.
const UNUSED_MAC: &str = "02:00:00:00:00:01";
const PREFIX_BITS: u32 = 24;
const GATEWAY: usize = 254;

/// A set of network namespaces, removed on drop.
#[derive(Debug)]
pub struct Hosts {
    /// The name prefix, including the id of this process.
    prefix: String,
    subnet: String,
    count: usize,
}

impl Hosts {
    /// Creates `count` hosts, numbered from 0.
    ///
    /// # Errors
    /// Fails if this process may not create network namespaces, or if the machine lacks `ip` or a
    /// required device type.
    pub fn new(count: usize) -> Result<Self> {
        leftovers::remove();
        let pid = std::process::id();
        let prefix = format!("{NAME_PREFIX}{pid}");
        let subnet = format!("{NETWORK}.{}", pid % 256);
        let hosts = Hosts { prefix, subnet, count };
        let bridge = hosts.bridge();
        let own = hosts.with_prefix(&hosts.address_of(GATEWAY));
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &own, "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for host in 0..count {
            let name = hosts.name(host);
            let link = hosts.link(host);
            let address = hosts.with_prefix(&hosts.address(host));
            ip(&["netns", "add", &name])?;
            ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["link", "set", &link, "master", &bridge, "up"])?;
            ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
        }
        Ok(hosts)
    }

    /// Returns the IP address of `host`.
    #[must_use]
    pub fn address(&self, host: usize) -> String {
        self.address_of(host + 1)
    }

    /// Starts `program` on `host`, and appends its stderr to the file `log`.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn start(&self, host: usize, program: &str, args: &[String], log: &str) -> Result<Program> {
        let stderr = fs::OpenOptions::new().create(true).append(true).open(log);
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(host), program]).args(args);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr.context("open the log file")?);
        Ok(Program(command.spawn().with_context(|| format!("start {program}"))?))
    }

    /// Takes the link of `host` down if `cut_off` is true, and brings it up otherwise.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn cut_off(&self, host: usize, cut_off: bool) -> Result<()> {
        ip(&["link", "set", &self.link(host), if cut_off { "down" } else { "up" }])
    }

    /// Drops the outgoing traffic of `host` if `mute` is true, and restores it otherwise. Incoming
    /// traffic is not affected.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn mute(&self, host: usize, mute: bool) -> Result<()> {
        let name = self.name(host);
        let others = (0..self.count).filter(|&other| other != host).map(|other| other + 1);
        for other in others.chain([GATEWAY]) {
            let address = self.address_of(other);
            if mute {
                let wrong = ["lladdr", UNUSED_MAC, "nud", "permanent", "dev", "eth0"];
                ip(&[&["-n", &name, "neigh", "replace", &address][..], &wrong].concat())?;
            } else {
                ip(&["-n", &name, "neigh", "del", &address, "dev", "eth0"])?;
            }
        }
        Ok(())
    }

    fn address_of(&self, number: usize) -> String {
        format!("{}.{number}", self.subnet)
    }

    fn with_prefix(&self, address: &str) -> String {
        format!("{address}/{PREFIX_BITS}")
    }

    fn bridge(&self) -> String {
        format!("{}b", self.prefix)
    }

    fn name(&self, host: usize) -> String {
        format!("{}-{host}", self.prefix)
    }

    fn link(&self, host: usize) -> String {
        format!("{}v{host}", self.prefix)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // Ignore errors, because a device may not have been created or may already be gone.
        for host in 0..self.count {
            _ = ip(&["link", "del", &self.link(host)]);
            _ = ip(&["netns", "del", &self.name(host)]);
        }
        _ = ip(&["link", "del", &self.bridge()]);
    }
}

/// Returns the id of the process that created a device or namespace, if the name is one that
/// `Hosts` uses.
pub(crate) fn owner_pid(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(NAME_PREFIX)?;
    let (process, what) = rest.split_at(rest.find(|one: char| !one.is_ascii_digit())?);
    let host = what.strip_prefix(['v', '-']).is_some_and(|host| host.parse::<usize>().is_ok());
    (host || what == "b").then(|| process.parse().ok())?
}

/// A process running on a host. It is killed on drop.
#[derive(Debug)]
pub struct Program(Child);

impl Program {
    /// Checks that the process is still running.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn check(&mut self) -> Result<()> {
        let ended = self.0.try_wait().context("check the status of a process")?;
        ensure!(ended.is_none(), "a process exited unexpectedly: {ended:?}");
        Ok(())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

pub(crate) fn ip(args: &[&str]) -> Result<()> {
    // Retry, because the kernel deletes namespaces asynchronously and may still be busy with one
    // from the previous run.
    for attempt in 0.. {
        let output = Command::new("ip").args(args).output().context("run ip (from iproute2)")?;
        if output.status.success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(attempt < 3 && stderr.contains("busy"), "ip {}: {}", args.join(" "), stderr.trim());
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    #[test]
    fn only_harness_device_names_yield_an_owner_pid() {
        let hosts =
            Hosts { prefix: format!("{NAME_PREFIX}4711"), subnet: NETWORK.into(), count: 12 };
        // No devices were created, so skip the cleanup.
        let hosts = ManuallyDrop::new(hosts);
        for name in [hosts.bridge(), hosts.name(0), hosts.link(11)] {
            assert_eq!(owner_pid(&name), Some(4711), "{name}");
        }
        for name in ["lo", "eth0", "dp", "dp0", "dp0p1s1", "dpb", "dp1vhost0", "dummy0"] {
            assert_eq!(owner_pid(name), None, "{name}");
        }
    }
}
