//! Cleans up after killed runs, whose destructors never ran. The names of their mounts, network
//! devices and namespaces contain the id of the creating process.

use std::fs;
use std::path::Path;

use crate::{disk, hosts};

/// Removes the leftovers of dead processes, as far as permissions allow.
pub(crate) fn remove() {
    let is_gone = |process: u32| !Path::new("/proc").join(process.to_string()).exists();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for (_, at) in disk::mounted(&mounts).filter(|(process, _)| is_gone(*process)) {
        disk::unmount(&at);
    }
    for (kind, dir) in [("link", "/sys/class/net"), ("netns", "/var/run/netns")] {
        // The directory does not exist if there are no namespaces.
        let names = fs::read_dir(dir).into_iter().flatten().flatten();
        for name in names.filter_map(|entry| entry.file_name().into_string().ok()) {
            if hosts::owner_pid(&name).is_some_and(is_gone) {
                // Ignore errors: another run may have removed it first, and a veth link disappears
                // with its peer.
                _ = hosts::ip(&[kind, "del", &name]);
            }
        }
    }
}
