//! Runs one copy of a program per worker, and supervises the copies.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use downpour_local::workers::{Launch, WorkerFiles};
use downpour_local::{
    Error, Interrupt, LocalCluster, Process, binary, core_share, find_executable, stop_all,
};
use rustix::process::Signal;

use super::{Args, POLL_INTERVAL, STOP_TIMEOUT};
use crate::cli::Exit;

/// The program that runs the commands `train` and `evaluate`.
const WORKER: &str = "downpour-worker";
/// Exit status of a worker that `psctl worker evict` has evicted.
const EVICTED: i32 = 76;
/// Exit status of a worker that has handled SIGTERM.
const TERMINATED: i32 = 143;

/// What the command after `--` does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Train,
    Evaluate,
    /// The user's own program.
    User,
}

/// A command whose executable exists.
pub(crate) struct Program {
    pub(super) kind: Kind,
    /// The number of copies.
    pub(super) workers: u16,
    path: PathBuf,
    args: Vec<String>,
    max_restarts: u32,
    /// The signals with which schedulers warn of the end, and whether the workers are due one.
    warnings: [(Signal, Arc<AtomicBool>); 2],
}

/// The place of this machine's workers in the cluster.
pub(crate) struct Placement {
    pub(crate) node: u16,
    pub(crate) nodes: u16,
    pub(crate) servers: u16,
    pub(crate) replicas: u16,
    /// The host and the port for `torch.distributed`.
    pub(crate) master: (String, u16),
    /// Whether the same command is expected to resume the jobs after a failure.
    pub(crate) resumes: bool,
}

/// The cost of a run, without a final evaluation.
#[derive(Default)]
pub(crate) struct Cost {
    pub(super) wall: Duration,
    /// CPU time of the workers and the cluster.
    pub(super) cpu: Duration,
}

impl Program {
    /// Returns `None` if there is no command.
    pub(super) fn find(options: &Args) -> anyhow::Result<Option<Self>> {
        let Some((name, args)) = options.command.split_first() else { return Ok(None) };
        let (kind, workers) = match name.as_str() {
            "train" => (Kind::Train, options.workers),
            "evaluate" => (Kind::Evaluate, 1),
            _ => return Self::user(name, args, options.workers, options.max_restarts).map(Some),
        };
        let path = binary(WORKER, options.bin_dir.as_deref())?;
        let args = [&[name.clone(), "--local".into()], args].concat();
        let program =
            Self { kind, workers, path, args, max_restarts: 0, warnings: catch_warnings()? };
        program.check_options()?;
        Ok(Some(program))
    }

    /// Finds the user's own program.
    pub(crate) fn user(
        name: &str,
        args: &[String],
        workers: u16,
        max_restarts: u32,
    ) -> anyhow::Result<Self> {
        let path = find_executable(name).ok_or_else(|| not_found(name))?;
        let warnings = catch_warnings()?;
        Ok(Self { kind: Kind::User, workers, path, args: args.into(), max_restarts, warnings })
    }

    /// Lets the worker check its options, which is much faster than starting the cluster.
    /// Exits the process for `--help`.
    fn check_options(&self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.path);
        command.arg("--check-options").args(&self.args).stdin(Stdio::null());
        let output =
            command.output().with_context(|| format!("cannot start {}", self.path.display()))?;
        let error = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            // The worker has printed its help.
            Some(0) if !output.stdout.is_empty() => {
                std::io::stdout().write_all(&output.stdout)?;
                std::process::exit(0)
            }
            Some(2) => {
                // The usage line would name another program than the user ran.
                let error = error.split("\n\nUsage:").next().unwrap_or_default().trim();
                bail!(Exit::Usage(error.trim_start_matches("error: ").into()))
            }
            // The dynamic loader exits with this status.
            Some(127) if error.contains("libtorch") => {
                bail!(Error::NoLibTorch { name: WORKER.into(), tail: error.into_owned() })
            }
            // Any other failure is reported when the workers start.
            _ => Ok(()),
        }
    }

    /// Runs the workers until all have exited, one has failed or psctl is interrupted.
    /// Returns the cost, and the number of workers that were not evicted.
    ///
    /// `supervise` looks after the cluster meanwhile. It is also called before an interrupt stops
    /// the workers.
    pub(crate) fn run(
        &self,
        cluster: &mut LocalCluster,
        placement: &Placement,
        interrupt: &Interrupt,
        mut supervise: impl FnMut(&mut LocalCluster) -> Result<(), Error>,
    ) -> Result<(Cost, u16), Error> {
        let started = Instant::now();
        let cpu_before = cluster.cpu();
        let files = WorkerFiles::new(cluster.dir());
        let start = |local| {
            let index = placement.node * self.workers + local;
            let env = self.environment(cluster, index, placement);
            cluster.run_user_program(format!("worker-{index}"), self.path.clone(), &self.args, env)
        };
        let mut workers = (0..self.workers).map(start).collect::<Result<Vec<_>, _>>()?;
        let mut restarts = vec![0; workers.len()];
        let mut evicted = 0;
        let mut cost = Cost::default();
        let mut is_training = true;
        let mut watch = || loop {
            let is_interrupted = interrupt.is_set();
            supervise(cluster)?;
            if is_interrupted {
                return Err(Error::Interrupted);
            }
            for (signal, is_due) in &self.warnings {
                if is_due.swap(false, Ordering::Relaxed) {
                    workers.iter().try_for_each(|worker| worker.signal(*signal))?;
                }
            }
            for (worker, restarts) in workers.iter_mut().zip(&mut restarts) {
                evicted += u16::from(self.check(worker, restarts, interrupt)?);
            }
            if is_training {
                let cpu = cluster.cpu() + workers.iter().map(Process::cpu).sum::<Duration>();
                cost = Cost { wall: started.elapsed(), cpu: cpu.saturating_sub(cpu_before) };
                is_training = !files.has_evaluation_started();
            }
            // A program may answer a signal with status 0, although it has not finished.
            if !workers.iter().any(Process::is_running) && !interrupt.is_set() {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let result = watch();
        // Stop the workers first: without servers they would block. Their exit statuses are not
        // errors, because a program need not handle SIGTERM.
        for error in stop_all(workers.iter_mut(), STOP_TIMEOUT) {
            if let Error::ExitTimeout { name, .. } = error {
                print_status!("{name} did not exit within {STOP_TIMEOUT:?} and was killed");
            }
        }
        result.map(|()| (cost, self.workers - evicted))
    }

    /// Returns the variables for Downpour's workers and for `torch.distributed`.
    fn environment(
        &self,
        cluster: &LocalCluster,
        worker: u16,
        placement: &Placement,
    ) -> Vec<(&'static str, OsString)> {
        let Placement { nodes, servers, replicas, master: (ref host, port), .. } = *placement;
        let workers = nodes * self.workers;
        let launch = Launch {
            coordinators: cluster.coordinator_addresses(),
            dir: cluster.dir().to_owned(),
            worker,
            workers,
            servers,
            replicas: replicas.min(servers),
        };
        let number = |number: u16| OsString::from(number.to_string());
        let threads = || core_share(self.workers.into()).to_string().into();
        let mut env = launch.to_env();
        env.extend([
            ("PYTHONUNBUFFERED", "1".into()),
            ("OMP_NUM_THREADS", std::env::var_os("OMP_NUM_THREADS").unwrap_or_else(threads)),
            ("RANK", number(worker)),
            ("LOCAL_RANK", number(worker % self.workers)),
            ("WORLD_SIZE", number(workers)),
            ("LOCAL_WORLD_SIZE", number(self.workers)),
            ("MASTER_ADDR", host.trim_matches(['[', ']']).into()),
            ("MASTER_PORT", number(port)),
        ]);
        env.extend(placement.resumes.then(|| ("DOWNPOUR_RESUMES", "1".into())));
        env
    }

    /// Restarts a worker that a signal has killed, and fails if it has exited with an error or has
    /// no restarts left. Returns true once per evicted worker, whose tasks the others take over.
    fn check(
        &self,
        worker: &mut Process,
        restarts: &mut u32,
        interrupt: &Interrupt,
    ) -> Result<bool, Error> {
        let Some(status) = worker.poll()?.filter(|status| !status.success()) else {
            return Ok(false);
        };
        let name = worker.name().to_owned();
        // A service manager signals psctl and the workers at the same time.
        if interrupt.is_set() {
            return Ok(false);
        }
        if status.code() == Some(EVICTED) {
            print_status!("{name} was evicted and has exited");
            // Clear the exit status, so that later checks do not see it again.
            return worker.stop(Duration::ZERO).map(|()| true);
        }
        let is_killed = status.signal().is_some() || status.code() == Some(TERMINATED);
        // A restarted `train --fresh` would discard what the run has trained.
        if !is_killed || self.kind != Kind::User {
            return Err(Error::ProgramFailed { name, status });
        }
        restart(worker, status, restarts, self.max_restarts).map(|()| false)
    }
}

/// Starts a process again that a signal has killed, if it has restarts left.
pub(crate) fn restart(
    process: &mut Process,
    status: ExitStatus,
    restarts: &mut u32,
    max_restarts: u32,
) -> Result<(), Error> {
    let name = process.name().to_owned();
    if *restarts == max_restarts {
        return Err(Error::NoRestartsLeft { name, status, max_restarts });
    }
    *restarts += 1;
    print_status!("{name} was killed ({status}); restarting it ({restarts} of {max_restarts})");
    process.start()
}

fn catch_warnings() -> std::io::Result<[(Signal, Arc<AtomicBool>); 2]> {
    let warnings = [Signal::USR1, Signal::USR2].map(|signal| (signal, Arc::default()));
    for (signal, is_due) in &warnings {
        signal_hook::flag::register(signal.as_raw(), Arc::clone(is_due))?;
    }
    Ok(warnings)
}

fn not_found(name: &str) -> Exit {
    Exit::Usage(if Path::new(name).is_file() {
        format!(
            "{name:?} is a file, but not a program on PATH or the path of an executable; to run a \
             Python script, use `-- python {name}`"
        )
    } else {
        format!(
            "program {name:?} not found; the arguments after `--` must start with a program, as \
             in `-- python train.py`, or for `psctl local` with `train` or `evaluate`"
        )
    })
}
