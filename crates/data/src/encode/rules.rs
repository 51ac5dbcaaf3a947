//! The settings of a schema that decide how single values are read.

use crate::encode::canonical;

/// An encoding and the words that mean "no value".
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    /// Whether values are converted to their [`canonical`] text, as they are since encoding 2.
    pub(crate) canonical: bool,
    pub(crate) missing: Words,
}

impl Rules {
    pub(crate) fn new(encoding: u32, missing: &[String]) -> Self {
        Self { canonical: encoding >= 2, missing: Words::new(encoding, missing) }
    }

    /// Returns the same encoding without missing-value words, for weights and vectors.
    pub(crate) fn without_missing(&self) -> &'static Self {
        const fn plain(canonical: bool) -> Rules {
            Rules { canonical, missing: Words { texts: Vec::new(), numbers: Vec::new() } }
        }
        static PLAIN: [Rules; 2] = [plain(false), plain(true)];
        &PLAIN[usize::from(self.canonical)]
    }

    /// Returns the bytes to hash for `text`, or `None` if it is missing.
    #[inline]
    pub(crate) fn text<'a>(
        &self,
        text: &'a [u8],
        scratch: &'a mut String,
    ) -> Result<Option<&'a [u8]>, String> {
        Ok(match self.present(text) {
            Some(text) if self.canonical => self.present(canonical::text(text, scratch)?),
            other => other,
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
pub(crate) struct Words {
    texts: Vec<Vec<u8>>,
    /// The words that are numbers. Empty in encoding 1, where words match only text.
    pub(crate) numbers: Vec<f64>,
}

impl Words {
    pub(crate) fn new(encoding: u32, words: &[String]) -> Self {
        let mut texts = Vec::from_iter(words.iter().map(|word| word.as_bytes().to_vec()));
        let (mut numbers, mut scratch) = (Vec::new(), String::new());
        for word in words.iter().filter(|_| encoding >= 2) {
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
    pub(crate) fn has_text(&self, text: &[u8]) -> bool {
        self.texts.iter().any(|word| word == text)
    }
}
