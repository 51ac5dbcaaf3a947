//! Tells workers when to check a job's stored network (docs/internals/protocol.md 8.19).

use downpour_checkpoint::manifest::GRAPH_PROPERTY;
use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_core::id::{JobId, SessionId};

use super::{Job, State};

impl State {
    /// Updates the view after a change of the job's properties or sessions.
    pub(super) fn publish_network_check(&mut self, id: JobId) {
        let version = self.cluster.version;
        let Some(job) = self.cluster.job(id) else { return };
        let check = job.network_check();
        if check != job.view.requests.network_check {
            let view = self.job_mut(id).view_mut();
            view.requests.network_check = check;
            view.version = version;
        }
    }
}

impl Job {
    fn network_check(&self) -> NetworkCheck {
        if !self.properties.contains_key(GRAPH_PROPERTY) {
            return NetworkCheck::Unneeded;
        }
        let is_open = |session: u64| self.sessions.contains_key(&SessionId(session));
        match self.properties.get(NetworkCheck::PROPERTY).map(String::as_str) {
            None => NetworkCheck::Current,
            Some(NetworkCheck::OUTDATED) => NetworkCheck::Outdated,
            Some(session) if session.parse::<u64>().is_ok_and(is_open) => NetworkCheck::Running,
            // Another worker takes over the check of one that has ended.
            Some(_) => NetworkCheck::Requested,
        }
    }
}
