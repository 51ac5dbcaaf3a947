//! Maps the values of a label with many classes to their indices.

use std::collections::BTreeMap;

use crate::encode::column::{Column, Fault, Scratch, show};
use crate::encode::rules::Words;

/// The classes of a label. A value matches a class as it would match a `positive` word.
#[derive(Clone, Debug, PartialEq)]
pub struct Classes {
    names: Vec<String>,
    by_text: BTreeMap<Vec<u8>, usize>,
    by_number: Vec<(f64, usize)>,
}

impl Classes {
    /// Maximum number of classes. Batches of results and the metrics grow with it.
    pub const MAX: usize = 1024;

    pub(crate) fn new(names: &[String]) -> Result<Self, String> {
        if !(2..=Self::MAX).contains(&names.len()) {
            return Err(format!(
                "`classes` must list from 2 to {} values, but has {}; to choose among more, use a \
                 retrieval model",
                Self::MAX,
                names.len()
            ));
        }
        let mut by_text = BTreeMap::new();
        let mut by_number = Vec::new();
        for (index, name) in names.iter().enumerate() {
            if name.is_empty() {
                return Err("the empty string is a missing value; remove it from `classes`".into());
            }
            let words = Words::new(std::slice::from_ref(name));
            by_number.extend(words.numbers.iter().map(|&number| (number, index)));
            for text in words.texts {
                if let Some(earlier) = by_text.insert(text, index) {
                    let earlier = &names[earlier];
                    return Err(format!(
                        "the classes {earlier:?} and {name:?} are the same value; remove one"
                    ));
                }
            }
        }
        Ok(Self { names: names.to_vec(), by_text, by_number })
    }

    /// Returns the classes as the schema lists them.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the index of the class in `row`, or `None` if the value is missing.
    pub(crate) fn index_in(
        &self,
        column: &Column,
        row: usize,
        scratch: &mut Scratch,
    ) -> Result<Option<f32>, Fault> {
        let by_number = |number: f64| {
            self.by_number.iter().find(|&&(known, _)| known == number).map(|&(_, index)| index)
        };
        let index = match column.text(row, scratch) {
            Ok(None) => return Ok(None),
            Ok(Some(text)) => match self.by_text.get(text) {
                Some(&index) => Ok(index),
                None => column.spelled_number(text)?.and_then(by_number).ok_or_else(|| show(text)),
            },
            // A number such as 4.5 cannot be a key, but it can match the class "4.5".
            Err(fault) => {
                let number = column.comparable(row)?.ok_or(fault)?;
                by_number(number).ok_or_else(|| number.to_string())
            }
        };
        index.map(|index| Some(index as f32)).map_err(|value| {
            format!("{value} is not among the label's `classes`; list it there, or in `missing`")
        })
    }
}
