//! Runs one copy of a program per worker, and supervises the copies.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_local::control::Control;
use downpour_local::workers::{Launch, WorkerFiles};
use downpour_local::{
    Error, Interrupt, LocalCluster, Process, binary, core_share, find_executable, free_port,
    stop_all,
};

use super::{Args, POLL_INTERVAL, STOP_TIMEOUT, supervise};
use crate::cli::Exit;

/// The program that runs the commands `train` and `evaluate`.
const WORKER: &str = "downpour-worker";
/// Exit status of a worker that `psctl worker evict` has evicted.
const EVICTED: i32 = 76;

/// What the command after `--` does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Train,
    Evaluate,
    /// The user's own program.
    User,
}

/// A command whose executable exists.
pub(super) struct Program<'a> {
    pub(super) kind: Kind,
    /// The number of copies.
    pub(super) workers: u16,
    path: PathBuf,
    args: Vec<String>,
    options: &'a Args,
}

/// The cost of a run, without a final evaluation.
#[derive(Default)]
pub(super) struct Cost {
    pub(super) wall: Duration,
    /// CPU time of the workers and the cluster.
    pub(super) cpu: Duration,
}

impl<'a> Program<'a> {
    /// Returns `None` if there is no command.
    pub(super) fn find(options: &'a Args) -> anyhow::Result<Option<Self>> {
        let Some((name, args)) = options.command.split_first() else { return Ok(None) };
        let (kind, workers) = match name.as_str() {
            "train" => (Kind::Train, options.workers),
            "evaluate" => (Kind::Evaluate, 1),
            _ => (Kind::User, options.workers),
        };
        if kind == Kind::User {
            let path = find_executable(name).ok_or_else(|| not_found(name))?;
            return Ok(Some(Self { kind, workers, path, args: args.to_vec(), options }));
        }
        let path = binary(WORKER, options.bin_dir.as_deref())?;
        let args = [&[name.clone(), "--local".into()], args].concat();
        let program = Self { kind, workers, path, args, options };
        program.check_options()?;
        Ok(Some(program))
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
    pub(super) fn run(
        &self,
        cluster: &mut LocalCluster,
        control: &mut Control,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Cost> {
        let started = Instant::now();
        let cpu_before = cluster.cpu();
        let files = WorkerFiles::new(cluster.dir());
        let port = free_port()?;
        let start = |index| {
            let env = self.environment(cluster, index, port);
            cluster.run_user_program(format!("worker-{index}"), self.path.clone(), &self.args, env)
        };
        let mut workers = (0..self.workers).map(start).collect::<Result<Vec<_>, _>>()?;
        let mut restarts = vec![0; workers.len()];
        let mut evicted = 0;
        let mut cost = Cost::default();
        let mut is_training = true;
        let mut watch = || loop {
            supervise(cluster, control)?;
            for (worker, restarts) in workers.iter_mut().zip(&mut restarts) {
                evicted += usize::from(self.check(worker, restarts, interrupt)?);
            }
            if is_training {
                let cpu = cluster.cpu() + workers.iter().map(Process::cpu).sum::<Duration>();
                cost = Cost { wall: started.elapsed(), cpu: cpu.saturating_sub(cpu_before) };
                is_training = !files.has_evaluation_started();
            }
            if !workers.iter().any(Process::is_running) {
                return Ok(());
            }
            if interrupt.is_set() {
                return Err(Error::Interrupted);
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
        result?;
        ensure!(evicted < workers.len(), "training is incomplete: every worker was evicted");
        Ok(cost)
    }

    /// Returns the variables for Downpour's workers and for `torch.distributed`.
    fn environment(
        &self,
        cluster: &LocalCluster,
        worker: u16,
        port: u16,
    ) -> Vec<(&'static str, OsString)> {
        let Args { servers, replicas, .. } = *self.options;
        let workers = self.workers;
        let launch = Launch {
            coordinators: cluster.coordinator_addresses(),
            dir: cluster.dir().to_owned(),
            worker,
            workers,
            servers,
            replicas: replicas.min(servers),
        };
        let number = |number: u16| OsString::from(number.to_string());
        let threads = || core_share(workers.into()).to_string().into();
        let mut env = launch.to_env();
        env.extend([
            ("PYTHONUNBUFFERED", "1".into()),
            ("OMP_NUM_THREADS", std::env::var_os("OMP_NUM_THREADS").unwrap_or_else(threads)),
            ("RANK", number(worker)),
            ("LOCAL_RANK", number(worker)),
            ("WORLD_SIZE", number(workers)),
            ("LOCAL_WORLD_SIZE", number(workers)),
            ("MASTER_ADDR", "127.0.0.1".into()),
            ("MASTER_PORT", number(port)),
        ]);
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
            return Err(Error::Interrupted);
        }
        if status.code() == Some(EVICTED) {
            print_status!("{name} was evicted and has exited");
            // Clear the exit status, so that later checks do not see it again.
            return worker.stop(Duration::ZERO).map(|()| true);
        }
        // A restarted `train --fresh` would discard what the run has trained.
        if status.signal().is_none() || self.kind != Kind::User {
            return Err(Error::ProgramFailed { name, status });
        }
        let max_restarts = self.options.max_restarts;
        if *restarts == max_restarts {
            return Err(Error::NoRestartsLeft { name, status, max_restarts });
        }
        *restarts += 1;
        print_status!("{name} was killed ({status}); restarting it ({restarts} of {max_restarts})");
        worker.start().map(|()| false)
    }
}

fn not_found(name: &str) -> Exit {
    Exit::Usage(if Path::new(name).is_file() {
        format!(
            "{name:?} is a file, but not a program on PATH or the path of an executable; to run a \
             Python script, use `-- python {name}`"
        )
    } else {
        format!(
            "program {name:?} not found; the arguments after `--` must start with `train`, \
             `evaluate` or a program, as in `-- python train.py`"
        )
    })
}
