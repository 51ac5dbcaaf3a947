//! `psctl table delete`

use anyhow::Context as _;
use serde::Serialize;

use super::selection::Selection;
use crate::cli::Confirm;
use crate::commands::job;
use crate::output::{self, Format, count, plural};
use crate::plan::confirm_prompt;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl table delete ctr user ada alan
  psctl table delete ctr user --from requests.csv --integers ids --dry-run

The rows leave all replicas, also during training, and the IDs are then unseen. New events can \
bring them back. A job that has periodic checkpoints or that psctl has restored is saved, so that \
its model servers and its next run lack the rows. Older checkpoints keep them until `psctl table purge`.

Exit status: 0 success, even if no row was found, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    confirm: Confirm,
}

/// The result of a deletion.
#[derive(Serialize)]
pub(super) struct Deleted {
    job: String,
    table: String,
    /// The number of distinct IDs.
    ids: u64,
    /// The number of them that had a row.
    pub(super) rows: u64,
    /// The checkpoint that was taken afterward.
    pub(super) checkpoint: Option<String>,
    dry_run: bool,
}

impl Deleted {
    /// Returns the result that is expected for `keys`, of which `rows` have a row.
    pub(super) fn new(selection: &Selection, keys: &[u64], rows: u64, dry_run: bool) -> Self {
        let (job, table) = (selection.job.clone(), selection.table.clone());
        Self { job, table, ids: keys.len() as u64, rows, checkpoint: None, dry_run }
    }

    /// Returns the start of the question that asks for a confirmation.
    pub(super) fn question(&self) -> String {
        let Self { job, table, rows, .. } = self;
        format!("Delete {} from table {table} of job {job}", plural(count(*rows), "row"))
    }

    pub(super) fn properties(&self) -> Vec<(&'static str, String)> {
        let rows = if self.dry_run { "Rows to delete" } else { "Rows deleted" };
        let mut lines = vec![
            ("Job", self.job.clone()),
            ("Table", self.table.clone()),
            ("IDs", count(self.ids)),
            (rows, count(self.rows)),
        ];
        lines.extend(self.checkpoint.clone().map(|name| ("New checkpoint", name)));
        lines
    }
}

pub(super) async fn run(Args { selection, confirm }: Args, format: Format) -> anyhow::Result<()> {
    job::find(&selection.connection.cluster().await?, &selection.job)?;
    let deleted = selection.with_job(|job| {
        let (keys, rows) = selection.find(job)?;
        let mut deleted = Deleted::new(&selection, &keys, rows, confirm.dry_run);
        if confirm.dry_run || keys.is_empty() {
            return Ok(deleted);
        }
        if !confirm.yes {
            confirm_prompt(&format!("{}?", deleted.question()))?;
        }
        deleted.rows = job.delete_rows(&selection.table, &keys)?;
        let saved = job.checkpointer().save_periodic();
        deleted.checkpoint =
            saved.context("the rows are deleted, but a restore would bring them back")?;
        if deleted.checkpoint.is_none() {
            print_status!(
                "job {:?} has no checkpoint schedule and was not saved, so a run that resumes it \
                 has the rows again; use `psctl table purge --checkpoints LOCATION`",
                selection.job
            );
        }
        Ok(deleted)
    })?;
    output::properties(format, &deleted, |_| deleted.properties())
}
