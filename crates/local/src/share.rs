//! The processes that one node contributes to the cluster of `psctl run`.

use crate::certs::Authority;
use crate::{Error, Limits, LocalCluster, Secret, ports, strings};

/// A node's place in a cluster of several machines.
#[derive(Clone, Debug)]
pub struct Share {
    /// The rank of the node.
    pub rank: usize,
    /// The addresses of all coordinators.
    pub coordinators: Vec<String>,
    /// The port of this node's coordinator, if it has one.
    pub coordinator_port: Option<u16>,
    /// The host to listen on.
    pub listen: String,
    /// The host at which other nodes reach this one's server.
    pub host: String,
    /// The memory and the disk of the server.
    pub limits: Limits,
}

impl LocalCluster {
    /// Makes later processes use the certificates of the run `name`.
    pub fn use_secret(&mut self, secret: &Secret, name: &str) -> anyhow::Result<()> {
        let dir = self.dir().join("certs");
        Authority::derive(self.certs.insert(dir), secret.key_of(name).as_ref())
    }

    /// Gives a cluster without processes those of a node, and does not start them.
    pub fn add_share(&mut self, share: Share) -> Result<(), Error> {
        let Share { rank, coordinators, coordinator_port, listen, host, limits } = share;
        let (coordinator_http, server_http) = self.two_addresses()?;
        if let Some(port) = coordinator_port {
            // No operator watches a run, so it must not wait forever for the last replica.
            let args = strings(&["--restore-after-ms", "60000"]);
            let address = format!("{listen}:{port}");
            let coordinator =
                self.founder(rank, &coordinators, args, &address, &coordinator_http)?;
            self.coordinators.push(coordinator);
        }
        self.advertise = coordinators;
        // Several nodes may be on one machine, which must not get both replicas of a shard.
        let zone = host.replace([':', '[', ']'], "-");
        self.server_args = [strings(&["--zone", &zone]), limits.server_args()].concat();
        let port = ports::free(1)?.remove(0);
        let at = |host: &str| format!("{host}:{}", port.number);
        self.servers.push(self.ps(rank, Some(&at(&host)), &at(&listen), &server_http)?);
        self.ports.push(port);
        Ok(())
    }
}
