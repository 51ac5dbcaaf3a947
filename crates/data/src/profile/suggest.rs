//! Writes a starting schema from a [`Profile`].

use std::collections::BTreeSet;

use downpour_core::model::spec::{NAME_BYTES_MAX, check_name};
use downpour_core::setting::Setting;
use downpour_features::schema::LENGTH_MAX;
use downpour_features::{Columns, Error, Result, Schema, Spec, did_you_mean};

use super::values::DAY_S;
use super::{ColumnProfile, Kind, Profile, Quantiles, Shape, Values};

/// Integers and times with at most this many distinct values are categories.
const CATEGORIES_MAX: u64 = 32;
/// A label of words with more distinct values than this is more likely free text or an ID.
const CLASSES_MAX: u64 = 200;
/// Names of label columns, the most likely first.
const LABEL_NAMES: &str = "label target click clicked is_click y class outcome converted rating";
/// An integer column whose name ends with one of these words holds IDs or codes.
const ID_WORDS: &str = "id ids uid qid uuid key code hash zip zipcode sku type category cat user \
                        item ad adgroup advertiser album app article artist author brand campaign \
                        channel city country creative customer device genre idx merchant movie \
                        product publisher region seller session shop site song store tag track \
                        video";
/// The words that end in "id" without naming an ID, as `userid` does.
const NOT_ID_ENDINGS: [&str; 8] =
    ["paid", "bid", "valid", "acid", "liquid", "solid", "fluid", "humid"];
/// A column with two values and one of these names, also after `is_`, is an outcome like the label.
const OUTCOME_NAMES: &str = "label target click clicked purchase purchased buy bought conversion \
                             converted install installed like liked share shared follow forward \
                             comment finish add_to_cart ordered";
/// An integer column whose name ends with one of these words may hold Unix times.
const TIME_WORDS: &str = "time timestamp ts date at";

/// The names of a column that identifies a list of ranked rows, without case and punctuation.
const QUERY_NAMES: &str = "qid queryid searchid srchid requestid impressionid slateid";
/// Whole labels from 0 to at most this are grades, if the rows form lists.
const GRADE_MAX: f64 = 10.0;

/// A schema that suits the profiled data.
#[derive(Clone, Debug)]
pub struct Suggestion {
    /// The text of the schema file.
    pub text: String,
    /// The guesses and omissions that the user should check.
    pub notes: Vec<String>,
}

/// How a column is used.
struct Section {
    /// The name of the schema's section, such as `key`.
    kind: &'static str,
    /// The lines after `column`.
    settings: String,
    /// Why the section is commented out.
    unused: Option<String>,
}

impl Section {
    fn new(kind: &'static str, settings: impl Into<String>) -> Self {
        Self { kind, settings: settings.into(), unused: None }
    }

    fn with_length(self, length: u64) -> Self {
        Self { settings: format!("{}length = {length}\n", self.settings), ..self }
    }

    fn unused(self, reason: impl Into<String>) -> Self {
        Self { unused: Some(reason.into()), ..self }
    }
}

impl Profile {
    /// Suggests a schema with the columns `labels` as labels, or with a guessed label if there are
    /// none. `base` supplies the `[file]` and `missing` settings with which the data was read.
    ///
    /// # Errors
    /// Fails if a label is unknown or unusable, or if none can be guessed.
    pub fn suggest(&self, labels: &[String], base: &Spec) -> Result<Suggestion> {
        let mut notes = Vec::new();
        let mut labels = labels.iter().map(|name| self.label(name)).collect::<Result<Vec<_>>>()?;
        if labels.is_empty() {
            let label = self.guess_label()?;
            notes.push(format!(
                "guessed that {:?} is the label; {} names another",
                label.name,
                Setting::Labels
            ));
            labels.push(label);
        }
        self.suggest_inputs(&labels, notes, base)
    }

    /// Like [`Profile::suggest`], for a model without a label, such as a retriever.
    pub fn suggest_unlabeled(&self, base: &Spec) -> Result<Suggestion> {
        self.suggest_inputs(&[], Vec::new(), base)
    }

    fn suggest_inputs(
        &self,
        labels: &[&ColumnProfile],
        mut notes: Vec<String>,
        base: &Spec,
    ) -> Result<Suggestion> {
        let mut body = String::new();
        let mut missing: BTreeSet<&String> = base.missing.iter().collect();
        let is_label =
            |column: &ColumnProfile| labels.iter().any(|label| label.name == column.name);
        let mut queries =
            self.columns.iter().filter(|column| is_query(column) && !is_label(column));
        let group = queries.find(|column| !labels.is_empty() && forms_lists(column));
        let group = group.map(|column| &column.name);
        notes.extend(group.map(|name| {
            format!("took {name:?} for the ID of a list; a batch must hold the longest list")
        }));
        for column in labels {
            let unusable = |reason| Error::schema(format!("label {:?}: {reason}", column.name));
            let (section, markers) =
                label(column, group.is_some(), &mut notes).map_err(unusable)?;
            missing.extend(markers);
            body += &render(column, &section);
        }
        let is_weights = |column: &ColumnProfile| {
            let keys = column.name.strip_suffix(".value").and_then(|name| self.column(name));
            keys.is_some_and(|keys| self.weights_of(keys).is_some())
        };
        let inputs = self.columns.iter().filter(|column| {
            !is_label(column) && !is_weights(column) && Some(&column.name) != group
        });
        let (mut used, unused): (Vec<_>, Vec<_>) = inputs
            .map(|column| {
                (column, self.outcome(column, labels).unwrap_or_else(|| self.section(column)))
            })
            .partition(|(_, section)| section.unused.is_none());
        if !used.iter().any(|(_, section)| section.kind == "key") {
            // DeepFM needs embeddings.
            let keys = used.iter().filter_map(|&(column, _)| match column.shape? {
                Shape::Single => Some((column, bucket(&column.values))),
                Shape::Vector => Some((column, key(&column.values, weighted(&column.weights)))),
                Shape::List | Shape::Map => None,
            });
            used.extend(keys.collect::<Vec<_>>());
        }
        used.sort_by_key(|(_, section)| section.kind == "number");
        let mut tables = self.columns.iter().map(|column| column.name.clone()).collect();
        for (column, section) in &mut used {
            if section.kind != "number"
                && check_name("", &format!("{}_bucket", column.name)).is_err()
            {
                section.settings += &format!("table = \"{}\"\n", table(&column.name, &mut tables));
            }
            if column.values.kind() != Kind::Text {
                missing.extend(column.values.markers.keys());
            }
        }
        for (column, _) in used.iter().filter(|(column, _)| column.values.kind() == Kind::Text) {
            let lost = column.values.markers.keys().filter(|word| missing.contains(word));
            notes.extend(lost.map(|word| {
                format!(
                    "`missing` applies to all columns, so {word:?} is no key in {:?}",
                    column.name
                )
            }));
        }
        body.extend(used.iter().chain(&unused).map(|(column, section)| render(column, section)));
        for (column, section) in &unused {
            notes.extend(
                section.unused.iter().map(|why| format!("left out {:?}: {why}", column.name)),
            );
        }
        for (column, _) in &used {
            let name = &column.name;
            if let Some(separator) = separator(column) {
                notes.push(format!("took {name:?} for lists with the separator {separator:?}"));
            }
            let requiring =
                labels.iter().filter(|label| self.overlaps.implies(&label.name, name, label.rows));
            notes.extend(requiring.map(|label| {
                format!(
                    "label {:?} is positive only where {name:?} is; remove that column if it is \
                     an earlier outcome",
                    label.name
                )
            }));
        }
        let integers = used.iter().filter(|(column, section)| {
            section.kind == "number" && column.values.kind() == Kind::Integer
        });
        let integers = Vec::from_iter(integers.map(|(column, _)| &column.name));
        if !integers.is_empty() {
            notes.push(format!("used {integers:?} as numbers; make IDs among them a [[key]]"));
        }
        if used.iter().all(|(_, section)| section.kind == "number") {
            notes.push("the schema has no keys, so `lr` is the only built-in model for it".into());
        }
        let mut text =
            "# A starting schema from `psctl data inspect`. Remove the columns that are \
                        not known\n# at prediction time.\ndim = 16\n"
                .to_owned();
        text.extend(group.map(|name| format!("group = {}\n", quote(name))));
        if !missing.is_empty() {
            text += &format!("missing = {}\n", list(missing));
        }
        let file = toml::to_string(&base.file).map_err(|error| Error::schema(error.to_string()))?;
        if !file.is_empty() {
            text += &format!("\n[file]\n{file}");
        }
        text += &body;
        Schema::parse(&text)?;
        Ok(Suggestion { text, notes })
    }

    fn label(&self, name: &str) -> Result<&ColumnProfile> {
        self.column(name).ok_or_else(|| {
            let names: Vec<String> =
                self.columns.iter().map(|column| column.name.clone()).collect();
            let hint = did_you_mean(name, &names).map(|near| format!("; did you mean {near:?}?"));
            Error::schema(format!("label {name:?}: no such column{}", hint.unwrap_or_default()))
        })
    }

    /// Looks for a usual name, then for two classes in the last, the first or only one column.
    fn guess_label(&self) -> Result<&ColumnProfile> {
        let single = self.columns.iter().filter(|column| column.shape == Some(Shape::Single));
        let named = |name| single.clone().find(|column| column.name.eq_ignore_ascii_case(name));
        let is_binary = |column: &&ColumnProfile| {
            column.shape == Some(Shape::Single) && column.values.distinct_count() == 2
        };
        let binary: Vec<_> = self.columns.iter().filter(is_binary).collect();
        let ends = [self.columns.last(), self.columns.first()].into_iter().flatten();
        let mut guesses = LABEL_NAMES
            .split(' ')
            .filter_map(named)
            .chain(ends.filter(is_binary))
            .chain(binary.first().copied().filter(|_| binary.len() == 1));
        guesses.next().ok_or_else(|| {
            Error::schema(format!("cannot guess the label; name it with {}", Setting::Labels))
        })
    }

    /// Returns the column with the weights of a list of keys, as in libFM files.
    fn weights_of(&self, keys: &ColumnProfile) -> Option<&ColumnProfile> {
        self.column(&format!("{}.value", keys.name)).filter(|weights| {
            keys.shape == Some(Shape::List)
                && weights.lengths == keys.lengths
                && weights.values.are_numbers()
                && weights.values.missing == 0
        })
    }

    /// Returns an unused section if a column seems to be known only after the prediction. As an
    /// input, it would give the label away.
    fn outcome(&self, column: &ColumnProfile, labels: &[&ColumnProfile]) -> Option<Section> {
        let name = column.name.to_ascii_lowercase();
        let name = name.strip_prefix("is_").unwrap_or(&name);
        let is_binary = column.shape == Some(Shape::Single) && column.values.distinct_count() == 2;
        let implied = labels
            .iter()
            .find(|label| self.overlaps.implies(&column.name, &label.name, label.rows));
        let evidence = match implied {
            Some(label) => format!("it is above 0 only where {:?} is", label.name),
            None if is_binary && OUTCOME_NAMES.split(' ').any(|outcome| outcome == name) => {
                "it is named like an outcome".into()
            }
            None => return None,
        };
        let (section, _) = label(column, false, &mut Vec::new()).ok()?;
        Some(section.unused(format!("{evidence}, so it is probably a second label")))
    }

    fn section(&self, column: &ColumnProfile) -> Section {
        let values = &column.values;
        let length = column.lengths.range().filter(|(min, max)| min == max);
        let length =
            length.map(|(min, _)| min as u64).filter(|length| *length <= LENGTH_MAX.into());
        let is_dense = |length| values.total() * 2 > length * column.lengths.count();
        let section = match (column.shape, self.weights_of(column)) {
            (Some(Shape::Single) | None, _) => single(column),
            (Some(Shape::List), Some(weights)) => {
                let settings = weighted(&weights.values.numbers);
                key(values, format!("weights = {}\n{settings}", quote(&weights.name)))
            }
            (Some(Shape::List), None) if values.kind() != Kind::Float => {
                key(values, "pool = \"mean\"\n")
            }
            (Some(Shape::List), None) => match length {
                Some(length) => number(values).with_length(length),
                None if values.fractions == 0 => key(values, "pool = \"mean\"\n"),
                None => Section::new("number", "").unused(format!(
                    "lists of floats need one length, of at most {LENGTH_MAX}, or must be the \
                     `weights` of a [[key]]"
                )),
            },
            (Some(Shape::Map | Shape::Vector), _) => match length {
                Some(length) if column.shape == Some(Shape::Vector) && is_dense(length) => {
                    standardize(&column.weights).with_length(length)
                }
                _ => key(values, weighted(&column.weights)),
            },
        };
        // A field that a libFM file lacks is an empty list.
        let absent_from = column.absent_from.as_ref().filter(|_| self.weights_of(column).is_none());
        match obstacle(column, absent_from) {
            Some(reason) => section.unused(reason),
            None => section,
        }
    }
}

/// Returns why a column cannot be used in any way.
fn obstacle(column: &ColumnProfile, absent_from: Option<&String>) -> Option<String> {
    if let Some(reason) = &column.unsupported {
        Some(reason.clone())
    } else if column.name.starts_with("__index_level_") || column.name == "Unnamed: 0" {
        Some("it is the index of a pandas frame".into())
    } else if column.name.is_empty() || is_range(&column.name) {
        Some(
            "its name is empty or reads as a range; list it in the `aliases` of a [[column]]"
                .into(),
        )
    } else if let Some(file) = absent_from {
        Some(format!("{file} does not have it"))
    } else {
        (column.values.kind() == Kind::Empty).then(|| "it is empty in every row".into())
    }
}

fn is_range(name: &str) -> bool {
    !Columns::from(name).expand().is_ok_and(|names| names == [name])
}

fn is_query(column: &ColumnProfile) -> bool {
    let mut name = column.name.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric());
    column.shape == Some(Shape::Single) && QUERY_NAMES.split(' ').any(|query| query == name)
}

/// Returns true if every row has a value, and the rows of each value are adjacent and usually
/// several.
fn forms_lists(column: &ColumnProfile) -> bool {
    let values = &column.values;
    let distinct = values.distinct_count();
    // A large count of distinct values is an estimate, with a standard error of 0.8%.
    let slack = if values.distinct.exact().is_some() { 0 } else { distinct / 30 };
    column.missing() == 0
        && column.absent_from.is_none()
        && values.not_a_key.is_none()
        && (2..=distinct + slack).contains(&values.runs)
        && values.present() >= 2 * values.runs
}

/// Chooses the section of a column with one value per row.
fn single(column: &ColumnProfile) -> Section {
    let values = &column.values;
    let kind = column.values.kind();
    let present = values.present();
    let distinct = values.distinct_count();
    let (min, max) = values.numbers.range().unwrap_or_default();
    let is_unique = distinct > CATEGORIES_MAX && distinct * 20 >= present * 19;
    let is_whole = matches!(kind, Kind::Integer | Kind::Float) && values.fractions == 0;
    // RecBole's headers state a type, as in `user_id:token` and `timestamp:float`.
    let name = column.name.strip_suffix(":float").unwrap_or(&column.name);
    let is_time = is_whole && min > 1e8 && ends_with_word(name, TIME_WORDS);
    // Criteo and Avazu call their categories C1, C2 and so on. Hashes are too large to be amounts.
    let is_id = is_id_name(&column.name)
        || column.name.ends_with(":token")
        || column.name.strip_prefix('C').is_some_and(|digits| digits.parse::<u32>().is_ok())
        || (kind == Kind::Integer && (column.is_string() || max.max(-min) > 1e15))
        || (kind == Kind::Integer && is_unique && max - min < 1.1 * present as f64);
    let key = key(values, "");
    if distinct == 1 && column.missing() == 0 {
        key.unused("it has the same value in every row")
    } else if is_query(column) {
        key.unused(
            "it is the ID of a query, which later data does not repeat; if the rows of each query \
             are adjacent, it can be the schema's `group`",
        )
    } else if kind == Kind::Time && min >= 0.0 && max < DAY_S {
        number(values)
    } else if (is_time || kind == Kind::Time) && distinct > CATEGORIES_MAX {
        key.unused("later data has other times; derive a column such as the hour or the weekday")
    } else if let Some(separator) = separator(column) {
        Section::new("key", format!("separator = {}\npool = \"mean\"\n", quote(separator)))
    } else if kind == Kind::Text && values.fractions * 2 > present && distinct > CATEGORIES_MAX {
        let example = values.not_a_number.as_deref().unwrap_or("some values are not numbers");
        number(values).unused(format!("{example}; correct such values, or list them in `missing`"))
    } else if matches!(kind, Kind::Integer | Kind::Float) && !(is_whole && is_id) {
        if kind == Kind::Integer && distinct <= CATEGORIES_MAX { key } else { number(values) }
    } else if is_unique {
        key.unused("nearly every row has its own value, as with a row ID or free text")
    } else {
        key
    }
}

/// Returns the separator of a column whose texts are lists.
fn separator(column: &ColumnProfile) -> Option<&'static str> {
    let values = &column.values;
    let found = values.separators.find(values.present());
    found.filter(|_| column.shape == Some(Shape::Single))
}

/// Returns true for a name such as `user_id`, `videoid`, `id_shop` or `merchant`.
fn is_id_name(name: &str) -> bool {
    let lowercase = name.to_ascii_lowercase();
    let is_word = NOT_ID_ENDINGS.iter().any(|ending| lowercase.ends_with(ending));
    let is_amount = lowercase.split('_').any(|word| ["n", "num", "per", "count"].contains(&word));
    let has_id = lowercase.starts_with("id_") || (lowercase.ends_with("id") && !is_word);
    has_id || (ends_with_word(name, ID_WORDS) && !is_amount)
}

/// Returns true if the last word of a name such as `user_id`, `userId` or `cat3` is among `words`.
fn ends_with_word(name: &str, words: &str) -> bool {
    let name = name.trim_end_matches(|c: char| !c.is_ascii_alphabetic());
    let before = name.trim_end_matches(|c: char| c.is_ascii_lowercase());
    let last = &name[before.trim_end_matches(|c: char| c.is_ascii_uppercase()).len()..];
    words.split(' ').any(|word| word.eq_ignore_ascii_case(last))
}

fn key(values: &Values, settings: impl Into<String>) -> Section {
    Section { unused: values.not_a_key.clone(), ..Section::new("key", settings) }
}

/// Returns the settings for keys with these weights. `sqrtn` scales large weights to unit length.
fn weighted(weights: &Quantiles) -> &'static str {
    let (min, max) = weights.range().unwrap_or_default();
    if max.max(-min) > 10.0 { "pool = \"sqrtn\"\n" } else { "" }
}

fn number(values: &Values) -> Section {
    Section { unused: values.not_a_number.clone(), ..standardize(&values.numbers) }
}

/// Standardizes numbers, after a logarithm if that brings far outliers closer to the mean.
fn standardize(numbers: &Quantiles) -> Section {
    const OUTLIER_STDS: f64 = 8.0;
    const SWAMPED_SPREADS: f64 = 1e4;
    let (min, max) = numbers.range().unwrap_or_default();
    let describe = |transform: fn(f64) -> f64| {
        let (mean, std) = numbers.moments(transform);
        (mean, std, (transform(max) - mean).max(mean - transform(min)) / std)
    };
    let raw = describe(|x| x);
    let log = describe(|x| x.abs().ln_1p().copysign(x));
    let quartiles = numbers.quantile(0.25).zip(numbers.quantile(0.75));
    let spread = quartiles.map_or(0.0, |(lower, upper)| upper - lower);
    // Many copies of one huge value are few deviations from the mean, and yet they would leave the
    // other values no digits in a 32-bit float.
    let is_swamped = spread > 0.0 && raw.1 > SWAMPED_SPREADS * spread;
    let use_log = !raw.1.is_finite() || is_swamped || (raw.2 > OUTLIER_STDS && log.2 < raw.2);
    let (mean, std, _) = if use_log { log } else { raw };
    let std = if std > 0.0 { std } else { 1.0 };
    // Both keep the digits down to the third significant one of `std`.
    let unit = std.log10().floor() - 2.0;
    let round = |x: f64| {
        let digits = (x / 10f64.powf(unit)).round();
        format!("{digits}e{unit}").parse().unwrap_or(x)
    };
    let transform = if use_log { "transform = \"log\"\n" } else { "" };
    let settings = format!("{transform}mean = {:?}\nstd = {:?}\n", round(mean), round(std));
    Section::new("number", settings)
}

fn bucket(values: &Values) -> Section {
    let deciles = (1..10).filter_map(|tenth| values.numbers.quantile(f64::from(tenth) / 10.0));
    let mut boundaries: Vec<f64> = deciles.collect();
    boundaries.dedup();
    Section::new("bucket", format!("boundaries = {boundaries:?}\n"))
}

/// Returns the section of a label, and the texts that mark it as missing.
fn label<'a>(
    column: &'a ColumnProfile,
    has_lists: bool,
    notes: &mut Vec<String>,
) -> std::result::Result<(Section, Vec<&'a String>), String> {
    let values = &column.values;
    obstacle(column, column.absent_from.as_ref()).map_or(Ok(()), Err)?;
    if column.shape != Some(Shape::Single) {
        return Err("it must have one value per row".into());
    }
    let mut classes = values.frequent.top();
    let has_markers = values.kind() != Kind::Text || classes.len() > 2;
    let markers: Vec<&String> = values.markers.keys().filter(|_| has_markers).collect();
    classes.retain(|(text, _)| !markers.iter().any(|marker| marker == text));
    let (min, max) = values.numbers.range().unwrap_or_default();
    let mut note = |text: String| notes.push(format!("label {:?}: {text}", column.name));
    if values.distinct_count() < 2 {
        return Err("it has the same value in every row that was read".into());
    }
    let is_grade = values.fractions == 0 && min >= 0.0 && max <= GRADE_MAX;
    let mut settings = match classes[..] {
        _ if values.kind() == Kind::Time => return Err("it is a time".into()),
        _ if values.are_numbers() && min >= 0.0 && max <= 1.0 => String::new(),
        [_, _] if values.are_numbers() && values.distinct_count() == 2 => {
            note(format!("{max} is the positive class"));
            format!("threshold = {:?}\n", min.midpoint(max))
        }
        _ if has_lists && values.are_numbers() && is_grade => {
            note("it is a grade within its list; \"pairwise\" is the other such objective".into());
            "objective = \"listwise\"\n".into()
        }
        _ if values.are_numbers() => {
            note(format!(
                "it is a regression from {min} to {max}; a `threshold` makes it binary, and a list \
                 of `classes` makes it multiclass"
            ));
            "objective = \"regression\"\n".into()
        }
        [(common, _), (rare, _)] if values.distinct.count() == 2 + markers.len() as u64 => {
            let is_yes = ends_with_word(common, "true t yes y positive pos") || common == "1";
            let (positive, negative) = if is_yes { (common, rare) } else { (rare, common) };
            note(format!("{positive:?} is the positive class"));
            format!("positive = {}\nnegative = {}\n", list([positive]), list([negative]))
        }
        [_, _, ..] if values.distinct_count() <= CLASSES_MAX => {
            let mut names = Vec::from_iter(classes.iter().map(|&(name, _)| name));
            names.sort_unstable();
            let count = names.len();
            note(format!("it has {count} classes; `positive` in their place makes it binary"));
            for marker in &markers {
                note(format!("{marker:?} is taken as a missing value, not as a class"));
            }
            format!("classes = {}\n", list(names))
        }
        _ => {
            let reason = "it has neither numbers nor a few classes";
            return Err(values.not_a_number.clone().unwrap_or_else(|| reason.into()));
        }
    };
    if values.missing > 0 || !markers.is_empty() {
        note("rows without it are ignored".into());
        settings += "optional = true\n";
    }
    Ok((Section::new("label", settings), markers))
}

/// Returns a valid table name for a column, which is not yet `taken`.
fn table(column: &str, taken: &mut BTreeSet<String>) -> String {
    let valid = column.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' });
    let mut name: String = valid.take(NAME_BYTES_MAX / 2).collect();
    let length = name.len();
    for number in 2.. {
        if taken.insert(name.clone()) {
            break;
        }
        name.replace_range(length.., &format!("_{number}"));
    }
    name
}

fn render(column: &ColumnProfile, section: &Section) -> String {
    let text =
        format!("[[{}]]\ncolumn = {}\n{}", section.kind, quote(&column.name), section.settings);
    let Some(reason) = &section.unused else { return format!("\n{text}") };
    let lines: String = text.lines().map(|line| format!("# {line}\n")).collect();
    format!("\n# Left out: {}.\n{lines}", reason.replace(char::is_control, " "))
}

fn quote(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn list(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted: Vec<String> = texts.into_iter().map(|text| quote(text.as_ref())).collect();
    format!("[{}]", quoted.join(", "))
}
