//! Saves the jobs when a cluster stops, and tells the user what is at stake and what was saved.

use std::collections::BTreeMap;

use downpour_local::LocalCluster;

use super::{QUERY_TIMEOUT, query};

#[derive(Default)]
pub(crate) struct FinalSave {
    /// The last checkpoint of each job when the stop began.
    before: Option<BTreeMap<String, String>>,
    has_failed: bool,
}

impl FinalSave {
    /// Says once what the jobs can lose, because SIGKILL would leave no time for that.
    pub(crate) fn announce(&mut self, cluster: &LocalCluster) {
        if self.before.is_none() {
            for (job, last) in self.before.insert(last_checkpoints(cluster)) {
                print_status!("stopping; if the cluster is killed first, {}", loss(job, last));
            }
        }
    }

    /// Stops this machine's servers, which save the jobs unless other servers take their shards.
    pub(crate) fn run(&mut self, cluster: &mut LocalCluster) {
        self.announce(cluster);
        for error in cluster.save_and_stop_servers() {
            self.has_failed = true;
            print_status!("psctl: {error}");
        }
    }

    /// Prints the new checkpoints, or returns what is lost. Call it after all servers have stopped.
    pub(crate) fn confirm(self, cluster: &LocalCluster) -> Result<(), String> {
        let before = self.before.unwrap_or_default();
        let mut now = before.clone();
        if !before.is_empty() {
            now.extend(last_checkpoints(cluster));
        }
        if self.has_failed {
            let losses = now.iter().map(|(job, last)| format!("; {}", loss(job, last)));
            return Err(format!("the final save has failed{}", String::from_iter(losses)));
        }
        for (job, last) in now.iter().filter(|&(job, last)| before.get(job) != Some(last)) {
            print_status!("saved job {job:?} as {last}; a run with those `checkpoints` resumes it");
        }
        Ok(())
    }
}

fn loss(job: &str, last_checkpoint: &str) -> String {
    format!("job {job:?} loses its updates since {last_checkpoint}")
}

fn last_checkpoints(cluster: &LocalCluster) -> BTreeMap<String, String> {
    let jobs = query(&cluster.coordinator_addresses(), QUERY_TIMEOUT / 5).unwrap_or_default().jobs;
    let described = jobs.into_iter().filter_map(|job| {
        let view = job.view?;
        let last = match (job.checkpoints?.complete, view.restore) {
            (Some(saved), _) => format!("{} in {}", saved.checkpoint, saved.uri),
            (None, Some(restored)) => format!("{} in {}", restored.checkpoint, restored.uri),
            (None, None) => "its start".into(),
        };
        Some((view.spec?.name, last))
    });
    described.collect()
}
