//! Recognizes lists that were written as text, as pandas and DuckDB write them into a CSV file.

use std::collections::BTreeSet;

use arrow_array::cast::AsArray as _;
use downpour_features::encode::column::show;
use downpour_features::{Chunk, Error, Result, Schema, Source};

/// Fails if all values of a feature's column in `chunk` look like `[1, 2]`. Each whole text would
/// be one key, which no other row has.
pub(crate) fn refuse(schema: &Schema, file: &str, chunk: &Chunk) -> Result<()> {
    for feature in schema.features() {
        if let Source::Column { column, .. } = &feature.source
            && schema.checks(&[column])
            && let Some(example) = example(texts(chunk, column))
        {
            let reason = format!(
                "it has lists that were written as text, such as {}, whose items would not become \
                 keys; store them as lists, as Parquet can, or join the items and set `separator`. \
                 If each whole text is a key, give its [[column]] `check = false` in the schema",
                show(example)
            );
            return Err(Error::Column { file: file.into(), column: column.clone(), reason });
        }
    }
    Ok(())
}

/// Returns the values of a column if they are text.
fn texts<'a>(chunk: &'a Chunk, column: &str) -> Vec<&'a [u8]> {
    let Some(array) = chunk.batch.column_by_name(column) else { return Vec::new() };
    let bytes = |texts: &mut dyn Iterator<Item = Option<&'a str>>| -> Vec<&'a [u8]> {
        texts.flatten().map(str::as_bytes).collect()
    };
    let found = chunk.delimited_text(column).map(|texts| texts.iter().flatten().collect());
    found
        .or_else(|| array.as_string_opt::<i32>().map(|texts| bytes(&mut texts.iter())))
        .or_else(|| array.as_string_opt::<i64>().map(|texts| bytes(&mut texts.iter())))
        .or_else(|| array.as_string_view_opt().map(|texts| bytes(&mut texts.iter())))
        .unwrap_or_default()
}

fn example(mut texts: Vec<&[u8]>) -> Option<&[u8]> {
    texts.retain(|text| !text.is_empty());
    if !texts.iter().all(|text| matches!(text, [b'[', .., b']'])) || are_ranges(&texts) {
        return None;
    }
    // NumPy writes no commas, but neither does a placeholder such as `[not set]`.
    let is_array = |text: &[u8]| !text[1].is_ascii_alphabetic() && text.contains(&b' ');
    texts.into_iter().find(|text| text.contains(&b',') || is_array(text))
}

/// Returns true for the recurring names of bins, such as `[18, 24]` and `[25, 34]`.
fn are_ranges(texts: &[&[u8]]) -> bool {
    let range = |text: &&[u8]| -> Option<(f64, f64)> {
        let (low, high) = str::from_utf8(&text[1..text.len() - 1]).ok()?.split_once(',')?;
        low.trim().parse().ok().zip(high.trim().parse().ok())
    };
    let distinct = BTreeSet::from_iter(texts.iter().copied());
    let Some(mut ranges) = distinct.iter().map(range).collect::<Option<Vec<_>>>() else {
        return false;
    };
    ranges.sort_by(|a, b| a.0.total_cmp(&b.0));
    2 * distinct.len() <= texts.len()
        && ranges.iter().flat_map(|&(low, high)| [low, high]).is_sorted()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn are_lists(texts: &[&str]) -> bool {
        example(texts.iter().map(|text| text.as_bytes()).collect()).is_some()
    }

    #[test]
    fn bins_and_placeholders_are_no_lists() {
        assert!(are_lists(&["[3, 17]", "", "[]"]) && are_lists(&["['a' 'b']", "['c']"]));
        assert!(are_lists(&["[1, 5]", "[2, 9]", "[1, 5]", "[2, 9]"]));
        assert!(!are_lists(&["[18, 24]", "[25, 34]", "[18, 24]", "[25, 34]"]));
        assert!(!are_lists(&["[not set]"]) && !are_lists(&["[a, b]", "c"]) && !are_lists(&[]));
    }
}
