//! `psctl local -- PROGRAM`: runs one copy of a user's program per worker.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};

use downpour_local::control::Control;
use downpour_local::{
    Error, Interrupt, LocalCluster, Process, core_share, find_executable, free_port, stop_all,
};

use super::plan::replica_warning;
use super::{Args, EVICTED, STOP_TIMEOUT, check_evicted, watch};
use crate::cli::Exit;

/// A user's command, whose executable exists.
pub(super) struct UserProgram<'a> {
    path: PathBuf,
    options: &'a Args,
}

impl<'a> UserProgram<'a> {
    /// Returns `None` if there is no command, or if it is `train` or `evaluate`.
    pub(super) fn parse(options: &'a Args) -> Result<Option<Self>, Exit> {
        let name = match options.command.first().map(String::as_str) {
            None | Some("train" | "evaluate") => return Ok(None),
            Some(name) => name,
        };
        let path = find_executable(name).ok_or_else(|| {
            Exit::Usage(if Path::new(name).is_file() {
                format!(
                    "{name:?} is a file, but not a program on PATH or the path of an executable; \
                     to run a Python script, use `-- python {name}`"
                )
            } else {
                format!(
                    "program {name:?} not found; the arguments after `--` must start with `train`, \
                     `evaluate` or a program, as in `-- python train.py`"
                )
            })
        })?;
        Ok(Some(Self { path, options }))
    }

    /// Runs the workers until all have exited, one has failed or psctl is interrupted.
    pub(super) fn run(
        &self,
        cluster: &mut LocalCluster,
        control: &mut Control,
        interrupt: &Interrupt,
    ) -> anyhow::Result<()> {
        let Args { workers: count, servers, replicas, max_restarts, .. } = *self.options;
        if let Some(warning) = replica_warning(replicas.into(), servers) {
            print_status!("{warning}");
        }
        print_status!("cluster directory: {}", cluster.dir().display());
        let port = free_port()?;
        let start = |index| {
            let env = self.environment(cluster, index, port);
            let args = &self.options.command[1..];
            cluster.run_user_program(format!("worker-{index}"), self.path.clone(), args, env)
        };
        let mut workers = (0..count).map(start).collect::<Result<Vec<_>, _>>()?;
        let mut restarts = vec![0; workers.len()];
        let mut evicted = 0;
        let result = watch(cluster, control, &mut workers, interrupt, |workers| {
            for (worker, restarts) in workers.iter_mut().zip(&mut restarts) {
                evicted += usize::from(check(worker, restarts, max_restarts, interrupt)?);
            }
            Ok(())
        });
        // Stop the workers first: without servers they would block. Their exit statuses are not
        // errors, because a program need not handle SIGTERM.
        for error in stop_all(workers.iter_mut(), STOP_TIMEOUT) {
            if let Error::ExitTimeout { name, .. } = error {
                print_status!("{name} did not exit within {STOP_TIMEOUT:?} and was killed");
            }
        }
        result?;
        anyhow::ensure!(
            evicted < workers.len(),
            "training is incomplete: every worker was evicted"
        );
        Ok(())
    }

    /// Returns the variables for the Python SDK and for `torch.distributed`.
    fn environment(
        &self,
        cluster: &LocalCluster,
        index: u16,
        port: u16,
    ) -> Vec<(&'static str, OsString)> {
        let Args { workers, servers, replicas, .. } = *self.options;
        let number = |number: u16| OsString::from(number.to_string());
        let threads = || core_share(workers.into()).to_string().into();
        vec![
            ("DOWNPOUR_COORDINATORS", cluster.coordinator_addresses().into()),
            ("DOWNPOUR_LOCAL", cluster.dir().into()),
            ("DOWNPOUR_WORKER", number(index)),
            ("DOWNPOUR_WORKERS", number(workers)),
            ("DOWNPOUR_REPLICAS", number(replicas.min(servers))),
            ("PYTHONUNBUFFERED", "1".into()),
            ("OMP_NUM_THREADS", std::env::var_os("OMP_NUM_THREADS").unwrap_or_else(threads)),
            ("RANK", number(index)),
            ("LOCAL_RANK", number(index)),
            ("WORLD_SIZE", number(workers)),
            ("LOCAL_WORLD_SIZE", number(workers)),
            ("MASTER_ADDR", "127.0.0.1".into()),
            ("MASTER_PORT", number(port)),
        ]
    }
}

/// Restarts a worker that a signal has killed, and fails if it has exited with an error or has no
/// restarts left. Returns true once per evicted worker.
fn check(
    worker: &mut Process,
    restarts: &mut u32,
    max_restarts: u32,
    interrupt: &Interrupt,
) -> Result<bool, Error> {
    let Some(status) = worker.poll()?.filter(|status| !status.success()) else { return Ok(false) };
    let name = worker.name().to_owned();
    // A service manager signals psctl and the workers at the same time.
    if interrupt.is_set() {
        return Err(Error::Interrupted);
    }
    if status.code() == Some(EVICTED) {
        return check_evicted(worker);
    }
    if status.signal().is_none() {
        return Err(Error::ProgramFailed { name, status });
    }
    if *restarts == max_restarts {
        return Err(Error::NoRestartsLeft { name, status, max_restarts });
    }
    *restarts += 1;
    print_status!("{name} was killed ({status}); restarting it ({restarts} of {max_restarts})");
    worker.start().map(|()| false)
}
