//! The canonical text of a value, which encoding 2 hashes. It is the same whether the value comes
//! typed from Parquet or as text from CSV. `docs/reference/schema.md` has the rules as a table.
//!
//! These rules define the keys of trained models. A change needs a new encoding.

use std::fmt::Write as _;

use chrono::{DateTime, Datelike as _, NaiveDate};

/// A 64-bit float holds every integer below this, and rounds larger ones.
pub(crate) const EXACT_F64: u64 = 1 << 53;
const DAY_S: i64 = 86_400;
pub(crate) const SECOND_NS: i64 = 1_000_000_000;

/// Returns the canonical form of `text`, which is empty for NaN. Most text is returned unchanged.
/// `out` is scratch space.
///
/// # Errors
/// Fails for an integer that was written as a float and is too large to be exact.
pub fn text<'a>(text: &'a [u8], out: &'a mut String) -> Result<&'a [u8], String> {
    out.clear();
    match text {
        b"True" | b"TRUE" => return Ok(b"true"),
        b"False" | b"FALSE" => return Ok(b"false"),
        b"NaN" | b"nan" | b"-nan" => return Ok(b""),
        b"-0" => return Ok(b"0"),
        _ if is_uuid(text) => {
            out.extend(text.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
        }
        [b'0'..=b'9' | b'-', ..] => match Moment::parse(text) {
            Some(moment) => _ = moment.write(out),
            None => write_whole_number(text, out)?,
        },
        _ => {}
    }
    Ok(if out.is_empty() { text } else { out.as_bytes() })
}

/// Returns false if [`text`] leaves every part of `bytes` unchanged. One vectorized pass over a
/// column's buffer is much cheaper than a test of each value.
pub(crate) fn may_change(bytes: &[u8]) -> bool {
    let is_special = |byte: u8| {
        let is = |other: u8| u8::from(byte == other);
        u8::from(byte.wrapping_sub(b'+') <= b'.' - b'+')
            | is(b':')
            | is(b'T')
            | is(b'F')
            | is(b'N')
            | is(b'n')
    };
    bytes.chunks(512).any(|chunk| chunk.iter().fold(0, |any, byte| any | is_special(*byte)) != 0)
}

/// Returns the number that a boolean, date, timestamp or time of day stands for.
pub fn number(text: &[u8]) -> Option<f64> {
    match text {
        b"true" | b"True" | b"TRUE" => Some(1.0),
        b"false" | b"False" | b"FALSE" => Some(0.0),
        _ => Moment::parse(text).map(Moment::number),
    }
}

/// Returns 0.7 for 0.699999988079071, which is the 32-bit float 0.7 after a cast to 64 bits. Other
/// numbers are unchanged. Six digits are the most that every 32-bit float preserves.
pub(crate) fn unwidened(x: f64) -> f64 {
    if x.fract() == 0.0 || f64::from(x as f32) != x {
        return x;
    }
    format!("{x:.5e}").parse().ok().filter(|&short: &f64| short as f32 == x as f32).unwrap_or(x)
}

fn is_uuid(text: &[u8]) -> bool {
    let fits = |(at, byte): (usize, &u8)| match at {
        8 | 13 | 18 | 23 => *byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    text.len() == 36 && text.iter().enumerate().all(fits)
}

pub fn write_uuid(bytes: &[u8], out: &mut String) {
    for (at, byte) in bytes.iter().enumerate() {
        if matches!(at, 4 | 6 | 8 | 10) {
            out.push('-');
        }
        out.extend(
            [byte >> 4, byte & 15].map(|nibble| char::from(b"0123456789abcdef"[nibble as usize])),
        );
    }
}

/// Writes the digits of a whole number such as `42.0` or `1e+06`, and nothing for other text. A
/// point or the sign of an exponent is required, because `12e45` may be a hexadecimal ID.
fn write_whole_number(text: &[u8], out: &mut String) -> Result<(), String> {
    let mut rest = Cursor(text);
    let negative = rest.skip(b"-");
    let whole = rest.digits();
    let fraction = rest.skip(b".").then(|| rest.digits());
    let mut exponent = None;
    if rest.skip(b"eE") {
        let minus = rest.skip(b"-");
        let signed = minus || rest.skip(b"+");
        let digits = rest.digits();
        if !(signed || fraction.is_some()) || !(1..=2).contains(&digits.len()) {
            return Ok(());
        }
        exponent = Some(if minus { -value(digits) } else { value(digits) });
    }
    if !rest.0.is_empty()
        || matches!(whole, [] | [b'0', _, ..])
        || matches!((fraction, exponent), (None, None) | (Some([]), _))
    {
        return Ok(());
    }
    let fraction = fraction.unwrap_or_default();
    out.extend(whole.iter().chain(fraction).map(|digit| char::from(*digit)));
    if !scale_digits(out, fraction.len() as i64 - exponent.unwrap_or(0)) {
        out.clear();
        return Ok(());
    }
    // Writers print a float of up to 16 digits with `.0`, and a larger one with an exponent.
    let is_float = exponent.is_some() || (fraction.len() == 1 && out.len() == 16);
    if is_float && out.len() > 20 {
        // No 64-bit ID is this large.
        out.clear();
    } else if is_float && !out.parse().is_ok_and(|integer: u64| integer < EXACT_F64) {
        return Err(lost_digits(String::from_utf8_lossy(text), 64, 53));
    } else if negative && out != "0" {
        out.insert(0, '-');
    }
    Ok(())
}

/// Divides the number in `digits` by `10^scale`. Returns false if the result is not whole.
pub(crate) fn scale_digits(digits: &mut String, scale: i64) -> bool {
    digits.drain(..digits.len() - digits.trim_start_matches('0').len());
    let zeros = digits.len() - digits.trim_end_matches('0').len();
    match usize::try_from(scale) {
        _ if digits.is_empty() => digits.push('0'),
        Ok(scale) if scale > zeros => return false,
        Ok(scale) => digits.truncate(digits.len() - scale),
        Err(_) => digits.extend((scale..0).map(|_| '0')),
    }
    true
}

pub(crate) fn lost_digits(value: impl std::fmt::Display, bits: u32, exact_bits: u32) -> String {
    format!(
        "{value} is a {bits}-bit float of 2^{exact_bits} or more, so it may have lost digits and \
         different IDs would share a key; write the column as integers or text (in pandas, use \
         the type \"Int64\" before a merge)"
    )
}

/// An instant since 1970 in UTC, or a time of day.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Moment {
    pub seconds: i64,
    pub nanos: i64,
    pub has_date: bool,
}

impl Moment {
    /// Parses an ISO 8601 date, timestamp or time of day. Without a zone, it is in UTC.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let has_date = text.get(4) == Some(&b'-');
        let mut rest = Cursor(text);
        let mut seconds = 0;
        let mut nanos = 0;
        if has_date {
            let year = rest.fixed(4)?;
            let month = rest.after(b"-")?;
            let day = rest.after(b"-")?;
            let date = NaiveDate::from_ymd_opt(year as i32, month as u32, day as u32)?;
            seconds = i64::from(date.to_epoch_days()) * DAY_S;
            if !rest.skip(b"T ") {
                return (rest.0.is_empty() && year > 0).then_some(Self {
                    seconds,
                    nanos,
                    has_date,
                });
            }
        }
        let hour = rest.fixed(2)?;
        let minute = rest.after(b":")?;
        // Without a date or seconds, `16:10` may as well be a ratio.
        let has_seconds = !has_date || rest.0.starts_with(b":");
        let second = if has_seconds { rest.after(b":")? } else { 0 };
        if has_seconds && rest.skip(b".") {
            let digits = Some(rest.digits()).filter(|digits| (1..=9).contains(&digits.len()))?;
            nanos = value(digits) * 10_i64.pow(9 - digits.len() as u32);
        }
        seconds += clock(hour, minute, second)? - rest.zone()?;
        let seconds = if has_date { seconds } else { seconds.rem_euclid(DAY_S) };
        Some(Self { seconds, nanos, has_date }).filter(Self::is_valid)
    }

    /// Returns true within the years 1 to 9999, or within one day for a time of day.
    fn is_valid(&self) -> bool {
        let range = if self.has_date { -62_135_596_800..253_402_300_800 } else { 0..DAY_S };
        range.contains(&self.seconds)
    }

    /// Returns the seconds since 1970, or since midnight.
    #[must_use]
    pub fn number(self) -> f64 {
        self.seconds as f64 + self.nanos as f64 / SECOND_NS as f64
    }

    /// Writes `2026-01-31 08:30:00.25`. Midnight is only the date, as pandas writes it.
    pub fn write(self, out: &mut String) -> Result<(), String> {
        let Some(at) = DateTime::from_timestamp(self.seconds, 0).filter(|_| self.is_valid()) else {
            let range = if self.has_date { "the years 1 to 9999" } else { "one day" };
            return Err(format!("the time is outside {range}; replace it with null"));
        };
        let second = self.seconds.rem_euclid(DAY_S);
        if self.has_date {
            _ = write!(out, "{:04}-{:02}-{:02}", at.year(), at.month(), at.day());
            if (second, self.nanos) == (0, 0) {
                return Ok(());
            }
            out.push(' ');
        }
        _ = write!(out, "{:02}:{:02}:{:02}", second / 3600, second / 60 % 60, second % 60);
        if self.nanos > 0 {
            _ = write!(out, ".{:09}", self.nanos);
            out.truncate(out.trim_end_matches('0').len());
        }
        Ok(())
    }
}

fn clock(hour: i64, minute: i64, second: i64) -> Option<i64> {
    (hour < 24 && minute < 60 && second < 60).then_some(hour * 3600 + minute * 60 + second)
}

fn value(digits: &[u8]) -> i64 {
    digits.iter().fold(0, |value, digit| value * 10 + i64::from(digit - b'0'))
}

/// The text that remains to be parsed.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    /// Skips the next byte if it is one of `bytes`.
    fn skip(&mut self, bytes: &[u8]) -> bool {
        let found = self.0.first().is_some_and(|next| bytes.contains(next));
        self.0 = &self.0[usize::from(found)..];
        found
    }

    fn digits(&mut self) -> &'a [u8] {
        let digits;
        (digits, self.0) =
            self.0.split_at(self.0.iter().take_while(|byte| byte.is_ascii_digit()).count());
        digits
    }

    /// Reads exactly `count` digits.
    fn fixed(&mut self, count: usize) -> Option<i64> {
        let digits;
        (digits, self.0) = self.0.split_at_checked(count)?;
        digits.iter().all(u8::is_ascii_digit).then(|| value(digits))
    }

    /// Reads a separator and two digits.
    fn after(&mut self, separator: &[u8]) -> Option<i64> {
        self.skip(separator).then(|| self.fixed(2))?
    }

    /// Reads all remaining text as an offset from UTC, in seconds.
    fn zone(mut self) -> Option<i64> {
        let sign = match self.0 {
            b"" | b"Z" | b" UTC" => return Some(0),
            [b'+', ..] => 1,
            [b'-', ..] => -1,
            _ => return None,
        };
        let hour = self.after(b"+-")?;
        let mut minute = 0;
        if !self.0.is_empty() {
            self.skip(b":");
            minute = self.fixed(2)?;
        }
        clock(hour, minute, 0).filter(|_| self.0.is_empty()).map(|offset| sign * offset)
    }
}
