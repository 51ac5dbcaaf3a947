//! Reads numbers and times as people write them, such as `12,5` and `31 Jan 2026 8:30 PM`.
//!
//! Only text that is no plain number or ISO 8601 time gets here. The one rule for keys is
//! [`Notation::whole`], because their [canonical text](super::canonical) is part of trained models.

use std::str::FromStr as _;

use arrow_schema::Field;
use chrono::{Month, Weekday};

use crate::DateOrder;
use crate::encode::canonical::{self, Moment};
use crate::encode::column::{Fault, NOT_A_NUMBER_FIX, parse_float, show};

/// The metadata key under which a field has its notation.
const NOTATION: &str = "downpour.notation";
const ORDERS: [DateOrder; 3] = [DateOrder::Dmy, DateOrder::Mdy, DateOrder::Ymd];
const MARKS: [DecimalMark; 3] = [DecimalMark::Point, DecimalMark::Comma, DecimalMark::Either];
const TIME_BYTES_MAX: usize = 64;

/// How a file writes numbers and dates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notation {
    pub decimal: DecimalMark,
    /// `None` if each date must show its own order.
    pub date_order: Option<DateOrder>,
    /// Whether the key `7,0` is 7, as `7.0` is.
    pub has_comma_keys: bool,
    /// Whether the values at hand have decimal commas, although the file's first rows left it open.
    pub has_shown_commas: bool,
}

/// The character before the fraction of a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum DecimalMark {
    #[default]
    Point,
    /// A point is accepted too, unless it may separate thousands.
    Comma,
    /// A comma is accepted too, unless it may separate thousands.
    Either,
}

impl DecimalMark {
    /// Returns the mark of a number such as `12,5` or `1.234,5`, if it cannot separate thousands.
    #[must_use]
    pub fn shown_by(text: &[u8]) -> Option<Self> {
        let shows = |mark| text.contains(&mark) && !may_group_thousands(text, mark);
        if shows(b',') && with_comma(text).or_else(|| with_thousands(text, ',')).is_some() {
            return Some(Self::Comma);
        }
        let number = || parse_float(text).or_else(|| with_thousands(text, '.'));
        shows(b'.').then(number)?.map(|_| Self::Point)
    }

    /// Returns true if the commas of `text`, if it has any, can be the decimal mark.
    #[must_use]
    pub fn explains_commas(text: &[u8]) -> bool {
        !text.contains(&b',') || with_comma(text).or_else(|| with_thousands(text, ',')).is_some()
    }
}

impl Notation {
    pub(crate) const PLAIN: Self = Self {
        decimal: DecimalMark::Point,
        date_order: None,
        has_comma_keys: false,
        has_shown_commas: false,
    };

    /// Returns `field` with this notation, which [`Column`](super::column::Column) then follows.
    #[must_use]
    pub fn attach(self, field: &Field) -> Field {
        let order = self.date_order.map_or(ORDERS.len(), |order| order as usize);
        let mut field = field.clone();
        let text = format!("{}{order}{}", self.decimal as u8, u8::from(self.has_comma_keys));
        field.metadata_mut().insert(NOTATION.to_owned(), text);
        field
    }

    /// Returns the notation that is attached to `field`.
    #[must_use]
    pub fn of(field: &Field) -> Option<Self> {
        let &[decimal, order, keys] = field.metadata().get(NOTATION)?.as_bytes() else {
            return None;
        };
        let index = |digit: u8| usize::from(digit.wrapping_sub(b'0'));
        let date_order = ORDERS.get(index(order)).copied();
        let decimal = *MARKS.get(index(decimal))?;
        Some(Self { decimal, date_order, has_comma_keys: keys == b'1', ..Self::PLAIN })
    }

    /// Returns the notation of a column with these values. Other columns, and rows far from the
    /// file's start, may differ from what has decided the file's mark.
    pub(crate) fn among<'a>(self, mut values: impl Iterator<Item = &'a [u8]>) -> Self {
        let has_comma = |text: &[u8]| {
            text.contains(&b',') && DecimalMark::shown_by(text) == Some(DecimalMark::Comma)
        };
        let has_shown_commas = self.decimal == DecimalMark::Either && values.any(has_comma);
        Self { has_shown_commas, ..self }
    }

    /// Returns the integer of a key such as `7,0`, which pandas writes in a column with gaps.
    #[inline]
    pub(crate) fn whole(self, text: &[u8]) -> &[u8] {
        if !self.has_comma_keys {
            return text;
        }
        let Some(comma) = memchr::memchr(b',', text) else { return text };
        let (whole, zeros) = (&text[..comma], &text[comma + 1..]);
        let digits = whole.strip_prefix(b"-").unwrap_or(whole);
        let is_whole = (whole == b"0" || matches!(digits, [b'1'..=b'9', ..]))
            && digits.iter().all(u8::is_ascii_digit)
            && matches!(zeros, b"0" | b"00");
        if is_whole { whole } else { text }
    }

    /// Returns false if text such as `1.234` is in doubt, although Rust can parse it.
    #[inline]
    pub(crate) fn trusts_points(self) -> bool {
        self.decimal != DecimalMark::Comma && !self.has_shown_commas
    }

    /// Parses a number, a boolean or a time, ignoring surrounding whitespace.
    pub(crate) fn number(self, text: &[u8]) -> Result<f64, Fault> {
        let plain = || parse_float(text).or_else(|| canonical::number(text.trim_ascii()));
        let time = || Some(self.moment(text)?.map(Moment::number));
        self.decimal(text).or_else(|| plain().map(Ok)).or_else(time).unwrap_or_else(|| {
            let hint = match with_comma(text) {
                Some(_) if may_group_thousands(text, b',') => {
                    ". If the comma separates thousands, remove it. If it is the decimal mark, set \
                     `decimal = \",\"` under [file] in the schema"
                }
                Some(_) => ". For decimal commas, set `decimal = \",\"` under [file] in the schema",
                None => "",
            };
            Err(format!("{} is not a number{NOT_A_NUMBER_FIX}{hint}", show(text)))
        })
    }

    /// Parses a number with a decimal comma or separated thousands. Returns `None` for other text.
    #[inline]
    #[must_use]
    pub fn decimal(self, text: &[u8]) -> Option<Result<f64, Fault>> {
        let doubtful = match self.decimal {
            DecimalMark::Point => return with_thousands(text, '.').map(Ok),
            DecimalMark::Comma => b'.',
            DecimalMark::Either if self.has_shown_commas && !text.contains(&b',') => b'.',
            DecimalMark::Either => b',',
        };
        if !may_group_thousands(text, doubtful) {
            let grouped = || with_thousands(text, ',').or_else(|| with_thousands(text, '.'));
            return with_comma(text).or_else(grouped).map(Ok);
        }
        let mark = char::from(doubtful);
        Some(Err(format!(
            "{} is ambiguous, because \"{mark}\" may separate thousands in this file; remove such \
             separators, or set `decimal = \"{mark}\"` under [file] in the schema",
            show(text)
        )))
    }

    /// Parses a date, a time of day or both. Returns `None` if `text` is none of them.
    #[must_use]
    pub fn moment(self, text: &[u8]) -> Option<Result<Moment, Fault>> {
        if text.len() > TIME_BYTES_MAX || !text.iter().any(u8::is_ascii_digit) {
            return None;
        }
        let whole = std::str::from_utf8(text).ok()?.trim();
        let hour_start =
            |colon| whole[..colon].trim_end_matches(|c: char| c.is_ascii_digit()).len();
        let (date, time) = whole.split_at(whole.find(':').map_or(whole.len(), hour_start));
        let time = if time.is_empty() { "00:00".into() } else { iso_time(time)? };
        if date.is_empty() {
            return Moment::parse(time.as_bytes()).map(Ok);
        }
        let date = date.trim_end_matches([' ', ',', 'T']);
        let (parts, has_name) = date_parts(date)?;
        // Versions such as `1.2.10` are more common than such dates.
        let allows_short_year = has_name || date.contains('/') || self.date_order.is_some();
        let read = |order| {
            let date = iso_date(parts, order, allows_short_year)?;
            Moment::parse(format!("{date} {time}").as_bytes())
        };
        if let Some(moment) = self.date_order.and_then(read) {
            return Some(Ok(moment));
        }
        let mut readings = ORDERS.into_iter().filter_map(read);
        let first = readings.next()?;
        let problem = if self.date_order.is_some() && !has_name && parts[0].len() < 4 {
            "is not in the declared order; correct it, or"
        } else if readings.any(|other| other != first) {
            "is ambiguous, because the day, the month and the year could be in another order; \
             write it as in 2026-01-31, or"
        } else {
            return Some(Ok(first));
        };
        Some(Err(format!(
            "the date {} {problem} set `date_order` to \"dmy\", \"mdy\" or \"ymd\" under [file] in \
             the schema",
            show(text)
        )))
    }
}

/// Parses a number that has a decimal comma.
fn with_comma(text: &[u8]) -> Option<f64> {
    let comma = memchr::memchr(b',', text)?;
    let mut text = text.to_vec();
    text[comma] = b'.';
    let is_digit =
        |at: Option<usize>| at.and_then(|at| text.get(at)).is_some_and(u8::is_ascii_digit);
    (is_digit(comma.checked_sub(1)) && is_digit(Some(comma + 1))).then(|| parse_float(&text))?
}

/// Parses a number such as `1,234.5`, whose decimal `mark` shows what separates its thousands.
fn with_thousands(text: &[u8], mark: char) -> Option<f64> {
    memchr::memchr(mark as u8, text)?;
    let (whole, fraction) = std::str::from_utf8(text).ok()?.trim().split_once(mark)?;
    let mut groups = whole.split([',', '.', '\u{a0}', '\u{202f}']);
    let mut plain = groups.next()?.to_owned();
    let first = digits(plain.strip_prefix('-').unwrap_or(&plain), 3).filter(|first| *first > 0);
    first.filter(|_| plain.len() < whole.len())?;
    for group in groups {
        plain += digits(group, 3).filter(|_| group.len() == 3).map(|_| group)?;
    }
    digits(fraction, 9)?;
    format!("{plain}.{fraction}").parse().ok()
}

/// Returns true for text such as `1,234`, if `mark` is the comma.
fn may_group_thousands(text: &[u8], mark: u8) -> bool {
    let text = text.trim_ascii();
    let digits = text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
    let [whole @ .., found, a, b, c] = digits else { return false };
    *found == mark
        && matches!(whole, [b'1'..=b'9', ..] if whole.len() <= 3)
        && whole.iter().chain([a, b, c]).all(u8::is_ascii_digit)
}

/// Returns the three parts of a date without its weekday, and whether one of them is a word.
fn date_parts(date: &str) -> Option<([&str; 3], bool)> {
    let parts = date.split(['/', '.', '-', ' ', ',']).filter(|part| !part.is_empty());
    let mut parts = parts.peekable();
    parts.next_if(|first| Weekday::from_str(first).is_ok());
    let found = [parts.next()?, parts.next()?, parts.next()?];
    let has_name = found.iter().any(|part| part.starts_with(char::is_alphabetic));
    // Three numbers with spaces or commas between them are a list.
    let is_date = has_name || ['/', '.', '-'].iter().any(|&mark| date.matches(mark).count() == 2);
    (is_date && parts.next().is_none()).then_some((found, has_name))
}

fn iso_date([a, b, c]: [&str; 3], order: DateOrder, allows_short_year: bool) -> Option<String> {
    let (year, month, day) = match order {
        DateOrder::Dmy => (c, b, a),
        DateOrder::Mdy => (c, a, b),
        DateOrder::Ymd => (a, b, c),
    };
    let year = match (year.len(), digits(year, 4)?) {
        (4, year) => year,
        // The centuries are those of POSIX's `strptime`.
        (2, year) if allows_short_year => year + if year < 69 { 2000 } else { 1900 },
        _ => return None,
    };
    let named = || Month::from_str(month).ok().map(|month| month.number_from_month());
    Some(format!("{year:04}-{:02}-{:02}", digits(month, 2).or_else(named)?, digits(day, 2)?))
}

/// Rewrites a time such as `8:30 PM +0100` as ISO 8601 has it.
fn iso_time(time: &str) -> Option<String> {
    let end = time.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
    let (clock, rest) = time.split_at(end.unwrap_or(time.len()));
    let (hour, minutes) = clock.split_once(':')?;
    let hour = digits(hour, 2)?;
    let rest = rest.trim_start().to_ascii_uppercase();
    let (hour, seconds, zone) = match rest.split_at_checked(2) {
        Some((half @ ("AM" | "PM"), zone)) if (1..=12).contains(&hour) => {
            let seconds = if minutes.contains(':') { "" } else { ":00" };
            (hour % 12 + if half == "PM" { 12 } else { 0 }, seconds, zone.trim_start())
        }
        _ => (hour, "", rest.as_str()),
    };
    let zone = if matches!(zone, "UTC" | "GMT") { "" } else { zone };
    Some(format!("{hour:02}:{minutes}{seconds}{zone}"))
}

fn digits(text: &str, count_max: usize) -> Option<u32> {
    let fits = text.len() <= count_max && text.bytes().all(|byte| byte.is_ascii_digit());
    fits.then(|| text.parse().ok())?
}
