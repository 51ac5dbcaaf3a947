//! Keeps the settings of a newer client from servers that would ignore them
//! (docs/internals/protocol.md 1.8).

use downpour_proto::Invalid;
use downpour_proto::transport::group::PROTOCOL_VERSION;

use super::command::{Command, Origin};
use super::{Outcome, Rejection, State};

/// The protocol of the release with format version 1. The release with format version 2 says 1.
const FIRST_RELEASE: u32 = 2;

/// Fails if a command or a snapshot may have fields that this coordinator would ignore or misread.
pub(super) fn check_readable(version: u32) -> Result<(), Invalid> {
    let problem = if version == FIRST_RELEASE {
        "is that of format version 1, which this coordinator cannot read; upgrade all clients, \
         start the coordinators on empty data directories, and restore each job with `psctl \
         checkpoint restore`"
            .into()
    } else if version > PROTOCOL_VERSION {
        format!(
            "is {version}, but this coordinator knows only version {PROTOCOL_VERSION} and would \
             ignore the settings of a newer release; upgrade the cluster before its clients"
        )
    } else {
        return Ok(());
    };
    Err(Invalid::new("protocol_version", problem))
}

impl State {
    /// Like [`State::apply`], for a command that a client may have asked for.
    pub fn apply_from(&mut self, origin: &Origin, index: u64, command: Command) -> Outcome {
        let version = origin.protocol_version;
        if let Err(rejection) = self.check_servers_know(version) {
            self.skip(index);
            return Err(rejection);
        }
        let reply = self.apply_for(&origin.caller, index, command)?;
        self.cluster.protocol_version = self.cluster.protocol_version.max(version);
        Ok(reply)
    }

    fn check_servers_know(&self, version: u32) -> Result<(), Rejection> {
        if version <= self.cluster.protocol_version {
            return Ok(());
        }
        // A dead server returns without registering again if it still has replicas.
        let old = self.cluster.nodes.values().find(|node| {
            node.protocol_version < version
                && (node.view.alive || self.cluster.has_replicas(node.view.server))
        });
        let Some(old) = old else { return Ok(()) };
        Err(Rejection::FailedPrecondition(format!(
            "server {} has protocol version {} and would ignore settings of this client, which has \
             {version}; upgrade the cluster before its clients",
            old.view.name, old.protocol_version
        )))
    }

    /// Refuses a server that is older than a client which has already changed the cluster.
    pub(super) fn check_server_version(&self, name: &str, version: u32) -> Result<(), Rejection> {
        let used = self.cluster.protocol_version;
        if version >= used {
            return Ok(());
        }
        Err(Rejection::FailedPrecondition(format!(
            "server {name} has protocol version {version} and would ignore settings of version \
             {used}, which the cluster's clients have used; upgrade the server"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{Body, Registration};
    use crate::state::tests::{job_spec, registration};

    fn apply(state: &mut State, protocol_version: u32, command: Command) -> Outcome {
        let origin = Origin { protocol_version, ..Origin::default() };
        state.apply_from(&origin, state.cluster.version + 1, command)
    }

    fn register(state: &mut State, number: u32, protocol_version: u32) -> Outcome {
        let server = registration(number, state.cluster.version);
        let server = Registration { protocol_version, exclusive_name: true, ..server };
        apply(state, 0, Command::RegisterServer(server))
    }

    #[test]
    fn newer_client_waits_for_all_servers_and_bars_older_ones() {
        let state = &mut State::default();
        let create = |name| Command::CreateJob(job_spec(name, 1, 1));
        register(state, 0, 1).unwrap();
        register(state, 1, 2).unwrap();
        apply(state, 1, create("old")).unwrap();
        let refused = apply(state, 2, create("new")).unwrap_err().to_string();
        assert!(refused.starts_with("server ps-0 has protocol version 1"), "{refused}");
        assert_eq!(state.cluster.jobs.len(), 1);

        // A rolling upgrade can be undone until a newer client has changed something.
        for version in [2, 1, 2] {
            register(state, 0, version).unwrap();
        }
        apply(state, 2, create("new")).unwrap();
        apply(state, 1, create("older")).unwrap();
        assert!(matches!(register(state, 2, 1), Err(Rejection::FailedPrecondition(_))));
    }

    #[test]
    fn coordinator_refuses_newer_commands_and_snapshots() {
        for (protocol_version, is_known) in [
            (1, true),
            (FIRST_RELEASE, false),
            (PROTOCOL_VERSION, true),
            (PROTOCOL_VERSION + 1, false),
        ] {
            let delete = downpour_proto::v1::DeleteJobRequest { job: 1, ..Default::default() };
            let origin = Origin { protocol_version, ..Origin::default() };
            assert_eq!(Body::DeleteJob(delete).to_log(origin).is_ok(), is_known);
            let mut state = State::default();
            register(&mut state, 0, protocol_version).unwrap();
            apply(&mut state, protocol_version, Command::MarkDead(Vec::new())).unwrap();
            assert_eq!(State::restore(&state.snapshot()).ok(), is_known.then_some(state));
        }
    }
}
