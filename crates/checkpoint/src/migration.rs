//! Lifts what an earlier release has stored to today's format, one version at a time, while it is
//! read (docs/reference/compatibility.md). No other module knows an old format.
//!
//! To change a stored field, raise [`FORMAT`] and add a step to [`lift`]. The old files stay as
//! they are, so every step stays too.

mod relayout;
pub mod version_1;

pub use relayout::DenseChange;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Malformed;

/// The version of everything that this release stores.
pub const FORMAT: u32 = 4;

/// The kinds of stored JSON documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Document {
    /// The `manifest` value of a checkpoint.
    Manifest,
    /// The header of a shard file.
    ShardHeader,
    /// An ownership record.
    Ownership,
    /// A revision of a channel.
    Channel,
    /// The description of an export.
    Export,
    /// The stored network of a Python model. Checkpoints of several versions can share its file.
    Graph,
    /// The state of a program's training loaders.
    Loaders,
}

/// A document together with the number of its format.
#[derive(Serialize)]
pub struct Versioned<T> {
    format: u32,
    #[serde(flatten)]
    document: T,
}

impl<T> Versioned<T> {
    /// Marks `document` as one of today's format.
    pub fn new(document: T) -> Self {
        Self { format: FORMAT, document }
    }
}

/// Parses a document of this or an earlier format.
///
/// # Errors
/// Fails if the document is invalid, or if a newer release has written it. The error for the latter
/// is [intact](Malformed::is_intact).
pub fn read<T: DeserializeOwned>(kind: Document, json: &[u8]) -> Result<T, Malformed> {
    #[derive(Deserialize)]
    struct Number {
        /// Versions 1 and 2 have either a 1 here or nothing.
        format: Option<u32>,
    }
    let invalid = |error: serde_json::Error| Malformed::new(kind.field(), error.to_string());
    let format = serde_json::from_slice::<Number>(json).map_err(invalid)?.format.unwrap_or(1);
    check_format(format)?;
    if format == FORMAT {
        return serde_json::from_slice(json).map_err(invalid);
    }
    let mut document = serde_json::from_slice(json).map_err(invalid)?;
    lift(kind, format, &mut document)?;
    serde_json::from_value(document).map_err(invalid)
}

/// Checks that this release reads `format`.
///
/// # Errors
/// Fails for a newer format, with an error that is [intact](Malformed::is_intact).
pub fn check_format(format: u32) -> Result<(), Malformed> {
    if format <= FORMAT {
        return Ok(());
    }
    let problem = format!(
        "is {format}, so a newer release of Downpour wrote this, and this release reads formats up \
         to {FORMAT}; upgrade Downpour"
    );
    Err(Malformed::new("format", problem).intact())
}

fn lift(kind: Document, format: u32, document: &mut Value) -> Result<(), Malformed> {
    // Versions 1 and 2 have the same number, so this step looks at the fields.
    if format <= 1 {
        version_1::lift(kind, document)?;
    }
    // Versions 3 and 4 have only added optional fields.
    Ok(())
}

impl Document {
    /// Returns what an error calls the document.
    fn field(self) -> &'static str {
        match self {
            Document::Manifest => "manifest",
            Document::ShardHeader => "__metadata__.downpour",
            Document::Ownership => "ownership",
            Document::Channel => "channel",
            Document::Export => "export",
            Document::Graph => "graph",
            Document::Loaders => "loaders",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn newer_document_is_refused_before_its_fields_are_read() {
        let text = json!({"format": FORMAT + 1, "epoch": "of another type"}).to_string();
        let error = read::<crate::ownership::Ownership>(Document::Ownership, text.as_bytes());
        let error = error.unwrap_err().in_object("file");
        assert!(!error.is_damage() && error.to_string().contains("newer release"), "{error}");
    }

    #[test]
    fn invalid_document_is_damage() {
        for text in ["{", "[]", r#"{"format":"3"}"#, r#"{"format":3}"#] {
            let error = read::<crate::ownership::Ownership>(Document::Ownership, text.as_bytes());
            assert!(error.unwrap_err().in_object("file").is_damage(), "{text}");
        }
    }
}
