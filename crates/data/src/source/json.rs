//! Parses JSON objects. Numbers keep their text, so that an ID never passes through a float.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::source::record::{Record, Value, into_owned};

const DEPTH_MAX: usize = 64;

/// Parses one object, or returns why `text` is not one.
pub(crate) fn parse(text: &[u8]) -> Result<Record<'_>, String> {
    let invalid = |cause: &dyn fmt::Display| format!("not a valid JSON object ({cause})");
    let text = std::str::from_utf8(text).map_err(|error| invalid(&error))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    object(text, 0).or_else(|error| {
        let strict = without_bare_words(text).ok_or_else(|| invalid(&error))?;
        object(&strict, 0).map(into_owned).map_err(|error| invalid(&error))
    })
}

/// Replaces the words that Python's `json` writes for floats, if there are any outside of strings.
fn without_bare_words(text: &str) -> Option<String> {
    const WORDS: [(&str, &str); 3] =
        [("NaN", "null"), ("Infinity", "\"inf\""), ("-Infinity", "\"-inf\"")];
    let mut strict = String::new();
    let mut copied = 0;
    let mut is_quoted = false;
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'\\' => _ = bytes.next(),
            b'N' | b'I' | b'-' if !is_quoted && at >= copied => {
                if let Some((word, value)) =
                    WORDS.iter().find(|pair| text[at..].starts_with(pair.0))
                {
                    strict.extend([&text[copied..at], *value]);
                    copied = at + word.len();
                }
            }
            _ => {}
        }
    }
    (copied > 0).then(|| strict + &text[copied..])
}

fn object(text: &str, depth: usize) -> serde_json::Result<Record<'_>> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let record = parser.deserialize_map(ObjectVisitor { depth })?;
    parser.end().map(|()| record)
}

fn value(raw: &RawValue, depth: usize) -> serde_json::Result<Value<'_>> {
    let text = raw.get();
    Ok(match text.as_bytes() {
        _ if depth > DEPTH_MAX => {
            let problem = format!("it is nested too deeply, beyond {DEPTH_MAX} levels");
            return Err(serde_json::Error::custom(problem));
        }
        b"null" => Value::Null,
        [b'{', ..] => Value::Object(object(text, depth + 1)?),
        [b'[', ..] => {
            let items: Vec<&RawValue> = serde_json::from_str(text)?;
            let items = items.into_iter().map(|item| value(item, depth + 1));
            Value::List(items.collect::<Result<_, _>>()?)
        }
        [b'"', plain @ .., b'"'] if !plain.contains(&b'\\') => Value::Text(plain.into()),
        [b'"', ..] => Value::Text(serde_json::from_str::<Text>(text)?.0),
        // Without a sign, the encoder takes `1e3` for a hexadecimal ID.
        other => match other.windows(2).position(|pair| matches!(pair, [b'e' | b'E', b'0'..=b'9']))
        {
            Some(at) => Value::Text([&other[..=at], b"+", &other[at + 1..]].concat().into()),
            None => Value::Text(other.into()),
        },
    })
}

struct ObjectVisitor {
    depth: usize,
}

impl<'a> Visitor<'a> for ObjectVisitor {
    type Value = Record<'a>;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut map: M) -> Result<Record<'a>, M::Error> {
        let mut record = Vec::new();
        while let Some((Text(key), raw)) = map.next_entry()? {
            record.push((key, value(raw, self.depth).map_err(M::Error::custom)?));
        }
        Ok(record)
    }
}

/// The bytes of a string, which may have half of a surrogate pair.
#[derive(serde::Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, [u8]>);
