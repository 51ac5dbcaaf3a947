//! The marks of the table formats, whose data files include deleted and overwritten rows. Reading
//! those files as a plain folder would train on stale rows.

use downpour_features::{Error, Result};

use crate::source::storage::{file_name, parent};

/// What shows that a folder or a file belongs to a table.
pub(crate) enum Mark {
    /// The table's folder has this folder.
    Folder(&'static str),
    /// The table's folder has this folder, in which the function accepts the name of a file.
    FileIn(&'static str, fn(&str) -> bool),
    /// The function accepts the path of a data file, which may be far from the table's metadata.
    DataFile(fn(&str) -> bool),
}

/// A format that keeps outdated files beside the live ones.
pub(crate) struct TableFormat {
    /// What messages call a table of this format.
    pub(crate) noun: &'static str,
    /// Any one of these suffices.
    pub(crate) marks: &'static [Mark],
    /// How to get the live rows, or `None` if Downpour finds them from the table's folder.
    fix: Option<&'static str>,
}

const WRITE_CURRENT_ROWS: &str = "write its current rows to a Parquet folder or a Delta table";

/// The first format that matches applies, because a table can also publish metadata in others.
pub(crate) static TABLE_FORMATS: [TableFormat; 5] = [
    TableFormat { noun: "a Delta table", marks: &[Mark::Folder("_delta_log")], fix: None },
    TableFormat {
        noun: "an Apache Hudi table",
        marks: &[Mark::Folder(".hoodie")],
        fix: Some(WRITE_CURRENT_ROWS),
    },
    TableFormat {
        noun: "an Apache Paimon table",
        marks: &[
            Mark::FileIn("schema", |name| is_numbered(name, "schema-")),
            Mark::DataFile(is_paimon_file),
        ],
        fix: Some(WRITE_CURRENT_ROWS),
    },
    TableFormat {
        noun: "an Apache Iceberg table",
        marks: &[Mark::FileIn("metadata", |name| name.contains(".metadata.json"))],
        fix: Some("name its current metadata file, or use iceberg://CATALOG/NAMESPACE.TABLE"),
    },
    TableFormat {
        noun: "a DuckLake table",
        marks: &[Mark::DataFile(is_ducklake_file)],
        fix: Some("write its current rows to a Parquet folder with DuckDB's COPY"),
    },
];

impl TableFormat {
    /// Returns the format that the path of a data file gives away, if any.
    pub(crate) fn of_file(path: &str) -> Option<&'static Self> {
        let is_on_path = |mark: &Mark| matches!(mark, Mark::DataFile(accepts) if accepts(path));
        TABLE_FORMATS.iter().find(|format| format.marks.iter().any(is_on_path))
    }

    /// Fails for `path`, which belongs to a table, unless Downpour can find the live rows.
    pub(crate) fn require_readable(&self, path: &str) -> Result<()> {
        let Some(fix) = self.fix else { return Ok(()) };
        let noun = self.noun;
        let reason = format!(
            "this belongs to {noun}, whose data files include deleted and overwritten rows; {fix}"
        );
        Err(Error::file(path, reason))
    }
}

fn is_numbered(name: &str, prefix: &str) -> bool {
    name.strip_prefix(prefix).is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Paimon names a file `bucket-N/data-UUID-N.FORMAT`, or `changelog-` in place of `data-`.
fn is_paimon_file(path: &str) -> bool {
    const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];
    let folder = file_name(parent(path).unwrap_or_default());
    let mut words = file_name(path).split('-');
    is_numbered(folder, "bucket-")
        && matches!(words.next(), Some("data" | "changelog"))
        && words.take(UUID_GROUPS.len()).map(str::len).eq(UUID_GROUPS)
}

fn is_ducklake_file(path: &str) -> bool {
    let name = file_name(path);
    name.starts_with("ducklake-") && name.ends_with(".parquet")
}
