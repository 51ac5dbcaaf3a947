//! Changes to the optimizers and storage of existing variables (docs/internals/protocol.md 2.9).

use downpour_core::id::JobId;
use downpour_core::model::history::describe_changes;
use downpour_core::model::spec::Variable;

use super::jobs::check_variable_bytes;
use super::{Outcome, Rejection, Reply, State};

impl State {
    /// Replaces the settings of the given variables, provided that none has changed since the
    /// caller read it.
    pub(super) fn set_optimizers(&mut self, id: JobId, changed: Vec<Variable>) -> Outcome {
        let version = self.cluster.version;
        let view = &self.job(id)?.view;
        let name = view.spec.name.clone();
        let mut variables = view.variables.clone();
        let mut changes = Vec::new();
        for new in changed {
            let known = variables.get_mut((new.id.0 as usize).wrapping_sub(1));
            let Some(known) = known.filter(|known| known.is_same_variable(&new)) else {
                let problem = format!("job {name:?} has no such variable as {:?}", new.spec.name);
                return Err(Rejection::NotFound(problem));
            };
            if known.history.revision != new.history.revision {
                let problem =
                    format!("variable {:?} was changed concurrently; retry", new.spec.name);
                return Err(Rejection::Conflict(problem));
            }
            let new = known.revised(new);
            changes.push((std::mem::replace(known, new.clone()), new));
        }
        check_variable_bytes(&name, &variables)?;
        for line in describe_changes(&changes) {
            self.record_event("optimizer", format!("job {name}: {line}"));
        }
        let view = self.job_mut(id).view_mut();
        (view.variables, view.version) = (variables, version);
        Ok(Reply::ViewVersion(version))
    }

    /// Applies `change` to every variable, and gives those that it changes a new revision.
    pub(super) fn revise_variables(&mut self, id: JobId, change: impl Fn(&mut Variable)) {
        let version = self.cluster.version;
        let view = self.job_mut(id).view_mut();
        for variable in &mut view.variables {
            let mut new = variable.clone();
            change(&mut new);
            if new != *variable {
                (*variable, view.version) = (variable.revised(new), version);
            }
        }
    }
}
