//! Lists the inputs and labels of a schema, and finds their values in a batch.

use crate::{Encoded, Schema};

/// A feature, a column of numbers or a label.
pub struct Input<'a> {
    pub columns: Vec<&'a str>,
    pub place: Place,
}

/// Where a batch has the values of an [`Input`].
#[derive(Clone, Copy)]
pub enum Place {
    Feature(usize),
    Number { index: usize, width: usize },
    Label { index: usize, width: usize },
}

impl Place {
    #[inline]
    pub fn is_missing(self, batch: &Encoded, row: usize) -> bool {
        match self {
            Self::Feature(index) => {
                let offsets = &batch.features[index].offsets;
                offsets[row] == offsets[row + 1]
            }
            Self::Number { index, width } => batch.missing_numbers[row * width + index],
            Self::Label { index, width } => batch.labels[row * width + index].is_nan(),
        }
    }
}

impl<'a> Input<'a> {
    /// Returns the features, the numbers and the labels, in the order of a drift report.
    pub fn all(schema: &'a Schema) -> Vec<Self> {
        let features = schema.features().iter().enumerate().map(|(index, feature)| {
            // A list that has given its only key to a target was not empty.
            let target = schema.target.filter(|target| target.list == index);
            let place = Place::Feature(target.map_or(index, |target| target.feature));
            Self { columns: feature.columns(), place }
        });
        let numbers = schema.numbers().iter().enumerate();
        let firsts = numbers.filter(|(_, number)| matches!(number.element, None | Some((0, _))));
        let numbers = firsts.map(|(index, number)| Self {
            columns: vec![&number.column],
            place: Place::Number { index, width: schema.numbers().len() },
        });
        let labels = schema.labels().iter().enumerate().map(|(index, label)| Self {
            columns: vec![&label.column],
            place: Place::Label { index, width: schema.labels().len() },
        });
        features.chain(numbers).chain(labels).collect()
    }
}
