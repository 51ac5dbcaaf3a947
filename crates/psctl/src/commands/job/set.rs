//! `psctl job set`

use downpour_client::{Job, Session, SessionKind, SessionOptions};
use downpour_core::model::history::describe_changes;
use downpour_core::model::optimizer::{
    Length, OptimizerKind, OptimizerOptions, ScheduleKind, ScheduleTime,
};
use downpour_core::model::pattern;
use downpour_core::model::spec::{Shape, Variable};
use serde::Serialize;

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl job set ctr --tables --lr 0.01                       # all embedding tables
  psctl job set ctr --variable 'net/*' --optimizer sgd       # keeps the weights, resets the state
  psctl job set ctr --lr-schedule cosine --lr-steps 2epochs  # the new schedule starts now
  psctl job set ctr --variable item --freeze

Settings that are not given keep their values. A change is stored in checkpoints, and lasts until a
worker starts with a different value for the same setting than the worker before it.

Exit status: 0 success or no change, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Job name
    name: String,
    /// Change only these variables, by name or by a pattern such as 'net/*' [default: all]
    #[arg(long, value_name = "PATTERN", num_args = 1.., group = "selection")]
    variable: Vec<String>,
    /// Change only the embedding tables
    #[arg(long, group = "selection")]
    tables: bool,
    /// Change only the dense variables
    #[arg(long, group = "selection")]
    dense: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Settings {
    /// Base learning rate
    #[arg(long, value_name = "RATE")]
    lr: Option<f32>,
    /// Optimizer. Another one keeps the weights, the learning rate and the decay, and resets the
    /// optimizer state
    #[arg(long, value_name = "NAME")]
    optimizer: Option<OptimizerKind>,
    /// Momentum factor of momentum, nesterov and rms-prop
    #[arg(long, value_name = "FACTOR")]
    momentum: Option<f32>,
    /// Initial value of Adagrad's sum of squared gradients
    #[arg(long, value_name = "SUM")]
    initial_accumulator: Option<f32>,
    /// The β parameter of ftrl
    #[arg(long, value_name = "BETA")]
    ftrl_beta: Option<f32>,
    /// L1 strength (λ1) of ftrl
    #[arg(long, value_name = "L1")]
    ftrl_l1: Option<f32>,
    /// Weight decay: decoupled for adam-w, λ2 for ftrl, otherwise added to the gradient
    #[arg(long)]
    decay: Option<f32>,
    /// Clip the gradient of each embedding row to this norm; 0 turns clipping off
    #[arg(long, value_name = "NORM")]
    clip_row_norm: Option<f32>,
    /// Length of the learning rate warm-up, such as 1000 (steps), 9000samples or 0.5epochs
    #[arg(long, value_name = "LENGTH")]
    warm_up: Option<Length>,
    /// Learning rate schedule after warm-up. A changed schedule starts now
    #[arg(long, visible_alias = "schedule", value_name = "NAME")]
    lr_schedule: Option<ScheduleKind>,
    /// Time between decays (step), or until the minimum rate is reached (cosine), such as 1000
    /// (steps), 9000samples or 5epochs
    #[arg(long, value_name = "LENGTH")]
    lr_steps: Option<Length>,
    /// Decay factor of the `step` schedule
    #[arg(long, value_name = "FACTOR")]
    lr_factor: Option<f64>,
    /// Final rate of the `cosine` schedule, as a fraction of the base rate
    #[arg(long, value_name = "FRACTION")]
    lr_floor: Option<f64>,
    /// Start the schedule again now
    #[arg(long)]
    restart_schedule: bool,
    /// Stop updating the variables
    #[arg(long, conflicts_with = "unfreeze")]
    freeze: bool,
    /// Resume updating the variables
    #[arg(long)]
    unfreeze: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    job: String,
    /// Whether anything changed or, in a dry run, would change.
    changed: bool,
    dry_run: bool,
    /// The variables that changed.
    variables: Vec<Change>,
}

#[derive(Debug, Serialize)]
struct Change {
    name: String,
    was: String,
    becomes: String,
    state_reset: bool,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    super::find(&args.connection.cluster().await?, &args.name)?;
    let view = coordinators.job(&args.name).await?;
    for one in &args.variable {
        let names = view.variables.iter().map(|variable| variable.spec.name.as_str());
        pattern::require_match(one, names).map_err(anyhow::Error::msg)?;
    }
    let selected = Vec::from_iter(view.variables.iter().filter(|one| args.selects(one)));
    anyhow::ensure!(!selected.is_empty(), "job {:?} has no such variables yet", args.name);
    let is_table = |one: &&Variable| matches!(one.spec.shape, Shape::Table(_));
    if args.settings.clip_row_norm.is_some() && !selected.iter().any(is_table) {
        return Err(Exit::Usage("--clip-row-norm applies only to tables".into()).into());
    }
    let options =
        SessionOptions { kind: SessionKind::Operator, ..SessionOptions::worker("psctl job set") };
    let session = Session::open(&coordinators, &Job::Existing(args.name.clone()), options).await?;
    let change = |variable: &mut Variable, now| args.change(variable, now);
    let changes = match args.confirm.dry_run {
        true => session.preview_optimizers(change).await,
        false => session.change_optimizers(change).await,
    };
    // If this fails, the session expires.
    _ = session.close().await;
    let changes = changes?;
    let change = |(old, new): &(Variable, Variable)| Change {
        name: old.spec.name.clone(),
        was: old.spec.optimizer.to_string(),
        becomes: new.spec.optimizer.to_string(),
        state_reset: old.is_reset_by(new),
    };
    let changed = !changes.is_empty();
    let dry_run = args.confirm.dry_run;
    let note = if dry_run { "\n(dry run: nothing was changed)" } else { "" };
    match format {
        Format::Json => {
            let variables = changes.iter().map(change).collect();
            output::json(&Report { job: args.name, changed, dry_run, variables })
        }
        Format::Table if changed => output::line(&(describe_changes(&changes).join("\n") + note)),
        Format::Table => {
            output::line("nothing changed: the settings are already in place or do not apply")
        }
    }
}

impl Args {
    fn selects(&self, variable: &Variable) -> bool {
        let name = &variable.spec.name;
        match variable.spec.shape {
            Shape::Table(_) if self.dense => false,
            Shape::Dense(_) if self.tables => false,
            _ => {
                self.variable.is_empty()
                    || self.variable.iter().any(|pattern| pattern::matches(pattern, name))
            }
        }
    }

    fn change(&self, variable: &mut Variable, now: ScheduleTime) -> anyhow::Result<()> {
        if !self.selects(variable) {
            return Ok(());
        }
        let set = &self.settings;
        let is_table = matches!(variable.spec.shape, Shape::Table(_));
        let options = OptimizerOptions {
            optimizer: set.optimizer,
            lr: set.lr,
            initial_accumulator: set.initial_accumulator,
            momentum: set.momentum,
            decay: set.decay,
            ftrl_beta: set.ftrl_beta,
            ftrl_l1: set.ftrl_l1,
            warm_up: set.warm_up,
            lr_schedule: set.lr_schedule,
            lr_steps: set.lr_steps,
            lr_factor: set.lr_factor,
            lr_floor: set.lr_floor,
            clip_row_norm: set
                .clip_row_norm
                .filter(|_| is_table)
                .map(|norm| (norm != 0.0).then_some(norm)),
            frozen: (set.freeze || set.unfreeze).then_some(set.freeze),
        };
        let name = variable.spec.name.clone();
        let usage = |problem| Exit::Usage(format!("variable {name:?}: {problem}"));
        variable.set_optimizer(options.apply(variable.spec.optimizer).map_err(usage)?, now);
        variable.spec.validate().map_err(|invalid| usage(invalid.to_string()))?;
        if set.restart_schedule {
            variable.restart_schedule(now);
        }
        Ok(())
    }
}
