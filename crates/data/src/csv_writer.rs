//! Writes record batches as CSV or TSV.
//!
//! Arrow's writer takes no lists, and cannot keep a spreadsheet from computing a cell.

use std::io::{self, Write};

use arrow_array::RecordBatch;
use arrow_cast::display::{ArrayFormatter, FormatOptions};
use arrow_schema::Schema;

/// Writes a header and rows, with quotes as in RFC 4180. A missing value is an empty cell.
///
/// ```
/// # use std::sync::Arc;
/// # use arrow_array::{ArrayRef, RecordBatch, StringArray};
/// let names: ArrayRef = Arc::new(StringArray::from(vec!["a,b", "=1+1"]));
/// let batch = RecordBatch::try_from_iter([("name", names)])?;
/// let mut text = Vec::new();
/// let mut writer = downpour_data::CsvWriter::new(b',', true);
/// writer.write_header(batch.schema_ref(), &mut text)?;
/// writer.write(&batch, &mut text)?;
/// assert_eq!(text, b"name\n\"a,b\"\n'=1+1\n");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct CsvWriter {
    delimiter: u8,
    /// `None` if all cells are written as they are.
    escaped: Option<u64>,
    line: Vec<u8>,
}

impl CsvWriter {
    /// With `escapes_formulas`, a cell that a spreadsheet would compute gets a leading apostrophe.
    #[must_use]
    pub fn new(delimiter: u8, escapes_formulas: bool) -> Self {
        Self { delimiter, escaped: escapes_formulas.then_some(0), line: Vec::new() }
    }

    /// Returns the number of cells that have got an apostrophe.
    #[must_use]
    pub fn escaped(&self) -> u64 {
        self.escaped.unwrap_or(0)
    }

    /// Writes the names of the columns.
    ///
    /// # Errors
    /// Fails if `out` does.
    pub fn write_header(&mut self, schema: &Schema, out: &mut dyn Write) -> io::Result<()> {
        schema.fields().iter().for_each(|field| self.add_cell(field.name()));
        self.end_line(out)
    }

    /// Writes one line for each row.
    ///
    /// # Errors
    /// Fails if a value has no text, or if `out` fails.
    pub fn write(&mut self, batch: &RecordBatch, out: &mut dyn Write) -> io::Result<()> {
        let options = FormatOptions::new().with_display_error(false);
        let columns = batch.columns().iter().map(|own| ArrayFormatter::try_new(own, &options));
        let columns = columns.collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        let mut cell = String::new();
        for row in 0..batch.num_rows() {
            for column in &columns {
                cell.clear();
                column.value(row).write(&mut cell).map_err(io::Error::other)?;
                self.add_cell(&cell);
            }
            self.end_line(out)?;
        }
        Ok(())
    }

    fn add_cell(&mut self, cell: &str) {
        let Self { delimiter, escaped, line } = self;
        let is_special = |byte| byte == *delimiter || matches!(byte, b'"' | b'\n' | b'\r');
        let quote = cell.bytes().any(is_special).then_some(b'"');
        line.extend(quote);
        if let Some(count) = escaped.as_mut().filter(|_| is_formula(cell)) {
            *count += 1;
            line.push(b'\'');
        }
        match quote {
            Some(_) => line.extend_from_slice(cell.replace('"', "\"\"").as_bytes()),
            None => line.extend_from_slice(cell.as_bytes()),
        }
        line.extend(quote);
        line.push(*delimiter);
    }

    fn end_line(&mut self, out: &mut dyn Write) -> io::Result<()> {
        // The line break replaces the delimiter after the last cell.
        self.line.pop();
        self.line.push(b'\n');
        let written = out.write_all(&self.line);
        self.line.clear();
        written
    }
}

fn is_formula(cell: &str) -> bool {
    cell.starts_with(['=', '+', '-', '@', '\t', '\r']) && cell.parse::<f64>().is_err()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow_array::{ArrayRef, Float32Array, StringArray};

    use super::*;

    #[test]
    fn cells_stay_text_in_a_parser_and_in_a_spreadsheet() {
        let texts = vec![Some("=a\tb"), Some("x,\"y\""), None, Some("1\n2")];
        let texts: ArrayRef = Arc::new(StringArray::from(texts));
        let numbers = vec![Some(-0.5), None, None, Some(2.0)];
        let numbers: ArrayRef = Arc::new(Float32Array::from(numbers));
        let batch = RecordBatch::try_from_iter([("@id", texts), ("x", numbers)]).unwrap();
        let write = |delimiter, escapes_formulas| {
            let mut writer = CsvWriter::new(delimiter, escapes_formulas);
            let mut text = Vec::new();
            writer.write_header(batch.schema_ref(), &mut text).unwrap();
            writer.write(&batch, &mut text).unwrap();
            (String::from_utf8(text).unwrap(), writer.escaped())
        };
        let escaped = "'@id\tx\n\"'=a\tb\"\t-0.5\n\"x,\"\"y\"\"\"\t\n\t\n\"1\n2\"\t2.0\n";
        assert_eq!(write(b'\t', true), (escaped.into(), 2));
        let raw = "@id,x\n=a\tb,-0.5\n\"x,\"\"y\"\"\",\n,\n\"1\n2\",2.0\n";
        assert_eq!(write(b',', false), (raw.into(), 0));
    }

    #[test]
    fn failed_write_keeps_its_own_error() {
        let names: ArrayRef = Arc::new(StringArray::from(vec!["longer than the output"]));
        let batch = RecordBatch::try_from_iter([("name", names)]).unwrap();
        let error = CsvWriter::new(b',', true).write(&batch, &mut &mut [0; 4][..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
    }
}
