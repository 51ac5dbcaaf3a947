//! What `psctl local` and its workers tell each other.
//!
//! Every worker gets a [`Launch`] in its environment. `downpour-worker` answers with a
//! [`WorkerReport`] in the cluster's [`WorkerFiles`].

use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The place of one worker in a local cluster.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The coordinator addresses, separated by commas.
    pub coordinators: String,
    /// The cluster directory.
    pub dir: PathBuf,
    /// The index of this worker, from 0.
    pub worker: u16,
    /// The number of workers.
    pub workers: u16,
    /// The number of servers at the start.
    pub servers: u16,
    /// The default number of replicas of a new job.
    pub replicas: u16,
}

impl Launch {
    /// Returns the environment variables that describe this launch.
    #[must_use]
    pub fn to_env(&self) -> Vec<(&'static str, OsString)> {
        let number = |number: u16| OsString::from(number.to_string());
        vec![
            ("DOWNPOUR_COORDINATORS", self.coordinators.clone().into()),
            ("DOWNPOUR_LOCAL", self.dir.clone().into()),
            ("DOWNPOUR_WORKER", number(self.worker)),
            ("DOWNPOUR_WORKERS", number(self.workers)),
            ("DOWNPOUR_SERVERS", number(self.servers)),
            ("DOWNPOUR_REPLICAS", number(self.replicas)),
        ]
    }

    /// Reads the variables of [`to_env`](Self::to_env).
    ///
    /// # Errors
    /// Fails if `psctl local` has not started this process.
    pub fn from_env() -> Result<Self> {
        let get = |name: &str| {
            std::env::var_os(name).with_context(|| format!("{name} is not set; use `psctl local`"))
        };
        let number = |name: &str| -> Result<u16> {
            get(name)?.to_string_lossy().parse().with_context(|| format!("{name} is invalid"))
        };
        Ok(Self {
            coordinators: get("DOWNPOUR_COORDINATORS")?.to_string_lossy().into_owned(),
            dir: get("DOWNPOUR_LOCAL")?.into(),
            worker: number("DOWNPOUR_WORKER")?,
            workers: number("DOWNPOUR_WORKERS")?,
            servers: number("DOWNPOUR_SERVERS")?,
            replicas: number("DOWNPOUR_REPLICAS")?,
        })
    }
}

/// Returns a warning if `replicas` must be reduced to the number of servers.
#[must_use]
pub fn replica_warning(replicas: u32, servers: u16) -> Option<String> {
    (replicas > u32::from(servers)).then(|| {
        let noun = if servers == 1 { "replica" } else { "replicas" };
        format!(
            "using {servers} {noun} per shard, because {replicas} replicas need {replicas} servers"
        )
    })
}

/// What one `downpour-worker` has done. It is written after the worker has left its job.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct WorkerReport {
    /// The name of the job.
    pub job: String,
    /// The name of the directory with the training data.
    pub dataset: Option<String>,
    /// The name of the model.
    pub model: Option<String>,
    /// True if the worker has seen the end of training, and was not stopped or evicted before.
    pub finished: bool,
    /// The number of samples that the worker has trained.
    pub samples: u64,
    /// The mean number of steps whose updates a gradient missed.
    pub stale_steps: f64,
    /// The mean pipeline depth in effect.
    pub pipeline_depth: f64,
    /// The job's `RejectedKeys` at the end of this worker's training, if there were any.
    pub rejected_keys: Option<Value>,
    /// True if the worker was given test data.
    pub has_test_data: bool,
    /// The evaluation report, if this worker has evaluated the model.
    pub evaluation: Option<Map<String, Value>>,
    /// The file that `evaluate --scores` has written.
    pub scores: Option<String>,
    /// The warnings that no other worker has logged first.
    pub warnings: Vec<String>,
}

/// The files of the workers in a cluster directory.
#[derive(Clone, Debug)]
pub struct WorkerFiles {
    dir: PathBuf,
}

impl WorkerFiles {
    /// Returns the files in the cluster directory `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Returns the output directory of a worker.
    #[must_use]
    pub fn out(&self, worker: u16) -> PathBuf {
        self.dir.join(format!("workers/{worker}"))
    }

    /// Returns the log file of a worker.
    #[must_use]
    pub fn log(&self, worker: u16) -> PathBuf {
        self.dir.join(format!("logs/worker-{worker}.log"))
    }

    /// Writes the report of a worker, so that readers see all of it or nothing.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_report(&self, worker: u16, report: &WorkerReport) -> Result<()> {
        let path = self.report_path(worker);
        let write = || {
            let partial = path.with_extension("partial");
            fs::create_dir_all(self.out(worker))?;
            fs::write(&partial, serde_json::to_vec(report)?)?;
            fs::rename(&partial, &path)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the report of a worker, or `None` if it has not written one.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn report(&self, worker: u16) -> Result<Option<WorkerReport>> {
        let path = self.report_path(worker);
        let read = || match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => anyhow::Ok(Some(serde_json::from_slice(&bytes?)?)),
        };
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    fn report_path(&self, worker: u16) -> PathBuf {
        self.out(worker).join("report.json")
    }

    /// Returns true for the first of all workers that claims `what`.
    ///
    /// # Errors
    /// Fails if the claim cannot be recorded.
    pub fn claim(&self, what: &str) -> Result<bool> {
        let path = self.claim_path(what);
        let created =
            fs::create_dir_all(self.dir.join("claims")).and_then(|()| File::create_new(&path));
        match created {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            created => {
                created.map(|_| true).with_context(|| format!("cannot create {}", path.display()))
            }
        }
    }

    /// Returns true if a worker has claimed `what`.
    #[must_use]
    fn claim_path(&self, what: &str) -> PathBuf {
        let mut hasher = DefaultHasher::new();
        what.hash(&mut hasher);
        self.dir.join(format!("claims/{:016x}", hasher.finish()))
    }

    /// Records that training has ended and that the model is being evaluated.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn start_evaluation(&self) -> Result<()> {
        let path = self.dir.join("evaluating");
        fs::write(&path, "").with_context(|| format!("cannot create {}", path.display()))
    }

    /// Returns true after [`start_evaluation`](Self::start_evaluation).
    #[must_use]
    pub fn has_evaluation_started(&self) -> bool {
        self.dir.join("evaluating").exists()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_claim_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let claims = ["a", "a", "b"].map(|what| WorkerFiles::new(dir.path()).claim(what).unwrap());
        assert_eq!(claims, [true, false, true]);
    }
}
