//! Turns a [`Tally`] into problems, and decides which of them are errors.

use std::collections::BTreeMap;

use downpour_features::encode::column::show;
use downpour_features::encode::rules::Words;
use downpour_features::{Label, LabelRule, Objective, Schema, Source, did_you_mean};

use super::tally::{LabelTally, Tally};
use super::{CheckOptions, LabelUse};

/// Maximum number of values or columns that a message lists.
const LISTED_MAX: usize = 10;

/// What no row seen so far has refuted.
pub(super) struct Findings<'a> {
    schema: &'a Schema,
    options: CheckOptions,
    tally: &'a Tally,
    /// The labels that have no value or only one.
    constant: Vec<(&'a Label, &'a LabelTally)>,
    /// The inputs that have no value.
    empty: Vec<Input<'a>>,
    has_input: bool,
    has_zero_weights: bool,
}

struct Input<'a> {
    kind: &'static str,
    name: &'a str,
    /// `None` for a cross.
    column: Option<&'a str>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(schema: &'a Schema, options: CheckOptions, tally: &'a Tally) -> Self {
        let mut constant = Vec::from_iter(schema.labels().iter().zip(&tally.labels));
        constant.retain(|(_, seen)| match options.labels {
            LabelUse::Ignored => false,
            // The coverage of a report already says that a label is missing.
            _ => seen.range.min == seen.range.max || (seen.range.is_empty() && options.trains),
        });
        let mut empty = Vec::new();
        for (feature, _) in schema.features().iter().zip(&tally.has_keys).filter(|entry| !entry.1) {
            let column = match &feature.source {
                Source::Column { column, .. } => Some(column.as_str()),
                Source::Bucket { bucket, .. } => Some(bucket.column.as_str()),
                Source::Cross { .. } => None,
            };
            empty.push(Input { kind: "feature", name: &feature.name, column });
        }
        let mut numbers = BTreeMap::<&str, bool>::new();
        for (number, range) in schema.numbers().iter().zip(&tally.numbers) {
            *numbers.entry(&number.column).or_default() |= !range.is_empty();
        }
        for (&name, _) in numbers.iter().filter(|entry| !entry.1) {
            empty.push(Input { kind: "number", name, column: Some(name) });
        }
        let has_input = empty.len() < schema.features().len() + numbers.len()
            || !schema.passthrough().is_empty();
        let has_zero_weights = tally.sample_weights.max == 0.0 && options.trains;
        Self { schema, options, tally, constant, empty, has_input, has_zero_weights }
    }

    pub(super) fn is_empty(&self) -> bool {
        let has_rows = !self.tally.is_complete() || self.tally.rows > 0;
        !has_rows || (self.constant.is_empty() && self.empty.is_empty() && !self.has_zero_weights)
    }

    /// Returns true if training must fail once the findings are proven.
    pub(super) fn is_fatal(&self) -> bool {
        let is_target = |(label, seen): &(&Label, &LabelTally)| {
            let is_declared = label.rule != LabelRule::Number || label.objective.is_some();
            // A label that is always positive suits implicit feedback with sampled negatives.
            self.options.labels == LabelUse::SchemaLoss || (is_declared && seen.range.max <= 0.0)
        };
        let no_label = !self.constant.is_empty()
            && self.constant.len() == self.schema.labels().len()
            && self.constant.iter().all(is_target);
        let lacks_required_label = self.options.labels == LabelUse::SchemaLoss
            && self
                .constant
                .iter()
                .any(|label| label.1.range.is_empty() && label.0.optional != Some(true));
        let no_input = !self.empty.is_empty() && !self.has_input;
        self.options.trains
            && !self.options.allow_unlearnable
            && (no_label || lacks_required_label || no_input || self.has_zero_weights)
    }

    /// Lists the findings briefly.
    pub(super) fn summarize(&self) -> String {
        let labels = self.constant.iter().map(|(label, seen)| match seen.range.is_empty() {
            true => format!("label {:?} is missing", label.name),
            false => match label.classes().get(seen.range.min as usize) {
                Some(class) => format!("label {:?} is always {class:?}", label.name),
                None => format!("label {:?} is always {}", label.name, seen.range.min),
            },
        });
        let inputs =
            self.empty.iter().map(|input| format!("{} {:?} is empty", input.kind, input.name));
        let weights = self.has_zero_weights.then(|| "every sample weight is 0".into());
        list(labels.chain(inputs).chain(weights))
    }

    /// Describes each proven finding with its fix. `present` has the columns of one of the files.
    pub(super) fn describe(&self, present: &[String]) -> Vec<String> {
        let rows = self.tally.rows;
        let used = self.schema.columns();
        let unused = present.iter().filter(|name| !used.contains(name.as_str()));
        let unused = Vec::from_iter(unused.cloned());
        let labels = self.constant.iter().map(|(label, seen)| describe_label(label, seen, rows));
        let inputs = self.empty.iter().map(|Input { kind, name, column }| {
            let fix = match *column {
                Some(column) => {
                    self.suggest_field(column, present).unwrap_or_else(|| suggest(column, &unused))
                }
                None => "a cross needs a value in each of its columns".into(),
            };
            format!("{kind} {name:?} is empty in all {rows} rows; {fix}")
        });
        let weights = self.schema.spec().weight.as_ref().filter(|_| self.has_zero_weights);
        let weights = weights.map(|column| {
            format!("the sample weight is 0 in all {rows} rows; check column {column:?}")
        });
        labels.chain(inputs).chain(weights).collect()
    }

    /// For an empty field of a libFFM file, names the fields that the schema does not use.
    fn suggest_field(&self, column: &str, present: &[String]) -> Option<String> {
        let is_field =
            |name: &str| name.starts_with('f') && present.contains(&format!("{name}.value"));
        let is_empty = |name: &str| self.empty.iter().any(|input| input.column == Some(name));
        let fields = present.iter().filter(|name| is_field(name) && !is_empty(name));
        let used = self.schema.columns();
        let unused = fields.clone().filter(|name| !used.contains(name.as_str()));
        let unused = list(unused.map(|name| format!("{name:?}")));
        if !column.starts_with('f') || unused.is_empty() {
            return None;
        }
        let numbers = fields.filter_map(|name| name[1..].parse::<u64>().ok());
        let fix = match (numbers.clone().min(), numbers.max()) {
            (Some(first), Some(last)) if used.contains("f0") != (first == 0) && first < last => {
                format!("its fields are numbered from {first}, so use \"f{first}..f{last}\"")
            }
            _ => "the schema probably means one of these".into(),
        };
        Some(format!("the file also has {unused}, which the schema does not use; {fix}"))
    }

    /// Returns the `positive` values that have not occurred although others have, or that also
    /// occur in another spelling. A label with one negative value is exempt, because its schema
    /// only lists several spellings.
    fn unmatched(&self) -> impl Iterator<Item = (&'a Label, &'a LabelTally, &'a String)> {
        let checks = self.options.trains && self.options.labels != LabelUse::Ignored;
        let labels = self.schema.labels().iter().zip(&self.tally.labels);
        labels.filter(move |_| checks).flat_map(move |(label, seen)| {
            let negatives = seen.texts.values().filter(|is_positive| !**is_positive).count();
            let positive = match &label.rule {
                LabelRule::OneOf { positive, negative }
                    if negative.is_empty() && negatives > 1 && negatives < seen.texts.len() =>
                {
                    positive.as_slice()
                }
                _ => &[],
            };
            let unmatched = positive.iter().filter(move |value| {
                let words = Words::new(std::slice::from_ref(value));
                !seen.texts.keys().any(|text| words.has_text(text))
                    || negative_spelling(seen, value).is_some()
            });
            unmatched.map(move |value| (label, seen, value))
        })
    }

    pub(super) fn has_unmatched_positive(&self) -> bool {
        self.unmatched().next().is_some()
    }

    /// Returns true if training must fail, because rows that seem to be positive would be negative.
    pub(super) fn has_misspelled_positive(&self) -> bool {
        !self.options.allow_unlearnable
            && self.unmatched().any(|(_, seen, value)| negative_spelling(seen, value).is_some())
    }

    /// Describes the `positive` values that occur in no row, or in another spelling.
    pub(super) fn unmatched_positives(&self) -> Vec<String> {
        let described = self.unmatched().filter_map(|(label, seen, value)| {
            let problem = match negative_spelling(seen, value) {
                Some(text) => format!("does not match {}, which is negative", show(text)),
                None if self.tally.is_complete() && self.tally.has_all_texts => {
                    "matches no row".into()
                }
                None => return None,
            };
            Some(format!(
                "the `positive` value {value:?} of label {:?} {problem}; {}",
                label.name,
                occurring(label, seen)
            ))
        });
        described.collect()
    }
}

fn describe_label(label: &Label, seen: &LabelTally, rows: u64) -> String {
    let (Label { name, column, .. }, value) = (label, seen.range.min);
    if seen.range.is_empty() {
        let problem = format!("label {name:?} is missing in all {rows} training rows");
        return match label.optional {
            Some(true) => format!("{problem}, so it is not trained; check column {column:?}"),
            _ => format!(
                "{problem}; check column {column:?}, or set `optional = true` for this [[label]] \
                 to train only the other labels"
            ),
        };
    }
    let which = if value == 0.0 { "none" } else { "every one" };
    let one_class =
        format!("label {name:?} has only one class: {which} of the {rows} rows is positive");
    match &label.rule {
        LabelRule::OneOf { positive, .. } => {
            let matches = if value == 0.0 { "no value" } else { "every value" };
            let occurring = occurring(label, seen);
            format!("{one_class}, because `positive = {positive:?}` matches {matches}; {occurring}")
        }
        LabelRule::Above(threshold) => format!(
            "{one_class}; set a `threshold` that only some values of column {column:?} are above, \
             instead of {threshold}"
        ),
        LabelRule::Classes(classes) => format!(
            "label {name:?} has only one class: all {rows} rows are {:?}; check column {column:?} \
             and which rows the data was selected from",
            classes.names()[value as usize]
        ),
        LabelRule::Number => {
            let is_class = label.objective != Some(Objective::Regression) && value.fract() == 0.0;
            let problem = match is_class && (0.0..=1.0).contains(&value) {
                true => one_class,
                false => format!("label {name:?} is {value} in all {rows} rows"),
            };
            format!("{problem}; check column {column:?} and which rows the data was selected from")
        }
    }
}

fn occurring(label: &Label, seen: &LabelTally) -> String {
    let values = list(seen.texts.keys().map(|text| show(text)));
    format!("choose `positive` among the values of column {:?}, such as {values}", label.column)
}

/// Suggests which of the `unused` columns of a file the schema meant by an empty `column`.
fn suggest(column: &str, unused: &[String]) -> String {
    let lowercase = column.to_lowercase();
    let extends = |name: &&String| column.len() > 2 && name.to_lowercase().contains(&lowercase);
    match did_you_mean(column, unused).or_else(|| unused.iter().find(extends).map(String::as_str)) {
        Some(near) => format!("did you mean column {near:?}, which the schema does not use?"),
        None => format!("check column {column:?} and `missing`, or remove it from the schema"),
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items = Vec::from_iter(items);
    let listed = items[..items.len().min(LISTED_MAX)].join(", ");
    if items.len() > LISTED_MAX { listed + " and more" } else { listed }
}

/// Returns a negative text that differs from the positive `value` only in case or spaces.
fn negative_spelling<'a>(seen: &'a LabelTally, value: &str) -> Option<&'a [u8]> {
    let negatives = seen.texts.iter().filter(|(_, is_positive)| !**is_positive);
    let mut texts = negatives.map(|(text, _)| text.as_slice());
    texts.find(|text| text.trim_ascii().eq_ignore_ascii_case(value.as_bytes()))
}
