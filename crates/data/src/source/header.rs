//! Finds the table in a delimited file: its delimiter, its header line, and spaces around fields.
//!
//! The *plain* reading has the declared or the default settings, and the header in the first line.
//! Another reading is taken only if its header has more of the wanted columns, so a file whose
//! plain reading works is never read in another way.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use downpour_features::FileSpec;
use downpour_features::encode::notation::DecimalMark;

use crate::source::dialect::{Dialect, Row};

const DELIMITERS: [&str; 4] = [",", ";", "\t", "|"];
/// The number of rows among which the header is looked for.
const ROWS_MAX: usize = 100;

/// The columns that a caller reads, each with its aliases, in lowercase. There are none if it reads
/// all columns.
#[derive(Default)]
pub(crate) struct Wanted(Vec<Vec<String>>);

impl Wanted {
    pub(crate) fn new<'a>(columns: impl IntoIterator<Item = &'a str>, spec: &FileSpec) -> Self {
        let spellings = |column: &str| {
            let aliases = spec.aliases.get(column).into_iter().flatten().map(String::as_str);
            aliases.chain([column]).map(str::to_lowercase).collect()
        };
        Self(columns.into_iter().map(spellings).collect())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns how many of the columns are among `names`.
    pub(crate) fn count_in(&self, names: &[impl AsRef<str>]) -> usize {
        let names: HashSet<String> =
            names.iter().map(|name| name.as_ref().to_lowercase()).collect();
        self.0.iter().filter(|spellings| spellings.iter().any(|one| names.contains(one))).count()
    }
}

/// The first whole lines of a file, and its plain reading.
pub(crate) struct Head<'a> {
    pub(crate) text: &'a [u8],
    pub(crate) plain: &'a Dialect,
    pub(crate) spec: &'a FileSpec,
}

impl Head<'_> {
    /// Returns the fields of the first row in the plain reading.
    pub(crate) fn plain_names(&self) -> Vec<String> {
        self.plain.rows(self.text).next().map(|row| row.fields).unwrap_or_default()
    }

    /// Returns a dialect for each delimiter that the file may have, the plain one first.
    fn dialects(&self) -> impl Iterator<Item = Dialect> {
        let others = DELIMITERS.into_iter().filter(|delimiter| {
            self.spec.delimiter.is_none() && !self.plain.has_delimiter(delimiter)
        });
        let others = others.map(|delimiter| self.plain.with_delimiter(delimiter));
        std::iter::once(self.plain.clone()).chain(others)
    }

    /// For a file whose columns are listed, returns the first dialect that gives a row one of these
    /// numbers of fields.
    pub(crate) fn with_width(&self, widths: [usize; 2]) -> Option<Dialect> {
        self.dialects().find(|dialect| {
            dialect.rows(self.text).take(ROWS_MAX).any(|row| widths.contains(&row.fields.len()))
        })
    }

    /// Returns true if a file without a header, in which `dialect` finds commas between the fields,
    /// may as well have semicolons and decimal commas. `widths` has its possible widths, if known.
    pub(crate) fn may_have_semicolons(&self, dialect: &Dialect, widths: &[usize]) -> bool {
        if self.spec.delimiter.is_some() || !dialect.has_delimiter(",") {
            return false;
        }
        let other = dialect.with_delimiter(";");
        let mut rows = other.rows(self.text).take(ROWS_MAX).peekable();
        let Some(width) = rows.peek().map(|row| row.fields.len()) else { return false };
        let is_sound = |field: &String| DecimalMark::explains_commas(field.as_bytes());
        width > 1
            && (widths.is_empty() || widths.contains(&width))
            && rows.all(|row| row.fields.len() == width && row.fields.iter().all(is_sound))
    }

    /// Returns the dialect and the offset of the header, unless the plain reading has them.
    pub(crate) fn header(&self, wanted: &Wanted) -> Option<(Dialect, usize)> {
        let first = Vec::from_iter(self.plain.rows(self.text).take(2));
        let plain = first.first()?;
        let plain_count = wanted.count_in(&plain.fields);
        let is_plain = match wanted.len() {
            0 => {
                plain.fields.len() > 1
                    && is_filled(plain)
                    && plain.fields.iter().all(|name| name.trim_ascii() == name)
                    && first.iter().all(|row| row.fields.len() == plain.fields.len())
            }
            count => plain_count == count,
        };
        if is_plain {
            return None;
        }
        let candidates = self.dialects().filter_map(|dialect| {
            let trimmed = dialect.with_trim(self.spec.trim != Some(false));
            let mut rows = Vec::from_iter(trimmed.rows(self.text).take(ROWS_MAX));
            let (score, at) = match wanted.is_empty() {
                true => by_shape(&rows)?,
                false => by_names(&rows, wanted).filter(|(count, _)| *count > plain_count)?,
            };
            Some(((score, rows[at].fields.len()), dialect, rows.swap_remove(at)))
        });
        let (_, mut dialect, header) = candidates.min_by_key(|(score, ..)| Reverse(*score))?;
        // Spaces in the header show that those in the rows are no part of the values either.
        let untrimmed = dialect.rows(&self.text[header.start..]).next();
        if untrimmed.is_none_or(|row| row.fields != header.fields) {
            dialect = dialect.with_trim(true);
        }
        (dialect != *self.plain || header.start != plain.start).then_some((dialect, header.start))
    }
}

/// Returns the first row with the most wanted columns, as their number and its index.
fn by_names(rows: &[Row], wanted: &Wanted) -> Option<(usize, usize)> {
    let counts = rows.iter().map(|row| wanted.count_in(&row.fields)).zip(0..);
    // In a file without a header, one value may happen to be the name of a column.
    let is_header = |&(count, at): &(usize, usize)| {
        let is_below_title = rows[0].fields.len() != rows[at].fields.len() || !is_filled(&rows[0]);
        at == 0 || count > 1 || is_below_title
    };
    counts.filter(is_header).min_by_key(|(count, _)| Reverse(*count))
}

/// Returns the number of rows that have the most common width, and the index of their header.
fn by_shape(rows: &[Row]) -> Option<(usize, usize)> {
    let mut counts = BTreeMap::<usize, usize>::new();
    for row in rows.iter().filter(|row| row.fields.len() > 1) {
        *counts.entry(row.fields.len()).or_default() += 1;
    }
    let (width, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let fits = |row: &Row| row.fields.len() == width;
    // Only words above numbers tell a header below a title from one more row.
    let is_header = |&at: &usize| {
        let has_number = |row: &Row| row.fields.iter().any(|field| is_number(field));
        !has_number(&rows[at])
            && rows[at + 1..].iter().find(|row| fits(row)).is_some_and(has_number)
    };
    let first_filled = rows.iter().position(|row| fits(row) && is_filled(row));
    // Two columns without names could not be told apart.
    let has_title = rows[0].fields.iter().filter(|field| field.is_empty()).count() > 1;
    let header = first_filled.filter(|at| has_title || is_header(at));
    Some((count, header.or_else(|| fits(&rows[0]).then_some(0))?))
}

/// Returns true if most fields have text. A spreadsheet fills the row of a title with empty ones.
fn is_filled(row: &Row) -> bool {
    2 * row.fields.iter().filter(|field| !field.is_empty()).count() > row.fields.len()
}

/// Returns true for a number with either decimal mark, or a time.
fn is_number(field: &str) -> bool {
    field.contains(|c: char| c.is_ascii_digit())
        && field.chars().all(|c| c.is_ascii_digit() || "+-.,:/ TZ".contains(c))
}
