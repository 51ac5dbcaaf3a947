//! Presents the statistics of columns.

use downpour_data::profile::{ColumnProfile, Kind, Quantiles, format_time};
use serde::Serialize;

use crate::output::{self, count};

/// Numbers of frequent values in JSON and in a table.
const FREQUENT_MAX: (usize, usize) = (10, 3);
/// Maximum characters of a value or a type in a table.
const CHARS_MAX: usize = 24;

/// The statistics of one column. For a list or a map, they describe its items or keys.
#[derive(Debug, Serialize)]
pub(super) struct Column {
    name: String,
    #[serde(rename = "type")]
    type_name: String,
    /// Why the column cannot be read.
    unsupported: Option<String>,
    /// Rows without a value, or without any item.
    missing: u64,
    missing_share: f64,
    distinct: u64,
    distinct_exact: bool,
    /// For times, these are seconds since 1970.
    quantiles: Option<Spread>,
    lengths: Option<Spread>,
    weights: Option<Spread>,
    frequent: Vec<Frequent>,
    #[serde(skip)]
    format: fn(f64) -> String,
}

#[derive(Debug, Serialize)]
struct Spread {
    min: f64,
    p1: f64,
    p25: f64,
    p50: f64,
    p75: f64,
    p99: f64,
    max: f64,
}

#[derive(Debug, Serialize)]
struct Frequent {
    value: String,
    count: u64,
    /// The share of all rows, or of all items.
    share: f64,
}

impl Spread {
    fn new(numbers: &Quantiles) -> Option<Self> {
        let at = |q| numbers.quantile(q);
        let (min, max) = numbers.range()?;
        let p1 = at(0.01)?;
        let p25 = at(0.25)?;
        let p50 = at(0.5)?;
        let p75 = at(0.75)?;
        let p99 = at(0.99)?;
        Some(Self { min, p1, p25, p50, p75, p99, max })
    }

    fn cells(&self, name: String, format: fn(f64) -> String) -> Vec<String> {
        let all = [self.min, self.p1, self.p25, self.p50, self.p75, self.p99, self.max];
        [name].into_iter().chain(all.map(format)).collect()
    }
}

impl Column {
    pub(super) fn new(column: &ColumnProfile) -> Self {
        let values = &column.values;
        let frequent = values.top().into_iter().take(FREQUENT_MAX.0).map(|(value, count)| {
            Frequent { value: value.into(), count, share: count as f64 / values.total() as f64 }
        });
        Self {
            name: column.name.clone(),
            type_name: column.type_name(),
            unsupported: column.unsupported.clone(),
            missing: column.missing(),
            missing_share: column.missing() as f64 / column.rows.max(1) as f64,
            distinct: values.distinct_count(),
            distinct_exact: values.distinct.exact().is_some(),
            quantiles: Spread::new(&values.numbers)
                .filter(|_| matches!(values.kind(), Kind::Integer | Kind::Float | Kind::Time)),
            lengths: Spread::new(&column.lengths),
            weights: Spread::new(&column.weights),
            frequent: frequent.collect(),
            format: if values.kind() == Kind::Time { format_time } else { number },
        }
    }

    fn cells(&self) -> Vec<String> {
        let name = printable(&self.name);
        let type_name = shorten(&self.type_name);
        if self.unsupported.is_some() {
            return vec![name, type_name, "-".into(), "-".into(), "(unsupported)".into()];
        }
        let frequent = self.frequent.iter().take(FREQUENT_MAX.1);
        let frequent: Vec<String> = frequent
            .map(|entry| format!("{} ({})", shorten(&entry.value), percent(entry.share)))
            .collect();
        let distinct = approximate(self.distinct, self.distinct_exact);
        vec![name, type_name, percent(self.missing_share), distinct, frequent.join(", ")]
    }
}

/// Renders a table of all columns, and one with the quantiles of those that have any.
pub(super) fn text(columns: &[Column]) -> String {
    let titles = ["COLUMN", "TYPE", ">MISSING", ">DISTINCT", "MOST FREQUENT"];
    let text = output::table(&titles, columns.iter().map(Column::cells));
    let mut rows = Vec::new();
    for column in columns {
        let name = printable(&column.name);
        rows.extend(
            column.quantiles.iter().map(|quantiles| quantiles.cells(name.clone(), column.format)),
        );
        for (spread, of) in [(&column.lengths, "length"), (&column.weights, "weight")] {
            rows.extend(
                spread.iter().map(|quantiles| quantiles.cells(format!("{name} ({of})"), number)),
            );
        }
    }
    if rows.is_empty() {
        return text;
    }
    let titles = ["QUANTILES", ">MIN", ">1%", ">25%", ">50%", ">75%", ">99%", ">MAX"];
    format!("{text}\n\n{}", output::table(&titles, rows.into_iter()))
}

/// Formats a count, with a leading `~` unless it is exact.
pub(super) fn approximate(value: u64, exact: bool) -> String {
    format!("{}{}", if exact { "" } else { "~" }, count(value))
}

/// Formats a share, without rounding it to none or all.
fn percent(share: f64) -> String {
    match share * 100.0 {
        percent @ (0.0 | 100.0) => format!("{percent}%"),
        ..0.1 => "<0.1%".into(),
        percent => format!("{:.1}%", percent.min(99.9)),
    }
}

/// Formats a number with its whole part, and at least four significant digits.
fn number(x: f64) -> String {
    match x.abs() {
        0.0 | 1e3..1e15 => format!("{x:.0}"),
        1e-4..1e3 => format!("{x:.3e}").parse().unwrap_or(x).to_string(),
        _ => format!("{x:.3e}"),
    }
}

fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { c.escape_debug().to_string() } else { c.into() })
        .collect()
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => printable(&text[..end]) + "…",
        None => printable(text),
    }
}
