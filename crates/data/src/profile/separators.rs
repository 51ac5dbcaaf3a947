//! Recognizes texts that are lists, such as `a|b|c`.

use std::collections::BTreeMap;

use downpour_core::hash::{FNV_OFFSET, fnv1a};
use serde::{Deserialize, Serialize};

use super::Distinct;

/// The separators that rarely occur within a value.
const PLAIN: [&str; 4] = ["|", "^", "\u{1}", "\u{2}"];
/// The separators that also occur in names and sentences, the most likely first.
const AMBIGUOUS: [&str; 6] = ["; ", ";", ", ", ",", "\t", " "];
/// A separator must occur in one of this many texts.
const TEXTS_PER_LIST_MAX: u64 = 5;

/// How the texts of a column split at each separator that occurs in them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Separators(BTreeMap<String, Split>);

/// The texts that contain one separator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Split {
    texts: u64,
    /// Number of texts in which every item looks like an ID: a word with a digit.
    id_lists: u64,
    longest: usize,
    distinct_texts: Distinct,
    items: Distinct,
}

impl Separators {
    pub(super) fn add(&mut self, text: &str) {
        if text.bytes().all(is_word_byte) {
            return;
        }
        for separator in
            PLAIN.into_iter().chain(AMBIGUOUS).filter(|separator| text.contains(separator))
        {
            let split = self.0.entry(separator.into()).or_default();
            let items = text.split(separator);
            split.texts += 1;
            split.distinct_texts.insert(fnv1a(FNV_OFFSET, text.as_bytes()));
            split.id_lists += u64::from(items.clone().all(is_id));
            split.longest = split.longest.max(items.clone().count());
            items.for_each(|item| split.items.insert(fnv1a(FNV_OFFSET, item.as_bytes())));
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (separator, other) in &other.0 {
            let split = self.0.entry(separator.clone()).or_default();
            split.texts += other.texts;
            split.id_lists += other.id_lists;
            split.longest = split.longest.max(other.longest);
            split.distinct_texts.merge(&other.distinct_texts);
            split.items.merge(&other.items);
        }
    }

    /// Returns the separator of a column with `present` values.
    pub(super) fn find(&self, present: u64) -> Option<&'static str> {
        let is_separator = |separator: &&str| {
            let Some(split) = self.0.get(*separator) else { return false };
            // Lists combine few items in many ways, which names such as "New York" do not.
            let recombines = split.items.count() * 2 < split.distinct_texts.count();
            let has_ids = split.id_lists * 10 >= split.texts * 9;
            let is_list =
                PLAIN.contains(separator) || (split.longest > 2 && (recombines || has_ids));
            is_list && split.texts * TEXTS_PER_LIST_MAX >= present
        };
        PLAIN.into_iter().chain(AMBIGUOUS).find(is_separator)
    }
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-'
}

fn is_id(item: &str) -> bool {
    item.bytes().all(is_word_byte) && item.bytes().any(|byte| byte.is_ascii_digit())
}
