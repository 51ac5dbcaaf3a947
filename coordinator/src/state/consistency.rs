//! The consistency modes of a job. The coordinators store them, and the job's shard 0 decides the
//! clock at which they take effect (protocol 7.6).

use downpour_core::id::{JobId, VariableId};

use super::{Outcome, Rejection, Reply, State};
use crate::state::command::ConsistencyChange;

impl State {
    /// Changes a job's consistency modes. Does nothing if they already match.
    pub(super) fn set_consistency(&mut self, id: JobId, change: ConsistencyChange) -> Outcome {
        let version = self.cluster.version;
        let view = &self.job(id)?.view;
        let known = |variable: &VariableId| view.variable(*variable).is_some();
        let (wanted, named) = match change {
            ConsistencyChange::All(all) => {
                let named = all.variables.keys().copied().collect();
                (all, named)
            }
            ConsistencyChange::Variable(variable, mode) => {
                let mut wanted = view.consistency.clone();
                wanted.variables.insert(variable, mode);
                (wanted, vec![variable])
            }
        };
        if let Some(unknown) = named.iter().find(|variable| !known(variable)) {
            let problem = format!("job {:?} has no variable {unknown}", view.spec.name);
            return Err(Rejection::NotFound(problem));
        }
        if view.consistency == wanted {
            return Ok(Reply::ViewVersion(view.version));
        }
        let name = view.spec.name.clone();
        let was = view.consistency.to_string();
        self.record_event(
            "consistency",
            format!("job {name}: consistency changed from {was} to {wanted}"),
        );
        let view = self.job_mut(id).view_mut();
        (view.consistency, view.version) = (wanted, version);
        Ok(Reply::ViewVersion(version))
    }
}
