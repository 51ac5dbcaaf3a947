//! Turns rows that are JSON objects into one input for each column.

use downpour_predict::ColumnKind;
use http::StatusCode;

use super::datatype::append_text;
use super::{Builder, Data, Datatype, Element, Inputs, Shape};
use crate::error::{Error, Result, quote};
use crate::json::Parser;
use crate::model::{Role, WEIGHTS};

/// From here on, a float stands for several integers.
const EXACT_INTEGER_LIMIT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// The values of one column.
#[derive(Clone, Default)]
struct Cells {
    values: Vec<Element>,
    /// The weights of the first values. All others have the weight 1.
    weights: Vec<Element>,
    /// The first row that has a value, but no weights.
    unweighted_row: Option<usize>,
    /// The end in `values` of each row that has the column.
    ends: Vec<usize>,
    /// The last row that has the column.
    last_row: Option<usize>,
    /// The number of rows before the first that lacks the column.
    complete_rows: usize,
}

/// Collects the rows of a request.
pub(crate) struct Rows {
    builder: Builder,
    /// One for each column of the model.
    columns: Vec<Cells>,
    count: usize,
    count_max: usize,
}

impl Rows {
    pub(crate) fn new(builder: Builder, count_max: usize) -> Self {
        let columns = vec![Cells::default(); builder.tensors.len()];
        Self { builder, columns, count: 0, count_max }
    }

    /// Reads one row.
    pub(crate) fn read(&mut self, parser: &mut Parser) -> Result<()> {
        if self.count == self.count_max {
            let message = format!(
                "the instances exceed the limit of {} (--request-rows-max); split the request",
                self.count_max
            );
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        let result = match parser.peek() {
            Some(b'{') => parser.object_with_nulls(|parser, name| self.field(parser, name)),
            _ => Err(Error::invalid("it must be an object with a field for each column")),
        };
        let row = self.count;
        self.count += 1;
        result.map_err(|error| {
            let message = format!("instances[{row}]: {}", error.message);
            Error { message, ..error }
        })
    }

    fn field(&mut self, parser: &mut Parser, name: &str) -> Result<()> {
        let result = match self.builder.inputs.model.inputs.get(name).copied() {
            Some((column, Role::Values)) => self.cell(parser, column),
            Some(_) => Err(Error::invalid(
                "a row has no such field; give the column a list, or an object of weights by key",
            )),
            None => return self.other_field(parser, name),
        };
        result.map_err(|error| error.in_input(name))
    }

    /// Reads a struct whose fields are columns with dotted names, or skips an unused field.
    fn other_field(&mut self, parser: &mut Parser, name: &str) -> Result<()> {
        let model = self.builder.inputs.model.clone();
        let is_inside =
            |column: &str| column.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        let columns = model.predictor.columns().iter().enumerate();
        let mut inner = columns.filter(|(_, column)| is_inside(&column.name));
        match parser.peek() {
            Some(b'{') if inner.next().is_some() => parser
                .object_with_nulls(|parser, field| self.field(parser, &format!("{name}.{field}"))),
            Some(b'n') => {
                // All fields of a null struct are missing.
                for (column, _) in inner {
                    self.end_cell(column).map_err(|error| error.in_input(name))?;
                }
                parser.skip()
            }
            _ => {
                // The first row's unused fields are enough for the hint in an error.
                let checked = match self.count {
                    0 => self.builder.ignore(name),
                    _ => self.builder.check_spelling(name),
                };
                checked.map_err(|error| error.in_input(name))?;
                parser.skip()
            }
        }
    }

    /// Reads a value, a list of values, or an object of weights by key.
    fn cell(&mut self, parser: &mut Parser, column: usize) -> Result<()> {
        let builder = &mut self.builder;
        let Cells { values, weights, unweighted_row, .. } = &mut self.columns[column];
        let start = values.len();
        let takes_keys = builder.inputs.model.predictor.columns()[column].kind == ColumnKind::Key;
        match parser.peek() {
            Some(b'[') => parser.array(|parser| {
                values.push(builder.json_scalar(parser)?);
                Ok(())
            })?,
            Some(b'{') if takes_keys => parser.object(|parser, key| {
                let weight = builder.json_scalar(parser)?;
                if matches!(weight, Element::Text(..) | Element::Bool(_)) {
                    let message = format!("the weight of key {} must be a number", quote(key));
                    return Err(Error::invalid(message));
                }
                weights.resize(values.len(), Element::Float(1.0));
                weights.push(weight);
                values.push(append_text(&mut builder.inputs.text, key.as_bytes()));
                Ok(())
            })?,
            _ => match builder.json_scalar(parser)? {
                Element::Null => {}
                value => values.push(value),
            },
        }
        let is_given = |value: &Element| match value {
            Element::Text(start, end) => start < end,
            other => *other != Element::Null,
        };
        if weights.len() < values.len() && values[start..].iter().any(is_given) {
            unweighted_row.get_or_insert(self.count);
        }
        self.end_cell(column)
    }

    fn end_cell(&mut self, column: usize) -> Result<()> {
        let cells = &mut self.columns[column];
        if cells.last_row.replace(self.count) == Some(self.count) {
            return Err(Error::invalid("the row has two values for it"));
        }
        cells.complete_rows += usize::from(cells.complete_rows == self.count);
        cells.ends.push(cells.values.len());
        Ok(())
    }

    /// Checks that every row has the columns that `outputs` need, and returns their inputs.
    pub(crate) fn finish(self, outputs: &[usize]) -> Result<Inputs> {
        let Self { mut builder, columns, count, count_max } = self;
        let model = builder.inputs.model.clone();
        let selection = model.predictor.selection(outputs);
        let mut shape = Shape::default();
        shape.push(count as i64);
        for (column, mut cells) in model.predictor.columns().iter().zip(columns) {
            let name = column.name.as_str();
            // The builder reports a column that no row has, with the fields that may be meant.
            if !selection.needs(&model.predictor, name) || (count > 0 && cells.ends.is_empty()) {
                continue;
            }
            if cells.complete_rows < count {
                let row = cells.complete_rows;
                let message = format!("instances[{row}] lacks it; send null for a missing value");
                return Err(Error::invalid(message).in_input(name));
            }
            // The encoder would see only the weights of 1 that such a row gets beside the others.
            if let Some(row) = cells.unweighted_row.filter(|_| !cells.weights.is_empty())
                && model.predictor.needs_weights(name)
            {
                let message = format!(
                    "instances[{row}] has no weights, but the model was trained on a map or a \
                     vector; send an object of weights by key"
                );
                return Err(Error::invalid(message).in_input(name));
            }
            let mut add = |input: &str, datatype: Datatype, values: &[Element], ends: &[usize]| {
                let data = builder.ragged(values, ends);
                builder.add(input, datatype, shape, "", data).map_err(|error| error.in_input(name))
            };
            let datatype = datatype_of(&cells.values).map_err(|error| error.in_input(name))?;
            add(name, datatype, &cells.values, &cells.ends)?;
            if !cells.weights.is_empty() {
                cells.weights.resize(cells.values.len(), Element::Float(1.0));
                add(&format!("{name}{WEIGHTS}"), Datatype::Float(8), &cells.weights, &cells.ends)?;
            }
        }
        builder.finish(outputs, count_max)
    }
}

impl Builder {
    /// Stores `values`, whose rows end at `ends`.
    fn ragged(&mut self, values: &[Element], ends: &[usize]) -> Data {
        let elements = self.elements(values.iter().copied()).elements;
        let offsets = &mut self.inputs.offsets;
        let first = offsets.len();
        offsets.push(elements.start);
        offsets.extend(ends.iter().map(|end| elements.start + end));
        Data { elements, offsets: Some(first..offsets.len()) }
    }
}

/// Returns the datatype that holds all `values`. As text, an integer has the same key and number.
fn datatype_of(values: &[Element]) -> Result<Datatype> {
    let mut datatype = None;
    let mut has_text = false;
    for value in values {
        has_text |= matches!(value, Element::Text(..));
        let own = match *value {
            Element::Null => continue,
            Element::Float(x) if x.is_nan() => continue,
            Element::Bool(_) => Datatype::Bool,
            Element::Float(x) if x.fract() == 0.0 && x.abs() < EXACT_INTEGER_LIMIT => {
                Datatype::Int(8)
            }
            Element::Float(_) => Datatype::Float(8),
            Element::Int(_) => Datatype::Int(8),
            Element::Unsigned(_) | Element::Text(..) => Datatype::Bytes,
        };
        datatype = Some(match (datatype.unwrap_or(own), own) {
            (known, own) if known == own => own,
            (Datatype::Bool, _) | (_, Datatype::Bool) => return Err(mixed("booleans and others")),
            (Datatype::Float(_), _) | (_, Datatype::Float(_)) => Datatype::Float(8),
            _ => Datatype::Bytes,
        });
    }
    match datatype {
        Some(Datatype::Float(_)) if has_text => Err(mixed("floats and text")),
        _ => Ok(datatype.unwrap_or(Datatype::Bytes)),
    }
}

fn mixed(kinds: &str) -> Error {
    Error::invalid(format!("its values are {kinds}; send one kind in all instances"))
}
