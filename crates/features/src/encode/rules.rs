//! The settings of a schema that decide how single values are read.

use crate::DateOrder;
use crate::encode::canonical;
use crate::encode::notation::Notation;

/// The words that mean "no value", and the notation of values that come without one.
#[derive(Clone, Debug)]
pub struct Rules {
    pub(crate) missing: Words,
    pub(crate) notation: Notation,
}

/// The rules without missing-value words, for weights and vectors.
pub static PLAIN: Rules =
    Rules { missing: Words { texts: Vec::new(), numbers: Vec::new() }, notation: Notation::PLAIN };

impl Rules {
    pub fn new(missing: &[String]) -> Self {
        Self { missing: Words::new(missing), notation: Notation::PLAIN }
    }

    pub(crate) fn with_date_order(self, date_order: Option<DateOrder>) -> Self {
        Self { notation: Notation { date_order, ..self.notation }, ..self }
    }

    /// Returns the bytes to hash for `text`, or `None` if it is missing.
    #[inline]
    pub(crate) fn text<'a>(
        &self,
        text: &'a [u8],
        scratch: &'a mut String,
    ) -> Result<Option<&'a [u8]>, String> {
        Ok(match self.present(text) {
            Some(text) => self.present(canonical::text(text, scratch)?),
            None => None,
        })
    }

    /// Returns `text`, or `None` if it is empty or literally one of the missing-value words.
    #[inline]
    pub(crate) fn present<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        (!text.is_empty() && !self.missing.has_text(text)).then_some(text)
    }

    /// Returns true if `text` is missing, however it is spelled.
    pub(crate) fn is_missing(&self, text: &[u8]) -> bool {
        matches!(self.text(text, &mut String::new()), Ok(None))
    }
}

/// A list of words from the schema, such as `missing` or `positive`, prepared for matching.
#[derive(Clone, Debug)]
pub struct Words {
    pub(crate) texts: Vec<Vec<u8>>,
    /// The words that are numbers.
    pub(crate) numbers: Vec<f64>,
}

impl Words {
    pub fn new(words: &[String]) -> Self {
        let mut texts = Vec::from_iter(words.iter().map(|word| word.as_bytes().to_vec()));
        let mut numbers = Vec::new();
        let mut scratch = String::new();
        for word in words {
            let text = canonical::text(word.as_bytes(), &mut scratch).unwrap_or(word.as_bytes());
            texts.push(text.to_vec());
            match text {
                b"1" => texts.push(b"true".to_vec()),
                b"0" => texts.push(b"false".to_vec()),
                _ => {}
            }
            numbers.extend(word.parse::<f64>().ok().filter(|number| !number.is_nan()));
        }
        texts.sort_unstable();
        texts.dedup();
        Self { texts, numbers }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    #[inline]
    pub fn has_text(&self, text: &[u8]) -> bool {
        self.texts.iter().any(|word| word == text)
    }
}
