//! The flags that say how files write their text, numbers and dates.

use downpour_features::FileSpec;

/// The flags that take the place of the settings under `[file]`.
pub(crate) const FILE_FLAGS: &str =
    "--format, --columns, --delimiter, --encoding, --decimal or --date-order";

#[derive(Debug, clap::Args)]
pub(crate) struct Notation {
    /// Encoding of text files, such as windows-1252 or utf-16 [default: UTF-8, or a schema file's]
    #[arg(long, value_name = "NAME", help_heading = "Notation")]
    encoding: Option<String>,
    /// Decimal mark of CSV and TSV files, "." or "," [default: the schema's, or as the file shows]
    #[arg(hide_possible_values = true)]
    #[arg(long, value_name = "MARK", value_parser = [".", ","], help_heading = "Notation")]
    decimal: Option<String>,
    /// Order of day, month and year in a date such as 03/04/2026 [default: the schema's]
    #[arg(long, value_name = "ORDER", help_heading = "Notation")]
    #[arg(value_parser = ["dmy", "mdy", "ymd"])]
    date_order: Option<String>,
}

impl Notation {
    /// Replaces the settings of `file` for which there are flags.
    pub(crate) fn apply(&self, file: &mut FileSpec) -> anyhow::Result<()> {
        if let Some(encoding) = &self.encoding {
            file.encoding = Some(encoding.clone());
        }
        if let Some(mark) = &self.decimal {
            file.decimal = mark.chars().next();
        }
        if let Some(order) = &self.date_order {
            file.date_order = Some(serde_json::from_value(order.as_str().into())?);
        }
        Ok(())
    }
}
