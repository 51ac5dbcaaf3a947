//! `psctl table inspect`

use std::time::{Duration, UNIX_EPOCH};

use downpour_engine::RowInfo;
use serde::Serialize;

use super::selection::Selection;
use crate::commands::job;
use crate::output::{self, Format, Row, count, plural};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl table inspect ctr user ada alan
  psctl table inspect ctr user 3609194402293569455 --integers ids -o json

A table keeps the last update only with --expire-after. It keeps the count of a row's updates only \
with --eviction lfu, and that of an ID without a row only with --admit-after.")]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
}

#[derive(Serialize)]
struct Inspected {
    id: String,
    /// As Python shows it.
    key: i64,
    #[serde(flatten)]
    row: RowInfo,
}

impl Row for Inspected {
    const TITLES: &'static [&'static str] =
        &["ID", ">KEY", "ROW", ">NORM", "LAST UPDATE", ">COUNT"];

    fn cells(&self) -> Vec<String> {
        let RowInfo { exists, norm, imported, last_update, idle_runs, .. } = self.row;
        let state = match (exists, imported) {
            (false, _) => "none",
            (true, false) => "trained",
            (true, true) => "imported",
        };
        let time = last_update.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
        let time = time.map(|time| humantime::format_rfc3339_seconds(time).to_string());
        let updated = time.or_else(|| Some(format!("idle for {}", plural(idle_runs?, "run"))));
        let known = [norm.map(|norm| format!("{norm:.4}")), updated, self.row.count.map(count)];
        let first = [self.id.escape_debug().to_string(), self.key.to_string(), state.into()];
        first.into_iter().chain(known.map(|cell| cell.unwrap_or_else(|| "-".into()))).collect()
    }
}

pub(super) async fn run(Args { selection }: Args, format: Format) -> anyhow::Result<()> {
    job::find(&selection.connection.cluster().await?, &selection.job)?;
    let rows = selection.with_job(|job| {
        let (mut ids, mut keys) = (Vec::new(), Vec::new());
        selection.for_each(job, |id, key| {
            ids.push(String::from_utf8_lossy(id).into_owned());
            keys.push(key);
        })?;
        let rows = job.inspect_rows(&selection.table, &keys)?;
        let describe =
            |((id, key), row): ((_, u64), _)| Inspected { id, key: key.cast_signed(), row };
        Ok(Vec::from_iter(ids.into_iter().zip(keys).zip(rows).map(describe)))
    })?;
    output::list(format, &rows)
}
