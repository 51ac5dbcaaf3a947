//! Prints data to stdout as a table or as JSON.

mod rows;

use std::fmt::Display;
use std::io::{self, Write as _};

use comfy_table::{CellAlignment, Table, presets};
use downpour_proto::status::Disk;
use serde::Serialize;

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable table
    #[default]
    Table,
    /// One JSON value, with unrounded numbers
    Json,
}

/// A value that prints as one table row. Columns whose title starts with `>` are right-aligned.
pub trait Row {
    /// The column titles.
    const TITLES: &'static [&'static str];
    /// Returns one value per column.
    fn cells(&self) -> Vec<String>;
}

/// Prints a list as a table or as a JSON array.
pub fn list<R: Row + Serialize>(format: Format, rows: &[R]) -> anyhow::Result<()> {
    match format {
        Format::Json => json(&rows),
        Format::Table => line(&table(R::TITLES, rows.iter().map(Row::cells))),
    }
}

/// Renders the disks of the named servers after an empty line, or nothing if none has a disk.
pub(crate) fn disks<'a>(servers: impl Iterator<Item = (&'a str, Option<Disk>)>) -> String {
    let disks = Vec::from_iter(servers.filter_map(|(name, disk)| Some((name, disk?))));
    if disks.is_empty() {
        return String::new();
    }
    format!("\n\n{}", table(<(&str, Disk)>::TITLES, disks.iter().map(Row::cells)))
}

/// Prints one value as a line per property or as a JSON object.
pub fn properties<T: Serialize>(
    format: Format,
    value: &T,
    properties: impl FnOnce(&T) -> Vec<(&str, String)>,
) -> anyhow::Result<()> {
    match format {
        Format::Json => json(value),
        Format::Table => {
            let rows =
                properties(value).into_iter().map(|(name, value)| vec![format!("{name}:"), value]);
            line(&table(&[], rows))
        }
    }
}

/// Renders a table as text.
pub fn table(titles: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if !titles.is_empty() {
        table.set_header(titles.iter().map(|title| title.trim_start_matches('>')));
    }
    table.add_rows(rows);
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if titles.get(index).is_some_and(|title| title.starts_with('>')) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// The result of a command that changes state.
#[derive(Debug, Serialize)]
pub(crate) struct Change {
    pub(crate) noun: &'static str,
    pub(crate) name: String,
    pub(crate) verb: &'static str,
    /// False if the object was already in the requested state.
    pub(crate) changed: bool,
    /// True if the change was not applied.
    pub(crate) dry_run: bool,
}

/// Prints `change` in JSON mode. Table mode prints nothing, because the command has already
/// reported to stderr.
pub(crate) fn changed(format: Format, change: &Change) -> anyhow::Result<()> {
    match format {
        Format::Json => json(change),
        Format::Table => Ok(()),
    }
}

/// Prints `value` as indented JSON.
pub fn json<T: Serialize>(value: &T) -> anyhow::Result<()> {
    line(&serde_json::to_string_pretty(value)?)
}

/// Prints `text` and a newline.
pub fn line(text: &str) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()?;
    Ok(())
}

/// Returns true if stdout was closed, as in `psctl … | head`, which is not a failure.
pub(crate) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Formats a size, such as `12.3 MiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}

/// Formats a share from 0 to 1, such as `97.5 %`.
pub(crate) fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".to_owned(), |share| format!("{:.1} %", 100.0 * share))
}

/// Formats a latency, such as `1.2 ms`.
pub(crate) fn latency(seconds: Option<f64>) -> String {
    match seconds {
        None => "-".to_owned(),
        Some(seconds) if seconds < 1e-3 => format!("{:.0} us", seconds * 1e6),
        Some(seconds) if seconds < 1.0 => format!("{:.1} ms", seconds * 1e3),
        Some(seconds) => format!("{seconds:.1} s"),
    }
}

/// Formats a metric or a score, such as `0.7717` or `2.50e-5`.
pub(crate) fn number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value == 0.0 || (1e-3..1e6).contains(&value.abs()) => format!("{value:.4}"),
        Some(value) => format!("{value:.2e}"),
    }
}

/// Fits a text from the data into a cell, and escapes what a terminal would take as a command.
pub(crate) fn one_line(text: &str) -> String {
    const CHARACTERS_MAX: usize = 60;
    let escaped = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    let end = text.chars().nth(CHARACTERS_MAX).map(|_| "...".to_owned());
    text.chars().take(CHARACTERS_MAX).map(escaped).chain(end).collect()
}

/// Formats a count, such as `1,234,567`.
pub(crate) fn count(count: u64) -> String {
    indicatif::HumanCount(count).to_string()
}

/// Formats a count with a noun that has a regular plural, such as `1 server` or `2 servers`.
pub fn plural(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2].map(|count| plural(count, "job")), ["0 jobs", "1 job", "2 jobs"]);
    }

    #[test]
    fn table_is_borderless_and_right_aligns_numbers() {
        let rows = [vec!["ps-0".into(), "7".into()], vec!["ps-10".into(), "1,000".into()]];
        let text = table(&["NAME", ">ROWS"], rows.into_iter());
        assert_eq!(text, "NAME    ROWS\nps-0       7\nps-10  1,000");
    }
}
