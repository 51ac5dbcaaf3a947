//! Reads a list of IDs: a column of data files, or the lines of a text file.

use std::path::Path;

use downpour_core::setting::Setting;
use downpour_features::encode::column::{Column, Scratch};
use downpour_features::encode::rules::PLAIN;
use downpour_features::{Columns, Error, FileSpec, Format, Result, Split};

use crate::Dataset as _;
use crate::source::files;
use crate::source::format::FileName;

/// The name that errors give the lines of a text file.
const LINE_COLUMN: &str = "id";
/// The names of an only column of IDs. Beside other columns, it may have the IDs of requests.
const GENERIC_COLUMNS: [&str; 2] = [LINE_COLUMN, "ids"];

/// Files with one ID in each row. A `.txt` file has one in each line, and no header.
#[derive(Clone, Debug, Default)]
pub struct IdFiles {
    /// Files, directories or patterns.
    pub paths: Vec<String>,
    /// The column of the IDs. Default: the one that has a usual name.
    pub column: Option<String>,
}

fn is_text(path: &str) -> bool {
    FileName::new(path).plain.to_lowercase().ends_with(".txt")
}

impl IdFiles {
    /// Returns true if `path` is a local file whose name has the extension of a list of IDs.
    #[must_use]
    pub fn is_list(path: &str) -> bool {
        (is_text(path) || FileName::new(path).format.is_some()) && Path::new(path).is_file()
    }

    /// Passes the canonical text of each ID to `each`, and skips empty ones. `usual` has the
    /// usual names of the column, most specific first.
    ///
    /// # Errors
    /// Fails if a file cannot be read or has no such column, or if `each` refuses an ID. The error
    /// names the file and the row.
    pub fn for_each(
        &self,
        usual: &[String],
        mut each: impl FnMut(&[u8]) -> std::result::Result<(), String>,
    ) -> Result<()> {
        let (texts, tables): (Vec<_>, Vec<_>) = self.paths.iter().partition(|path| is_text(path));
        let lines = FileSpec {
            format: Some(Format::Tsv),
            delimiter: Some("\t".into()),
            columns: Columns::Many(vec![LINE_COLUMN.into()]),
            trim: Some(true),
            ..FileSpec::default()
        };
        let named = self.column.as_ref().map_or(usual, std::slice::from_ref);
        let kinds =
            [(texts, lines, &[LINE_COLUMN.into()][..]), (tables, FileSpec::default(), named)];
        for (paths, spec, names) in kinds.into_iter().filter(|(paths, ..)| !paths.is_empty()) {
            let files = files::open_all_columns(&paths, &spec)?;
            for file in files.files() {
                for chunk in files.open(&Split::whole(file))? {
                    let chunk = chunk?;
                    let schema = chunk.batch.schema_ref();
                    let present = schema.fields().iter().map(|field| field.name().as_str());
                    let present = Vec::from_iter(present);
                    let is_generic = |name: &str| {
                        GENERIC_COLUMNS.iter().any(|own| name.trim().eq_ignore_ascii_case(own))
                    };
                    let at = match present[..] {
                        [only] if self.column.is_none() && is_generic(only) => 0,
                        _ => find_column(file, &present, names)?,
                    };
                    let (file, column) = (file.to_owned(), schema.field(at).name().clone());
                    let ids = match Column::new(schema.field(at), chunk.batch.column(at), &PLAIN) {
                        Ok(ids) => ids,
                        Err(reason) => return Err(Error::Column { file, column, reason }),
                    };
                    let mut scratch = Scratch::default();
                    for (i, &row) in chunk.rows.iter().enumerate() {
                        let id = ids.text(i, &mut scratch);
                        if let Err(reason) = id.and_then(|id| id.map_or(Ok(()), &mut each)) {
                            return Err(Error::Value { file, row, column, reason });
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the position of the first of `names` that a file has. Even an only column needs such a
/// name, because the first ID of a file without a header would otherwise be lost.
fn find_column(file: &str, present: &[&str], names: &[String]) -> Result<usize> {
    let position = |name: &String| {
        let exact = present.iter().position(|own| own == name);
        exact.or_else(|| present.iter().position(|own| own.trim().eq_ignore_ascii_case(name)))
    };
    names.iter().find_map(position).ok_or_else(|| {
        let reason = format!(
            "no column is called {}, and the header has {:?}; choose one with {}, or name the file \
             .txt if it has one ID in each line and no header",
            names.join(" or "),
            &present[..present.len().min(10)],
            Setting::Named("column")
        );
        Error::file(file, reason)
    })
}
