//! `psctl table list` and `psctl table set`

use std::collections::BTreeMap;

use downpour_client::{Job, RowCount, Session, SessionKind, SessionOptions};
use downpour_core::model::history::describe_changes;
use downpour_core::model::pattern;
use downpour_core::model::spec::{Shape, Variable};
use futures::future::try_join_all;
use serde::Serialize;

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Format, Row, bytes, count};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl table list ctr
  psctl table list ctr -o json

The memory is that of one replica of the table, with its index and admission counters.")]
pub(crate) struct ListArgs {
    /// Job name
    job: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl table set ctr user --max-rows 1000000 --dry-run  # show how many rows would be removed
  psctl table set ctr '*' --precision bf16 --admit-after 3
  psctl table set ctr user 'C*' --expire-after 30d
  psctl table set ctr user --max-rows none               # remove the budget

Settings that are not given keep their values, and `none` restores a default. A change is stored \
in checkpoints, and lasts until a worker starts with a different value for the same setting than \
the worker before it.

Rows are removed in the background. Their age counts from when the table first had --expire-after \
in the same unit. A new --precision, or a change to or from lfu, rewrites the table while its \
shards wait.

Exit status: 0 success or no change, 1 failure, 2 usage error.")]
pub(crate) struct SetArgs {
    /// Job name
    job: String,
    /// Table names, or patterns such as 'C*'
    #[arg(value_name = "TABLE", required = true)]
    tables: Vec<String>,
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
    /// Float type of the weights and optimizer state in memory: f32 or bf16
    #[arg(long, value_name = "TYPE")]
    precision: Option<String>,
    /// Give a key a row at its Nth push, 1 to 255
    #[arg(long, value_name = "N")]
    admit_after: Option<String>,
    /// Memory for counting the keys without a row, such as 1GiB
    #[arg(long, value_name = "SIZE")]
    admission_bytes: Option<String>,
    /// Remove rows that were not updated for a time (30d, 12h) or in the last runs (7runs)
    #[arg(long, value_name = "AGE")]
    expire_after: Option<String>,
    /// Budget of each table, in rows
    #[arg(long, value_name = "ROWS")]
    max_rows: Option<String>,
    /// Budget of each table for one replica, such as 20GiB
    #[arg(long, value_name = "SIZE")]
    max_bytes: Option<String>,
    /// Which rows make room under a budget or at a server's memory limit: lru or lfu
    #[arg(long, value_name = "POLICY")]
    eviction: Option<String>,
}

#[derive(Serialize)]
struct Listed {
    name: String,
    dim: u32,
    rows: u64,
    bytes: u64,
    storage: BTreeMap<&'static str, String>,
    #[serde(skip)]
    summary: String,
}

impl Row for Listed {
    const TITLES: &'static [&'static str] = &["TABLE", ">DIM", ">ROWS", ">MEMORY", "STORAGE"];

    fn cells(&self) -> Vec<String> {
        let dim = self.dim.to_string();
        let summary = self.summary.clone();
        vec![self.name.clone(), dim, count(self.rows), bytes(self.bytes), summary]
    }
}

#[derive(Serialize)]
struct Report {
    job: String,
    /// Whether anything changed or, in a dry run, would change.
    changed: bool,
    dry_run: bool,
    /// The tables that changed.
    tables: Vec<Change>,
}

#[derive(Serialize)]
struct Change {
    name: String,
    was: String,
    becomes: String,
    /// The rows before the change.
    rows: u64,
    /// The rows that have reached the new age.
    expired: u64,
    /// The other rows that exceed the new budget.
    over_budget: u64,
}

impl Row for Change {
    const TITLES: &'static [&'static str] =
        &["TABLE", ">ROWS", ">EXPIRED", ">OVER BUDGET", ">KEPT"];

    fn cells(&self) -> Vec<String> {
        let kept = self.rows.saturating_sub(self.expired + self.over_budget);
        let counts = [self.rows, self.expired, self.over_budget, kept].map(count);
        std::iter::once(self.name.clone()).chain(counts).collect()
    }
}

/// Runs `work` with a session of the job and its tables.
async fn with_tables(
    (connection, job): (&Connection, &str),
    work: impl AsyncFnOnce(&Session, Vec<Variable>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let coordinators = connection.coordinators()?;
    crate::commands::job::find(&connection.cluster().await?, job)?;
    let mut tables = coordinators.job(job).await?.variables;
    tables.retain(|variable| matches!(variable.spec.shape, Shape::Table(_)));
    let options =
        SessionOptions { kind: SessionKind::Operator, ..SessionOptions::worker("psctl table") };
    let session = Session::open(&coordinators, &Job::Existing(job.into()), options).await?;
    let outcome = work(&session, tables).await;
    // If this fails, the session expires.
    _ = session.close().await;
    outcome
}

pub(super) async fn list(args: ListArgs, format: Format) -> anyhow::Result<()> {
    with_tables((&args.connection, &args.job), async |session, tables| {
        let counts = try_join_all(tables.iter().map(|table| session.count_rows(table))).await?;
        let listed = tables.into_iter().zip(counts).filter_map(|(Variable { spec, .. }, count)| {
            let Shape::Table(table) = spec.shape else { return None };
            Some(Listed {
                name: spec.name,
                dim: table.dim,
                rows: count.rows,
                bytes: count.bytes,
                storage: table.storage.settings().into(),
                summary: table.storage.to_string(),
            })
        });
        output::list(format, &Vec::from_iter(listed))
    })
    .await
}

pub(super) async fn set(args: SetArgs, format: Format) -> anyhow::Result<()> {
    with_tables((&args.connection, &args.job), async |session, tables| {
        for one in &args.tables {
            let names = tables.iter().map(|table| table.spec.name.as_str());
            pattern::require_match(one, names).map_err(anyhow::Error::msg)?;
        }
        let change = |variable: &mut Variable, _| args.change(variable);
        let changes = session.preview_optimizers(change).await?;
        let counts = try_join_all(changes.iter().map(|(_, new)| session.count_rows(new))).await?;
        for ((old, new), count) in changes.iter().zip(&counts) {
            let budget = new.spec.row_budget().unwrap_or(u64::MAX);
            anyhow::ensure!(
                count.pinned <= budget || old.spec.row_budget() == Some(budget),
                "table {:?} has {} imported or frozen rows, which are never evicted, but the \
                 budget is {budget} rows; choose a larger one",
                new.spec.name,
                count.pinned
            );
        }
        let describe = |((old, new), count): (&(Variable, Variable), RowCount)| Change {
            name: old.spec.name.clone(),
            was: old.spec.storage().to_string(),
            becomes: new.spec.storage().to_string(),
            rows: count.rows,
            expired: count.expired,
            over_budget: count.over_budget,
        };
        let tables = Vec::from_iter(changes.iter().zip(counts).map(describe));
        let removed: u64 = tables.iter().map(|table| table.expired + table.over_budget).sum();
        let changed = !changes.is_empty();
        let dry_run = args.confirm.dry_run;
        if !dry_run {
            if removed > 0 && !args.confirm.yes {
                let question = format!("Remove {} rows from job {}?", count(removed), args.job);
                crate::plan::confirm_prompt(&question)?;
            }
            session.change_optimizers(change).await?;
        }
        match format {
            Format::Json => {
                output::json(&Report { job: args.job.clone(), changed, dry_run, tables })
            }
            Format::Table if changed => {
                let rows = output::table(Change::TITLES, tables.iter().map(Row::cells));
                let note = if dry_run { "\n(dry run: nothing was changed)" } else { "" };
                output::line(&format!("{}\n\n{rows}{note}", describe_changes(&changes).join("\n")))
            }
            Format::Table => output::line("nothing changed: the settings are already in place"),
        }
    })
    .await
}

impl SetArgs {
    fn change(&self, variable: &mut Variable) -> anyhow::Result<()> {
        let name = &variable.spec.name;
        let set = &self.settings;
        if !self.tables.iter().any(|one| pattern::matches(one, name)) {
            return Ok(());
        }
        let given = [
            ("precision", &set.precision),
            ("admit_after", &set.admit_after),
            ("admission_bytes", &set.admission_bytes),
            ("expire_after", &set.expire_after),
            ("max_rows", &set.max_rows),
            ("max_bytes", &set.max_bytes),
            ("eviction", &set.eviction),
        ];
        let given = given.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let storage = variable.spec.storage().with(given);
        variable
            .set_storage(storage.map_err(|error| Exit::Usage(format!("table {name:?}: {error}")))?);
        Ok(())
    }
}
