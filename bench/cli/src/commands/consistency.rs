//! `downpour-bench consistency`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use downpour_bench::System as _;
use downpour_core::protocol::consistency::Consistency;
use downpour_local::Interrupt;
use downpour_psctl::bench::target::{Target, not_interrupted};
use downpour_psctl::cli::Exit;
use downpour_psctl::output::{self, Format, Row};
use serde::Serialize;

use crate::consistency::{self, Problem, Report, RunConfig, Stalls};
use crate::plot::{Line, Plot};
use crate::value_name;

/// Compare consistency modes with workers of different speeds.
///
/// Each step takes a fixed time, multiplied by a factor while the worker is a straggler, so the
/// benchmark measures how long workers wait for each other. Each mode trains in its own job.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  downpour-bench consistency --local                                   # no stragglers
  downpour-bench consistency --local --stalls rotating --duration 16s  # workers stall in turn
  downpour-bench consistency --local --stalls rotating --modes 'ssp(0),ssp(4)' --idle-svg idle.svg
  downpour-bench consistency --local --problem clicks --svg charts")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Consistency modes to run, in order
    #[arg(
        long,
        value_name = "MODE,...",
        value_delimiter = ',',
        default_value = "async,ssp(4),sync,sync(1),hybrid"
    )]
    modes: Vec<String>,
    /// Learning problem: least squares or click prediction
    #[arg(long, value_enum, value_name = "NAME", default_value = "squares")]
    problem: ProblemName,
    /// Straggler pattern: no worker is slow, each is slow in turn, or one is always slow
    #[arg(long, value_enum, value_name = "PATTERN", default_value = "none")]
    stalls: StallPattern,
    /// Slowdown factor for a straggler's steps
    #[arg(long, value_name = "FACTOR", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    factor: u32,
    /// Duration of each stall, with --stalls rotating
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    stall: Duration,
    /// Time between the starts of consecutive stalls, with --stalls rotating
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Number of workers
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    workers: u16,
    /// Batch size, in samples
    #[arg(long, value_name = "COUNT", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    batch: u32,
    /// Simulated compute time per step
    #[arg(long, value_name = "TIME", default_value = "50ms", value_parser = humantime::parse_duration)]
    step: Duration,
    /// Training time per mode
    #[arg(long, value_name = "TIME", default_value = "8s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Multiplier for the problem's default learning rate
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    lr_multiplier: f32,
    /// Write loss curves as SVG files to this directory
    #[arg(long, value_name = "DIR")]
    svg: Option<PathBuf>,
    /// Write an SVG chart of idle time against the bound s of the ssp(s) modes; other modes appear
    /// as horizontal lines
    #[arg(long, value_name = "FILE")]
    idle_svg: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ProblemName {
    Squares,
    Clicks,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum StallPattern {
    None,
    Rotating,
    One,
}

#[derive(Debug, Serialize)]
struct Mode(Report);

impl Row for Mode {
    const TITLES: &'static [&'static str] = &[
        "MODE",
        "STEPS/S",
        "EFFICIENCY",
        "IDLE",
        "AHEAD",
        "STALENESS",
        "DROPPED",
        "LOSS",
        "OPTIMUM",
    ];

    fn cells(&self) -> Vec<String> {
        let report = &self.0;
        let loss = report.evaluations.last().map_or(f64::NAN, |evaluation| evaluation.loss);
        vec![
            report.mode.clone(),
            format!("{:.1}", report.steps_s),
            format!("{:.1} %", 100.0 * report.steps_s / report.steps_s_max),
            format!("{:.1} %", 100.0 * report.idle),
            format!("{:.1} (max {})", report.ahead_mean, report.ahead_max),
            format!("{:.1}", report.stale_clocks),
            report.dropped.iter().sum::<u64>().to_string(),
            format!("{loss:.4}"),
            format!("{:.4}", report.optimum),
        ]
    }
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    for mode in &args.modes {
        mode.parse::<Consistency>().map_err(|error| Exit::Usage(error.to_string()))?;
    }
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let reports = args.target.with_cluster(&interrupt, |cluster| {
        let mut reports = Vec::new();
        for mode in &args.modes {
            cluster.check()?;
            print_status!("{mode}: training for {}", humantime::format_duration(args.duration));
            let training = runtime.block_on(async {
                let (peer, config) = (cluster.peer(), args.run_config(mode));
                tokio::select! {
                    report = consistency::train(&peer, &config) => report,
                    error = interrupted(&interrupt) => Err(error),
                }
            });
            reports
                .push(Mode(training.with_context(|| format!("training in mode {mode} failed"))?));
        }
        Ok(reports)
    })?;
    if let Some(dir) = &args.svg {
        draw(dir, args, &reports)?;
    }
    if let Some(path) = &args.idle_svg {
        let pattern = value_name(&args.stalls);
        save(path, &idle(&pattern, &reports))?;
    }
    output::list(format, &reports)
}

async fn interrupted(interrupt: &Interrupt) -> anyhow::Error {
    loop {
        if let Err(error) = not_interrupted(interrupt) {
            return error;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

impl Args {
    fn run_config(&self, mode: &str) -> RunConfig {
        RunConfig {
            problem: match self.problem {
                ProblemName::Squares => Problem::Squares,
                ProblemName::Clicks => Problem::Clicks,
            },
            mode: mode.to_owned(),
            stalls: match self.stalls {
                StallPattern::None => Stalls::None,
                StallPattern::Rotating => Stalls::Rotating {
                    stall_ms: self.stall.as_millis() as u64,
                    every_ms: self.every.as_millis() as u64,
                    factor: self.factor,
                },
                StallPattern::One => Stalls::One { factor: self.factor },
            },
            workers: self.workers.into(),
            batch: self.batch as usize,
            step: self.step,
            duration: self.duration,
            lr_multiplier: self.lr_multiplier,
        }
    }
}

/// Writes charts of the loss against time and against samples.
fn draw(dir: &Path, args: &Args, modes: &[Mode]) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let pattern = value_name(&args.stalls);
    let problem = value_name(&args.problem);
    let lines = |x: fn(&consistency::Evaluation) -> f64| {
        let line = |mode: &Mode| Line {
            name: mode.0.mode.clone(),
            points: mode
                .0
                .evaluations
                .iter()
                .map(|evaluation| (x(evaluation), evaluation.loss))
                .collect(),
        };
        modes.iter().map(line).collect()
    };
    let plot = |x: &str, lines| Plot {
        title: format!("{problem}, stalls: {pattern}"),
        x: x.into(),
        y: "loss".into(),
        lines,
    };
    let plots = [
        ("time", plot("seconds", lines(|evaluation| evaluation.seconds))),
        ("samples", plot("samples", lines(|evaluation| evaluation.samples as f64))),
    ];
    for (axis, plot) in plots {
        save(&dir.join(format!("{problem}-{pattern}-{axis}.svg")), &plot)?;
    }
    Ok(())
}

fn save(path: &Path, plot: &Plot) -> anyhow::Result<()> {
    fs::write(path, plot.svg()?).with_context(|| format!("cannot write {}", path.display()))?;
    print_status!("wrote {}", path.display());
    Ok(())
}

/// Returns a chart of idle time against the staleness bound.
fn idle(pattern: &str, modes: &[Mode]) -> Plot {
    let bound = |mode: &Mode| {
        let consistency: Consistency = mode.0.mode.parse().ok()?;
        Some((f64::from(consistency.bound()?), 100.0 * mode.0.idle))
    };
    let mut bounded: Vec<(f64, f64)> = modes.iter().filter_map(bound).collect();
    bounded.sort_by(|a, b| a.0.total_cmp(&b.0));
    let widest = bounded.last().map_or(1.0, |(bound, _)| *bound);
    let others = modes.iter().filter(|mode| bound(mode).is_none()).map(|mode| {
        let idle = 100.0 * mode.0.idle;
        Line { name: mode.0.mode.clone(), points: vec![(0.0, idle), (widest, idle)] }
    });
    let lines = std::iter::once(Line { name: "ssp(s)".into(), points: bounded.clone() });
    Plot {
        title: format!("worker idle time, stalls: {pattern}"),
        x: "staleness bound s (steps)".into(),
        y: "percent".into(),
        lines: lines.chain(others).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_chart_plots_ssp_by_bound_and_other_modes_flat() {
        let mode = |mode: &str, idle| {
            Mode(Report {
                problem: Problem::Squares,
                mode: mode.into(),
                stalls: Stalls::None,
                steps: Vec::new(),
                dropped: Vec::new(),
                steps_s: 1.0,
                steps_s_max: 1.0,
                idle,
                ahead_mean: 0.0,
                ahead_max: 0,
                stale_clocks: 0.0,
                optimum: 0.0,
                evaluations: Vec::new(),
            })
        };
        let modes = [mode("ssp(16)", 0.25), mode("async", 0.0), mode("ssp(0)", 0.5)];
        let plot = idle("rotating", &modes);
        let lines: Vec<_> = plot.lines.into_iter().map(|line| (line.name, line.points)).collect();
        assert_eq!(
            lines,
            [
                ("ssp(s)".to_owned(), vec![(0.0, 50.0), (16.0, 25.0)]),
                ("async".to_owned(), vec![(0.0, 0.0), (16.0, 0.0)]),
            ]
        );
    }
}
