//! Splits delimited text into records and fields.
//!
//! The CSV libraries for Rust take only one-byte delimiters and accept malformed quoting without an
//! error. This parser is strict, which also lets it tell Spark's escaping from that of RFC 4180.

use downpour_features::encode::column::show;
use downpour_features::{Error, FileSpec, Format, Result};

use crate::source::lines::{Lines, without_terminator};
use crate::source::storage::file_name;

/// How a file writes its fields.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Dialect {
    delimiter: Vec<u8>,
    trim: bool,
    /// The characters that may escape a quote inside quotes, most likely first. Empty if quotes are
    /// ordinary characters.
    #[serde(deserialize_with = "known_escapes")]
    escapes: Escapes,
    /// Whether quotes are ordinary characters in a record that is otherwise invalid.
    lenient: bool,
}

type Escapes = &'static [u8];

fn known_escapes<'de, D: serde::Deserializer<'de>>(
    input: D,
) -> std::result::Result<Escapes, D::Error> {
    const KNOWN: [Escapes; 5] = [b"", b"\\", b"\"", b"\\\"", b"\"\\"];
    let stored: Vec<u8> = serde::Deserialize::deserialize(input)?;
    let known = KNOWN.into_iter().find(|known| *known == stored);
    known.ok_or_else(|| serde::de::Error::custom("unknown escape characters"))
}

/// The unquoted fields of one record.
#[derive(Default)]
struct Fields {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

/// A record among the first lines of a file.
pub(crate) struct Row {
    /// Its offset in those lines.
    pub(crate) start: usize,
    /// Empty if its quotes are invalid.
    pub(crate) fields: Vec<String>,
}

enum Malformed {
    Unterminated,
    AfterQuote(String),
    Count(usize),
}

impl Dialect {
    pub(crate) fn new(spec: &FileSpec, format: Format, file: &str) -> Self {
        let is_tsv = format == Format::Tsv;
        let quotes = spec.quotes.unwrap_or(true);
        let name = file_name(file);
        let is_from_spark = name.starts_with("part-") && name.contains("c000");
        let escapes: &[u8] = match (quotes, spec.escape) {
            (false, _) => b"",
            (_, Some('\\')) => b"\\",
            (_, Some(_)) => b"\"",
            (_, None) if is_from_spark => b"\\\"",
            (_, None) => b"\"\\",
        };
        let delimiter = spec.delimiter.as_deref().unwrap_or(if is_tsv { "\t" } else { "," });
        let lenient = is_tsv && spec.quotes.is_none() && spec.escape.is_none();
        Self { delimiter: delimiter.into(), trim: spec.trim == Some(true), escapes, lenient }
    }

    pub(crate) fn has_delimiter(&self, delimiter: &str) -> bool {
        self.delimiter == delimiter.as_bytes()
    }

    pub(crate) fn with_delimiter(&self, delimiter: &str) -> Self {
        Self { delimiter: delimiter.into(), ..self.clone() }
    }

    pub(crate) fn with_trim(&self, trim: bool) -> Self {
        Self { trim, ..self.clone() }
    }

    /// Returns true for a line of spaces, and if `or_empty_fields` also for one of delimiters.
    #[inline]
    fn is_blank(&self, line: &[u8], or_empty_fields: bool) -> bool {
        if line.first().is_some_and(u8::is_ascii_alphanumeric) {
            return false;
        }
        let mut fields = line.split(|byte| self.delimiter.contains(byte)).map(<[u8]>::trim_ascii);
        match or_empty_fields {
            true => fields.all(|field| matches!(field, b"" | b"\"\"")),
            false => fields.next().is_some_and(<[u8]>::is_empty) && fields.next().is_none(),
        }
    }

    /// Splits whole lines into records of any width, and leaves out the blank lines.
    pub(crate) fn rows<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = Row> + 'a {
        let mut end = 0;
        let mut parsed = Fields::default();
        std::iter::from_fn(move || {
            let mut lines = text[end..].split_inclusive(|byte| *byte == b'\n');
            let mut line = lines.next()?;
            while self.is_blank(line, false) {
                end += line.len();
                line = lines.next()?;
            }
            let start = end;
            let unquoted = (self.escapes.is_empty() || self.lenient).then_some(None);
            let mut escapes = self.escapes.iter().copied().map(Some).chain(unquoted);
            let length = escapes
                .find_map(|escape| self.parse(&text[start..], escape, None, &mut parsed).ok());
            end += length.unwrap_or(line.len());
            let mut field_start = 0;
            let field = |&end: &usize| {
                let bytes = &parsed.bytes[std::mem::replace(&mut field_start, end)..end];
                String::from_utf8_lossy(bytes).into_owned()
            };
            let fields = parsed.ends.iter().filter(|_| length.is_some()).map(field).collect();
            Some(Row { start, fields })
        })
    }

    /// Makes the second escape character the most likely one.
    pub(crate) fn swap_escapes(&mut self) {
        self.escapes = if self.escapes[0] == b'"' { b"\\\"" } else { b"\"\\" };
    }

    /// Strips leading whitespace if `trim` is set. A whitespace delimiter is never stripped.
    fn trim_start<'t>(&self, mut text: &'t [u8]) -> &'t [u8] {
        while self.trim && matches!(text, [b' ' | b'\t', ..]) && !text.starts_with(&self.delimiter)
        {
            text = &text[1..];
        }
        text
    }

    /// Returns the length of the unquoted field at the start of `text`.
    fn field_length(&self, text: &[u8]) -> usize {
        let mut candidates = memchr::memchr2_iter(self.delimiter[0], b'\n', text);
        let ends = |&at: &usize| text[at] == b'\n' || text[at..].starts_with(&self.delimiter);
        candidates.find(ends).unwrap_or(text.len())
    }

    /// Parses the first record of `text`, which consists of whole lines, and returns its length.
    /// Without `escape`, quotes are ordinary characters.
    fn parse(
        &self,
        text: &[u8],
        escape: Option<u8>,
        width: Option<usize>,
        out: &mut Fields,
    ) -> std::result::Result<usize, Malformed> {
        out.bytes.clear();
        out.ends.clear();
        let mut rest = text;
        loop {
            let start = out.bytes.len();
            if let (Some(escape), [b'"', quoted @ ..]) = (escape, self.trim_start(rest)) {
                rest = self.trim_start(unquote(quoted, escape, &mut out.bytes)?);
            } else {
                let mut field;
                (field, rest) = rest.split_at(self.field_length(rest));
                if !rest.starts_with(&self.delimiter) {
                    field = without_terminator(field);
                }
                out.bytes.extend_from_slice(if self.trim { field.trim_ascii() } else { field });
            }
            out.ends.push(out.bytes.len());
            match rest {
                _ if rest.starts_with(&self.delimiter) => rest = &rest[self.delimiter.len()..],
                [] | [b'\r'] | [b'\n', ..] | [b'\r', b'\n', ..] => break,
                _ => return Err(Malformed::AfterQuote(show(&out.bytes[start..]))),
            }
        }
        if width.is_some_and(|width| width != out.ends.len()) {
            return Err(Malformed::Count(out.ends.len()));
        }
        let terminator = memchr::memchr(b'\n', rest).map_or(rest.len(), |at| at + 1);
        Ok(text.len() - rest.len() + terminator)
    }
}

/// Appends a quoted field to `field`. `text` starts after the opening quote. Returns the text after
/// the closing quote.
fn unquote<'t>(
    mut text: &'t [u8],
    escape: u8,
    field: &mut Vec<u8>,
) -> std::result::Result<&'t [u8], Malformed> {
    loop {
        let at = memchr::memchr2(b'"', escape, text).ok_or(Malformed::Unterminated)?;
        field.extend_from_slice(&text[..at]);
        text = match &text[at..] {
            [first, next, tail @ ..] if *first == escape && (*next == b'"' || *next == escape) => {
                field.push(*next);
                tail
            }
            [b'"', tail @ ..] => return Ok(tail),
            _ => {
                field.push(escape);
                &text[at + 1..]
            }
        };
    }
}

/// A reader of the records that start in a byte range.
pub(crate) struct Records {
    pub(crate) lines: Lines,
    dialect: Dialect,
    /// Number of fields in a record. `None` until the header has been read.
    pub(crate) width: Option<usize>,
    /// True once a record had a line break inside quotes.
    pub(crate) multiline: bool,
    /// True once a record was valid only with the less likely escape character.
    pub(crate) second_escape: bool,
    /// Whether a row that has only delimiters is left out.
    pub(crate) skips_empty_rows: bool,
    fields: Fields,
}

impl Records {
    pub(crate) fn new(lines: Lines, dialect: Dialect, width: Option<usize>) -> Self {
        Self {
            lines,
            dialect,
            width,
            multiline: false,
            second_escape: false,
            skips_empty_rows: false,
            fields: Fields::default(),
        }
    }

    /// Passes the index and the value of each field of the next record to `take`, and returns the
    /// number of the record's first line. Errors count rows from the start of the range.
    pub(crate) fn next(&mut self, mut take: impl FnMut(usize, &[u8])) -> Result<Option<u64>> {
        let (length, lines) = loop {
            let Dialect { delimiter, trim, escapes, .. } = &self.dialect;
            let checked_width = self.width.filter(|_| self.lines.rejects.is_some());
            let row = self.lines.number + 1;
            // Among skipped records, a blank row is one of them, which stored positions count.
            let skips_blanks = checked_width.is_none();
            let Some(line) = self.lines.peek()? else { return Ok(None) };
            let length = line.len();
            let text = without_terminator(line);
            let is_blank = text.is_empty()
                || (skips_blanks && self.dialect.is_blank(text, self.skips_empty_rows));
            if is_blank && self.width != Some(1) {
                self.lines.consume(length, 1);
                continue;
            }
            let is_quoted = !escapes.is_empty() && memchr::memchr(b'"', text).is_some();
            let (&[delimiter], false, false) = (delimiter.as_slice(), *trim, is_quoted) else {
                match self.parse()? {
                    Some(record) => break record,
                    None => continue,
                }
            };
            // `take` must not get the fields of a line that is then skipped.
            if let Some(width) = checked_width {
                let count = memchr::memchr_iter(delimiter, text).count() + 1;
                if count != width {
                    self.reject(&Malformed::Count(count))?;
                    continue;
                }
            }
            // Most lines need no parser.
            let mut start = 0;
            let mut count = 0;
            for_each_match(text, delimiter, |end| {
                take(count, &text[start..end]);
                (start, count) = (end + 1, count + 1);
            });
            take(count, &text[start..]);
            if self.width.is_some_and(|width| width != count + 1) {
                return Err(self.malformed(&Malformed::Count(count + 1)));
            }
            self.lines.consume(length, 1);
            return Ok(Some(row));
        };
        let row = self.lines.number + 1;
        let mut start = 0;
        for (index, &end) in self.fields.ends.iter().enumerate() {
            take(index, &self.fields.bytes[start..end]);
            start = end;
        }
        self.lines.consume(length, lines);
        Ok(Some(row))
    }

    /// Parses the next record into `fields` in the first way that makes it valid: on one line, on
    /// several lines, or without quoting. Returns its numbers of bytes and of lines, or `None` if
    /// it has skipped a line.
    fn parse(&mut self) -> Result<Option<(usize, u64)>> {
        let escapes = self.dialect.escapes;
        let width = self.width;
        let line = self.lines.peek()?.unwrap_or_default();
        let mut fault = Malformed::Unterminated;
        for (attempt, &escape) in escapes.iter().enumerate() {
            match self.dialect.parse(line, Some(escape), width, &mut self.fields) {
                Ok(length) => {
                    self.second_escape |= attempt > 0;
                    return Ok(Some((length, 1)));
                }
                Err(found) if attempt == 0 => fault = found,
                Err(_) => {}
            }
        }
        for &escape in escapes {
            let parsed = loop {
                match self.dialect.parse(
                    self.lines.buffered(),
                    Some(escape),
                    width,
                    &mut self.fields,
                ) {
                    Err(Malformed::Unterminated) if self.lines.fill()? => {}
                    parsed => break parsed,
                }
            };
            if let Ok(length) = parsed {
                self.second_escape |= escape != escapes[0];
                return self.check_multiline(length).map(|lines| Some((length, lines)));
            }
        }
        if escapes.is_empty() || self.dialect.lenient {
            match self.dialect.parse(self.lines.buffered(), None, width, &mut self.fields) {
                Ok(length) => return Ok(Some((length, 1))),
                Err(found) => fault = found,
            }
        }
        self.reject(&fault).map(|()| None)
    }

    /// Skips the next line if that is allowed, which it never is for the header. Otherwise fails.
    fn reject(&mut self, fault: &Malformed) -> Result<()> {
        match (self.malformed(fault), &self.lines.rejects) {
            (Error::Row { row, reason, .. }, Some(rejects)) if self.width.is_some() => {
                rejects.lock().push((row, reason));
            }
            (error, _) => return Err(error),
        }
        self.lines.next().map(drop)
    }

    /// Checks that the next `length` bytes can only be one record, and returns their lines.
    fn check_multiline(&mut self, length: usize) -> Result<u64> {
        let lines = || self.lines.buffered()[..length].split_inclusive(|byte| *byte == b'\n');
        let is_record =
            |line| self.dialect.parse(line, None, self.width, &mut Fields::default()).is_ok();
        if self.dialect.lenient && lines().all(is_record) {
            return Err(self.error(
                "a quote starts a field and ends on a later line, but each of these lines is also a \
                 valid row; set `quotes` to true or false under [file] in the schema"
                    .into(),
            ));
        }
        // The next split would take a line inside this record for the start of a record.
        let last_line =
            self.lines.position + (length - lines().next_back().map_or(0, <[u8]>::len)) as u64;
        if last_line >= self.lines.end {
            return Err(self.error(format!("the row has a line break inside quotes; {MULTILINE}")));
        }
        let count = lines().count() as u64;
        self.multiline = true;
        Ok(count)
    }

    fn malformed(&self, fault: &Malformed) -> Error {
        let quoting = "close the quote, or set `quotes = false` under [file] in the schema";
        self.error(match fault {
            Malformed::Unterminated => format!("unterminated quoted field; {quoting}"),
            Malformed::AfterQuote(field) => format!(
                "unexpected text after the quoted field {field}; double the quotes inside it, or set \
                 `quotes = false` under [file] in the schema"
            ),
            Malformed::Count(count) => format!(
                "found {count} fields, expected {}; correct the row, or `delimiter` and `columns` \
                 under [file] in the schema",
                self.width.unwrap_or(0)
            ),
        })
    }

    fn error(&self, reason: String) -> Error {
        Error::Row { file: self.lines.file.clone(), row: self.lines.number + 1, reason }
    }
}

pub(crate) const MULTILINE: &str = "set `multiline = true` under [file] in the schema";

/// Calls `found` with each index of `byte` in `text`. Fields are too short for a call to `memchr`
/// each, so this tests eight bytes at a time (Warren, Hacker's Delight, section 6-1).
#[inline]
fn for_each_match(text: &[u8], byte: u8, mut found: impl FnMut(usize)) {
    const LOW_BITS: u64 = u64::from_ne_bytes([0x7f; 8]);
    let (words, tail) = text.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let different = u64::from_le_bytes(*word) ^ u64::from_ne_bytes([byte; 8]);
        let mut equal = !(((different & LOW_BITS) + LOW_BITS) | different | LOW_BITS);
        while equal != 0 {
            found(index * 8 + equal.trailing_zeros() as usize / 8);
            equal &= equal - 1;
        }
    }
    (text.len() - tail.len()..text.len()).filter(|&at| text[at] == byte).for_each(found);
}
