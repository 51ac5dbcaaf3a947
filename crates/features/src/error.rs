use std::fmt;

/// An error from reading or encoding data. It names the file, row and column where applicable.
///
/// Rows are numbered from 1: by line in a text file (the header is line 1), and by row in a Parquet
/// file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The schema is inconsistent or cannot be parsed.
    #[error("schema: {0}")]
    Schema(String),
    /// A path or pattern matches no readable data.
    #[error("{path}: {reason}")]
    NoData { path: String, reason: String },
    /// The file is missing, empty, truncated or of an unknown format.
    #[error("{file}: {reason}")]
    File { file: String, reason: String },
    /// A broker, a schema registry or a bucket does not answer. The call can be repeated.
    #[error("{path}: {reason}")]
    Unavailable { path: String, reason: String },
    /// The file lacks a column that the schema uses.
    #[error("{file}: {}", missing_column(column, present, *hint))]
    MissingColumn { file: String, column: String, present: Vec<String>, hint: Option<&'static str> },
    /// A column's type cannot be converted to what the schema requires.
    #[error("{file}: column {column:?}: {reason}")]
    Column { file: String, column: String, reason: String },
    /// A row cannot be split into columns.
    #[error("{file}: row {row}: {reason}")]
    Row { file: String, row: u64, reason: String },
    /// A value is invalid.
    #[error("{file}: row {row}, column {column:?}: {reason}")]
    Value { file: String, row: u64, column: String, reason: String },
}

/// The result of reading or encoding data.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn file(file: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::File { file: file.into(), reason: reason.to_string() }
    }

    pub fn schema(reason: impl Into<String>) -> Self {
        Self::Schema(reason.into())
    }
}

fn missing_column(column: &str, present: &[String], hint: Option<&str>) -> String {
    const NAMED_MAX: usize = 60;
    let mut text = format!("no column {column:?}");
    if let Some(near) = did_you_mean(column, present) {
        text += &format!(", did you mean {near:?}?");
    } else {
        text.push('.');
    }
    text += &format!(" The file has: {}", present[..present.len().min(NAMED_MAX)].join(", "));
    if present.len() > NAMED_MAX {
        text += &format!(" and {} more", present.len() - NAMED_MAX);
    }
    text + &hint.map(|hint| format!(". {hint}")).unwrap_or_default()
}

/// Returns the name in `present` that `wanted` is most likely a misspelling of.
pub fn did_you_mean<'a>(wanted: &str, present: &'a [String]) -> Option<&'a str> {
    let wanted = wanted.to_lowercase();
    present
        .iter()
        .map(|name| (strsim::levenshtein(&wanted, &name.to_lowercase()), name))
        .filter(|(distance, name)| *distance <= 1 + name.chars().count().min(wanted.len()) / 4)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name.as_str())
}
