//! `psctl job set-consistency`

use anyhow::Context as _;
use downpour_core::id::{JobId, VariableId};
use downpour_core::protocol::consistency::{Consistency, Mode};
use serde::Serialize;

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl job set-consistency ctr 'ssp(4)'               # at most 4 steps ahead of the slowest worker
  psctl job set-consistency ctr 'sync(1)'              # synchronous, with one backup worker
  psctl job set-consistency ctr hybrid                 # sync dense variables, async tables
  psctl job set-consistency ctr async --variable item  # change only one variable

Exit status: 0 success or no change, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Job name
    name: String,
    /// Consistency mode: async, ssp(STEPS), sync, sync(BACKUP_WORKERS), hybrid or
    /// hybrid(BACKUP_WORKERS)
    mode: String,
    /// Change the mode of this variable only
    #[arg(long, value_name = "NAME")]
    variable: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Change {
    job: String,
    was: String,
    becomes: String,
    /// Whether the mode changed or, in a dry run, would change.
    changed: bool,
    dry_run: bool,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let usage_error =
        |error: downpour_core::protocol::consistency::UnknownMode| Exit::Usage(error.to_string());
    let coordinators = args.connection.coordinators()?;
    super::find(&args.connection.cluster().await?, &args.name)?;
    let view = coordinators.job(&args.name).await?;
    let desired = match &args.variable {
        None => args.mode.parse::<Consistency>().map_err(usage_error)?,
        Some(name) => {
            let invalid_variable_mode = |_| {
                let mode = &args.mode;
                let problem = format!(
                    "invalid mode {mode:?} for a variable: expected async, ssp(STEPS), sync or \
                     sync(BACKUP_WORKERS)"
                );
                Exit::Usage(problem)
            };
            let mode: Mode = args.mode.parse().map_err(invalid_variable_mode)?;
            let target = view.variables.iter().find(|variable| variable.spec.name == *name);
            let target =
                target.with_context(|| format!("job {:?} has no variable {name:?}", args.name))?;
            let mut desired = view.consistency.clone();
            desired.variables.insert(target.id, mode);
            desired
        }
    };
    let name = |id| {
        let variable = view.variables.iter().find(|variable| variable.id == id);
        variable.map_or_else(|| format!("variable {id}"), |variable| variable.spec.name.clone())
    };
    let change = Change {
        job: args.name,
        was: view.consistency.with_names(name),
        becomes: desired.with_names(name),
        changed: desired != view.consistency,
        dry_run: args.confirm.dry_run,
    };
    if change.changed && !change.dry_run {
        apply(&coordinators, view.job, &desired, args.variable.is_some(), &view.consistency)
            .await?;
    }
    output::properties(format, &change, |change| {
        vec![
            ("Job", change.job.clone()),
            ("Old mode", change.was.clone()),
            (
                if change.dry_run { "New mode (dry run)" } else { "New mode" },
                change.becomes.clone(),
            ),
        ]
    })
}

/// Applies the new modes. A single variable is updated on its own, so that concurrent changes to
/// other variables are preserved.
async fn apply(
    coordinators: &downpour_client::Coordinators,
    job: JobId,
    desired: &Consistency,
    single_variable: bool,
    was: &Consistency,
) -> anyhow::Result<()> {
    let changed = |(id, mode): &(&VariableId, &Mode)| was.variables.get(id) != Some(mode);
    match desired.variables.iter().find(changed).filter(|_| single_variable) {
        Some((variable, mode)) => coordinators.set_mode(job, *variable, *mode).await?,
        None => coordinators.set_consistency(job, desired).await?,
    };
    Ok(())
}
