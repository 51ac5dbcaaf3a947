//! Adds and removes coordinators in a running test cluster.

use anyhow::{Context, Result};
use downpour_proto::v1;

use crate::cluster::TestCluster;
use crate::disk::SmallDisk;
use crate::proxy::Proxy;

impl TestCluster {
    /// Returns the index of the coordinator that advertises `address`.
    pub(crate) fn coordinator_at(&self, address: &str) -> Option<usize> {
        let coordinators = &self.processes.coordinators;
        if self.network.is_none() {
            return coordinators.iter().position(|process| process.address() == address);
        }
        let mut proxies = self.proxies.iter().take(coordinators.len());
        proxies.position(|proxy| proxy.address().to_string() == address)
    }

    fn advertised_address(&self, coordinator: usize) -> String {
        match &self.network {
            Some(_) => self.proxies[coordinator].address().to_string(),
            None => self.processes.coordinators[coordinator].address().to_owned(),
        }
    }

    /// Returns the members of the Raft group.
    pub(crate) fn members(&self) -> Result<Vec<v1::MemberView>> {
        Ok(self.runtime.block_on(self.coordinators.cluster())?.members)
    }

    /// Returns the Raft member id of a coordinator.
    pub(crate) fn member_id(&self, coordinator: usize) -> Result<u64> {
        let address = self.advertised_address(coordinator);
        let members = self.members()?;
        let member = members.iter().find(|member| member.address == address);
        Ok(member.with_context(|| format!("no member has the address {address}"))?.id)
    }

    /// Starts a new coordinator, appends it to every per-coordinator list and adds it to the group
    /// as a learner. Returns its member id.
    pub(crate) fn add_coordinator(&mut self) -> Result<u64> {
        let number = self.processes.next_coordinator();
        let at = self.processes.coordinators.len();
        let name = format!("coordinator-{number}");
        let proxy = match &self.network {
            Some(network) => Some(Proxy::in_network(network, name.clone())?),
            None => None,
        };
        if !self.disks.is_empty() {
            let directory = self.processes.subdir(&format!("coordinators/{number}"))?;
            self.disks.push(SmallDisk::mount(&directory)?);
        }
        let advertise = proxy.as_ref().map(|proxy| proxy.address().to_string());
        let process = self.processes.join_coordinator(advertise)?;
        if let Some(proxy) = proxy {
            proxy.forward_to(process.address());
            self.proxies.insert(at, proxy);
            self.move_old_proxies();
        }
        let request = v1::AddCoordinatorRequest {
            id: 0,
            address: self.advertised_address(at),
            dry_run: false,
        };
        let added = self.runtime.block_on(self.coordinators.add_coordinator(request));
        Ok(added.with_context(|| format!("add {name} to the group"))?.id)
    }

    /// Removes a member from the group. Also succeeds if it is already gone, as happens when a
    /// response is lost. The member's process exits on its own.
    pub(crate) fn remove_member(&self, id: u64) -> Result<()> {
        let request = v1::RemoveCoordinatorRequest { id, dry_run: false };
        let removed = self.runtime.block_on(self.coordinators.remove_coordinator(request));
        removed.map(drop).with_context(|| format!("remove member {id}"))
    }

    /// Stops tracking a coordinator that has been removed from the group and has exited. The proxy
    /// at its old address is redirected to another coordinator.
    pub(crate) fn forget_coordinator(&mut self, coordinator: usize) {
        let process = self.processes.detach_coordinator(coordinator);
        self.old_logs.push(process.log().to_owned());
        if self.network.is_some() {
            self.old_proxies.push(self.proxies.remove(coordinator));
        }
        if !self.disks.is_empty() {
            self.disks.remove(coordinator);
        }
        self.move_old_proxies();
    }

    /// Points each old address at an existing coordinator.
    fn move_old_proxies(&self) {
        let others = self.processes.coordinators.iter().cycle();
        for (proxy, process) in self.old_proxies.iter().zip(others) {
            proxy.move_to(process.name(), process.address());
        }
    }

    /// Makes the proxies of stopped processes refuse connections, as the processes' own ports do.
    /// Otherwise clients would connect successfully and reconnect in a loop.
    pub(crate) fn close_proxies_of_dead_processes(&self) {
        let coordinators = &self.processes.coordinators;
        let processes = coordinators.iter().chain(&self.processes.servers);
        let old = self.old_proxies.iter().zip(coordinators.iter().cycle());
        for (proxy, process) in self.proxies.iter().zip(processes).chain(old) {
            proxy.refuse_connections(!process.is_running());
        }
    }
}
