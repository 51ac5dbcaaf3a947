//! A pull parser for JSON that borrows from the text.
//!
//! `serde_json` cannot be used, because tritonclient and Python's `json` write a missing number as
//! a bare `NaN`, which it rejects.

use std::borrow::Cow;

use crate::error::{Error, Result};

const DEPTH_MAX: usize = 32;

/// A value that is neither an array nor an object.
#[derive(Debug, PartialEq)]
pub(crate) enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    Float(f64),
    Text(Cow<'a, str>),
}

/// Strips the byte order mark with which some Windows programs start a request.
pub(crate) fn without_mark(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)
}

#[derive(Clone)]
pub(crate) struct Parser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self { text, at: text.len() - without_mark(text.as_bytes()).len() }
    }

    #[cold]
    fn expected(&self, what: &str) -> Error {
        Error::invalid(format!("invalid JSON: expected {what} at byte {}", self.at))
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        self.text.as_bytes().get(self.at..).unwrap_or_default()
    }

    /// Skips whitespace and returns the next byte.
    #[inline]
    pub(crate) fn peek(&mut self) -> Option<u8> {
        loop {
            match self.text.as_bytes().get(self.at) {
                Some(b' ' | b'\n' | b'\r' | b'\t') => self.at += 1,
                next => return next.copied(),
            }
        }
    }

    #[inline]
    fn eat(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.at += usize::from(found);
        found
    }

    #[inline]
    fn expect(&mut self, byte: u8, what: &str) -> Result<()> {
        if self.eat(byte) { Ok(()) } else { Err(self.expected(what)) }
    }

    pub(crate) fn end(&mut self) -> Result<()> {
        self.peek().map_or(Ok(()), |_| Err(self.expected("the end of the text")))
    }

    /// Reads an array. `element` must read one value.
    #[inline]
    pub(crate) fn array(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        self.expect(b'[', "an array")?;
        if self.eat(b']') {
            return Ok(());
        }
        loop {
            element(self)?;
            if !self.eat(b',') {
                return self.expect(b']', "',' or ']'");
            }
        }
    }

    /// Reads an object. `field` must read the value of a key. Fields that are null are left out.
    #[inline]
    pub(crate) fn object(
        &mut self,
        mut field: impl FnMut(&mut Self, &str) -> Result<()>,
    ) -> Result<()> {
        self.object_with_nulls(|parser, key| match parser.peek() {
            Some(b'n') => parser.scalar().map(drop),
            _ => field(parser, key),
        })
    }

    /// Reads an object. `field` must read the value of a key, which may be null.
    #[inline]
    pub(crate) fn object_with_nulls(
        &mut self,
        mut field: impl FnMut(&mut Self, &str) -> Result<()>,
    ) -> Result<()> {
        self.expect(b'{', "an object")?;
        if self.eat(b'}') {
            return Ok(());
        }
        loop {
            let key = self.string()?;
            self.expect(b':', "':'")?;
            field(self, &key)?;
            if !self.eat(b',') {
                return self.expect(b'}', "',' or '}'");
            }
        }
    }

    /// Reads any value.
    pub(crate) fn skip(&mut self) -> Result<()> {
        self.skip_within(DEPTH_MAX)
    }

    fn skip_within(&mut self, depth: usize) -> Result<()> {
        match self.peek() {
            Some(b'[' | b'{') if depth == 0 => {
                Err(self.expected(&format!("less deeply nested values, within {DEPTH_MAX} levels")))
            }
            Some(b'[') => self.array(|parser| parser.skip_within(depth - 1)),
            Some(b'{') => self.object(|parser, _| parser.skip_within(depth - 1)),
            _ => self.scalar().map(drop),
        }
    }

    // Most strings are short keys, for which the call costs more than the scan.
    #[inline(always)]
    pub(crate) fn string(&mut self) -> Result<Cow<'a, str>> {
        self.expect(b'"', "a string")?;
        let rest = self.rest();
        match rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' ')) {
            Some(length) if rest[length] == b'"' => {
                let text = &self.text[self.at..self.at + length];
                self.at += length + 1;
                Ok(Cow::Borrowed(text))
            }
            _ => self.escaped_string().map(Cow::Owned),
        }
    }

    #[inline(never)]
    fn escaped_string(&mut self) -> Result<String> {
        let quoted = self.text.as_bytes().get(self.at - 1..).unwrap_or_default();
        let mut strings = serde_json::Deserializer::from_slice(quoted).into_iter();
        let text = strings.next().and_then(std::result::Result::ok);
        let text = text.ok_or_else(|| self.expected("a complete string with valid escapes"))?;
        self.at += strings.byte_offset() - 1;
        Ok(text)
    }

    pub(crate) fn integer(&mut self) -> Result<i64> {
        let start = self.at;
        if let Ok(Scalar::Int(value)) = self.scalar() {
            return Ok(value);
        }
        self.at = start;
        Err(self.expected("a 64-bit integer"))
    }

    #[inline]
    pub(crate) fn scalar(&mut self) -> Result<Scalar<'a>> {
        if self.peek() == Some(b'"') {
            return self.string().map(Scalar::Text);
        }
        let rest = self.rest();
        let in_word =
            |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let length = rest.iter().position(|byte| !in_word(byte)).unwrap_or(rest.len());
        let word = &self.text[self.at..self.at + length];
        let value = match word.as_bytes() {
            [b'0'..=b'9', ..] | [b'-', b'0'..=b'9', ..] => number(word),
            b"null" => Some(Scalar::Null),
            b"true" => Some(Scalar::Bool(true)),
            b"false" => Some(Scalar::Bool(false)),
            b"NaN" | b"Infinity" | b"-Infinity" => word.parse().ok().map(Scalar::Float),
            _ => None,
        };
        let value = value.ok_or_else(|| self.expected("a number, string, boolean or null"))?;
        self.at += length;
        Ok(value)
    }
}

#[inline]
fn number(word: &str) -> Option<Scalar<'static>> {
    let integer = || word.parse().map(Scalar::Int).or_else(|_| word.parse().map(Scalar::Unsigned));
    let integer = if word.bytes().any(|byte| byte == b'.') { None } else { integer().ok() };
    integer.or_else(|| word.parse().ok().map(Scalar::Float))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_are_exact() {
        for (text, expected) in [
            ("9007199254740993", Scalar::Int((1 << 53) + 1)),
            ("-9223372036854775808", Scalar::Int(i64::MIN)),
            ("18446744073709551615", Scalar::Unsigned(u64::MAX)),
            ("18446744073709551616", Scalar::Float(18_446_744_073_709_551_616.0)),
            (" -1.5E+2 ", Scalar::Float(-150.0)),
            ("-Infinity", Scalar::Float(f64::NEG_INFINITY)),
            (r#""é\"\u00e9\ud83d\ude00" "#, Scalar::Text("é\"é😀".into())),
        ] {
            let mut parser = Parser::new(text);
            assert_eq!(parser.scalar().unwrap(), expected);
            parser.end().unwrap();
        }
    }

    #[test]
    fn malformed_text_is_rejected() {
        let deep = "[".repeat(100_000);
        for text in [
            "",
            "[1,]",
            "[1 2]",
            "{1:2}",
            r#"{"a"}"#,
            r#"{"a":nul}"#,
            "\"a",
            "\"\n\"",
            r#""\x""#,
            r#""\ud83d""#,
            "1e",
            "0x10",
            "+1",
            "é",
            "[]]",
            &deep,
        ] {
            let mut parser = Parser::new(text);
            assert!(parser.skip().and_then(|()| parser.end()).is_err(), "{text}");
        }
    }
}
