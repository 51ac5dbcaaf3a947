//! Validates the input tensors of a request, in whichever form they arrive.
//!
//! All elements of a request share one buffer. Arrow arrays cost several allocations per column, so
//! they are built once per batch, by [`arrow`].

pub(crate) mod arrow;
mod datatype;
mod rows;

use std::ops::Range;
use std::sync::Arc;

use downpour_predict::{ColumnKind, Selection};
use http::StatusCode;

pub(crate) use self::datatype::{Datatype, Element};
pub(crate) use self::rows::Rows;
use crate::error::{Error, Result, quote};
use crate::json::{Parser, Scalar};
use crate::model::{LENGTHS, Model, Role, WEIGHTS};

/// The most values of a reply. Their JSON takes about 100 MB.
const REPLY_VALUES_MAX: usize = 1 << 23;
/// The most values of all outputs, which a model computes whichever a request wants.
const COMPUTED_VALUES_MAX: usize = 1 << 25;

/// The shape of an input: `[rows]` or `[rows, width]`, where a width of -1 is ragged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shape {
    dimensions: [i64; 2],
    rank: usize,
}

impl Shape {
    pub(crate) fn push(&mut self, dimension: i64) {
        if let Some(slot) = self.dimensions.get_mut(self.rank) {
            *slot = dimension;
        }
        self.rank += 1;
    }

    /// Returns the rows, and the width if there is one.
    fn split(self) -> Result<(usize, Option<usize>)> {
        match (self.rank, self.dimensions) {
            (1, [rows @ (0..), _]) | (2, [rows @ (0..), -1]) => Ok((rows as usize, None)),
            (2, [rows @ (0..), width @ (0..)]) => Ok((rows as usize, Some(width as usize))),
            (1 | 2, _) => Err(Error::invalid(format!("the shape {self} has a negative size"))),
            (rank, _) => Err(Error::invalid(format!(
                "the shape has {rank} dimensions; use [rows], or [rows, length] for lists"
            ))),
        }
    }
}

impl std::fmt::Display for Shape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", &self.dimensions[..self.rank.min(2)])
    }
}

/// The elements of one input, which are not validated yet.
#[derive(Clone, Debug)]
pub(crate) struct Data {
    elements: Range<usize>,
    /// If the data came as a list per row, the position of each row's start and of the last end.
    offsets: Option<Range<usize>>,
}

#[derive(Clone, Copy, Debug)]
enum Layout {
    /// Every row has this many elements.
    Fixed(usize),
    /// The index of the tensor's first offset.
    Ragged(usize),
}

#[derive(Clone, Debug)]
struct Tensor {
    datatype: Datatype,
    elements: Range<usize>,
    rows: usize,
    layout: Layout,
}

#[derive(Clone, Debug)]
struct Column {
    values: Tensor,
    /// Whether a row has several values, or must be a list for another reason.
    is_list: bool,
    /// The position of the first weight. There is one for each value.
    weights: Option<usize>,
}

/// The validated inputs of one request.
pub(crate) struct Inputs {
    pub(crate) model: Arc<Model>,
    pub(crate) rows: usize,
    pub(crate) selection: Selection,
    /// One for each column of the model.
    columns: Vec<Column>,
    elements: Vec<Element>,
    offsets: Vec<usize>,
    text: Vec<u8>,
}

impl Inputs {
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.elements) + size_of_val(&*self.offsets) + self.text.len()
    }

    /// Returns true if an input has one row that applies to several, or the request is for vectors.
    pub(crate) fn is_scored_alone(&self) -> bool {
        self.selection != Selection::default()
            || self.columns.iter().any(|column| column.values.rows < self.rows)
    }

    pub(crate) fn is_long(&self) -> bool {
        self.model.predictor.is_long_run(self.rows)
    }

    /// Returns the positions of the elements in a row of `tensor`.
    #[inline]
    fn row(&self, tensor: &Tensor, row: usize) -> Range<usize> {
        match tensor.layout {
            Layout::Fixed(width) => {
                let start = tensor.elements.start + row * width;
                start..start + width
            }
            Layout::Ragged(first) => self.offsets[first + row]..self.offsets[first + row + 1],
        }
    }
}

/// Collects the inputs of a request. Read the [`Data`] of each, and then [`add`](Self::add) it.
pub(crate) struct Builder {
    inputs: Inputs,
    /// For each column, the tensor of each [`Role`].
    tensors: Vec<[Option<Tensor>; 3]>,
    /// The first few inputs that the model does not use, in case one is misspelled.
    unused: Vec<String>,
}

impl Builder {
    /// `bytes` is the size of the request.
    pub(crate) fn new(model: Arc<Model>, bytes: usize) -> Self {
        let count = model.predictor.columns().len();
        let inputs = Inputs {
            model,
            rows: 0,
            selection: Selection::default(),
            columns: Vec::with_capacity(count),
            elements: Vec::with_capacity(bytes / 32),
            offsets: Vec::new(),
            text: Vec::with_capacity(bytes / 4),
        };
        Self { inputs, tensors: vec![[None, None, None]; count], unused: Vec::new() }
    }

    pub(crate) fn elements(&mut self, elements: impl Iterator<Item = Element>) -> Data {
        let start = self.inputs.elements.len();
        self.inputs.elements.extend(elements);
        self.flat_from(start)
    }

    pub(crate) fn texts<'t>(&mut self, texts: impl Iterator<Item = &'t [u8]>) -> Data {
        let Inputs { elements, text, .. } = &mut self.inputs;
        let start = elements.len();
        elements.extend(texts.map(|value| datatype::append_text(text, value)));
        self.flat_from(start)
    }

    fn flat_from(&self, start: usize) -> Data {
        Data { elements: start..self.inputs.elements.len(), offsets: None }
    }

    /// Reads the binary form of a tensor.
    pub(crate) fn raw(&mut self, datatype: Datatype, mut bytes: &[u8]) -> Result<Data> {
        let total = bytes.len();
        let data = match datatype.size() {
            Some(size) => {
                let chunks = bytes.chunks_exact(size);
                bytes = chunks.remainder();
                self.elements(chunks.map(|chunk| datatype.decode(chunk)))
            }
            None => self.texts(std::iter::from_fn(|| {
                let (length, rest) = bytes.split_first_chunk()?;
                let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
                bytes = rest;
                Some(value)
            })),
        };
        match bytes.is_empty() {
            true => Ok(data),
            false => Err(Error::invalid(format!(
                "the {total} bytes of binary data end within a {} element",
                datatype.name()
            ))),
        }
    }

    /// Reads a JSON array of elements, or of rows that are arrays of elements.
    pub(crate) fn json(&mut self, parser: &mut Parser) -> Result<Data> {
        let mut data = self.flat_from(self.inputs.elements.len());
        parser.array(|parser| self.json_item(parser, &mut data))?;
        Ok(data)
    }

    #[inline]
    fn json_item(&mut self, parser: &mut Parser, data: &mut Data) -> Result<()> {
        let is_list = parser.peek() == Some(b'[');
        if is_list && data.offsets.is_none() {
            // The elements so far turn out to be rows.
            let first = self.inputs.offsets.len();
            self.inputs.offsets.push(data.elements.start);
            for element in self.inputs.elements.split_off(data.elements.start) {
                self.inputs
                    .elements
                    .extend(Some(element).filter(|element| *element != Element::Null));
                self.inputs.offsets.push(self.inputs.elements.len());
            }
            data.offsets = Some(first..first);
        }
        if is_list {
            parser.array(|parser| self.json_element(parser))?;
        } else {
            self.json_element(parser)?;
            self.inputs
                .elements
                .pop_if(|element| data.offsets.is_some() && *element == Element::Null);
        }
        data.elements.end = self.inputs.elements.len();
        if let Some(offsets) = &mut data.offsets {
            self.inputs.offsets.push(data.elements.end);
            offsets.end = self.inputs.offsets.len();
        }
        Ok(())
    }

    #[inline]
    fn json_element(&mut self, parser: &mut Parser) -> Result<()> {
        let element = self.json_scalar(parser)?;
        self.inputs.elements.push(element);
        Ok(())
    }

    #[inline]
    fn json_scalar(&mut self, parser: &mut Parser) -> Result<Element> {
        Ok(match parser.scalar()? {
            Scalar::Null => Element::Null,
            Scalar::Bool(x) => Element::Bool(x),
            Scalar::Int(x) => Element::Int(x),
            Scalar::Unsigned(x) => Element::Unsigned(x),
            Scalar::Float(x) => Element::Float(x),
            Scalar::Text(x) => datatype::append_text(&mut self.inputs.text, x.as_bytes()),
        })
    }

    /// Reads elements that are each the JSON text of a row, as MLServer's client sends lists.
    fn json_rows(&mut self, texts: Data) -> Result<(Datatype, Data)> {
        let mut data = self.flat_from(self.inputs.elements.len());
        for at in texts.elements {
            let text = match self.inputs.elements[at] {
                Element::Text(start, end) => &self.inputs.text[start as usize..end as usize],
                Element::Null => b"null",
                _ => b"",
            };
            let text = String::from_utf8(text.to_vec()).unwrap_or_default();
            let mut parser = Parser::new(&text);
            self.json_item(&mut parser, &mut data)?;
            parser.end()?;
        }
        let elements = &self.inputs.elements[data.elements.clone()];
        let has_floats =
            elements.iter().any(|element| matches!(element, Element::Float(x) if !x.is_nan()));
        Ok((if has_floats { Datatype::Float(8) } else { Datatype::Bytes }, data))
    }

    /// Adds the input `name`. An input that the model does not use is ignored.
    pub(crate) fn add(
        &mut self,
        name: &str,
        mut datatype: Datatype,
        mut shape: Shape,
        content_type: &str,
        mut data: Data,
    ) -> Result<()> {
        let Some(&(column, role)) = self.inputs.model.inputs.get(name) else {
            return self.ignore(name);
        };
        match content_type {
            "pd_json" => {
                (datatype, data) = self.json_rows(data)?;
                shape.dimensions[1] = -1;
            }
            "base64" => {
                return Err(Error::invalid("base64 is not supported; send the text itself"));
            }
            _ => {}
        }
        let (rows, layout) = self.layout(shape, &data)?;
        let Inputs { elements, text, .. } = &mut self.inputs;
        for (at, element) in elements[data.elements.clone()].iter_mut().enumerate() {
            if datatype.holds(*element) {
                continue;
            }
            *element = datatype.convert(*element, text).ok_or_else(|| {
                Error::invalid(format!("element {at} is not a valid {}", datatype.name()))
            })?;
        }
        let tensor = Tensor { datatype, elements: data.elements, rows, layout };
        match self.tensors[column][role as usize].replace(tensor) {
            None => Ok(()),
            Some(_) => Err(Error::invalid("the request has two inputs of this name")),
        }
    }

    /// Notes an input that the model does not use.
    fn ignore(&mut self, name: &str) -> Result<()> {
        self.check_spelling(name)?;
        if self.unused.len() < 5 {
            self.unused.push(quote(name));
        }
        Ok(())
    }

    /// Refuses misspelled weights or lengths, because ignoring them would change the scores.
    fn check_spelling(&self, name: &str) -> Result<()> {
        if let Some((column, suffix)) = name.rsplit_once("__")
            && (suffix.starts_with("weight") || suffix.starts_with("length"))
            && self.inputs.model.inputs.contains_key(column)
        {
            return Err(Error::invalid(format!("expected {column}{LENGTHS} or {column}{WEIGHTS}")));
        }
        Ok(())
    }

    /// Checks `shape` against the data, and returns the number of rows and their layout.
    fn layout(&self, shape: Shape, data: &Data) -> Result<(usize, Layout)> {
        let (rows, width) = shape.split()?;
        let mismatch =
            |found| Err(Error::invalid(format!("the shape is {shape}, but the data has {found}")));
        let Some(offsets) = &data.offsets else {
            let elements = &self.inputs.elements[data.elements.clone()];
            let count = elements.len();
            let width = width.unwrap_or(1);
            return match rows.checked_mul(width) == Some(count) {
                true => Ok((rows, Layout::Fixed(width))),
                // Every row is a null list.
                false
                    if count == rows
                        && elements.iter().all(|element| *element == Element::Null) =>
                {
                    Ok((rows, Layout::Fixed(0)))
                }
                false => mismatch(format!("{count} elements")),
            };
        };
        let lengths =
            self.inputs.offsets[offsets.clone()].windows(2).map(|bounds| bounds[1] - bounds[0]);
        if lengths.len() != rows {
            return mismatch(format!("{} rows", lengths.len()));
        }
        match width.and_then(|width| lengths.clone().find(|length| ![0, width].contains(length))) {
            Some(length) => mismatch(format!(
                "a row of {length} elements; for lists of different lengths, use the shape [{rows}]"
            )),
            None => Ok((rows, Layout::Ragged(offsets.start))),
        }
    }

    /// Checks the inputs against each other and against the columns that `outputs` need.
    pub(crate) fn finish(self, outputs: &[usize], rows_max: usize) -> Result<Inputs> {
        let Self { mut inputs, mut tensors, unused } = self;
        let selection = inputs.model.predictor.selection(outputs);
        inputs.selection = selection;
        let model = inputs.model.clone();
        let columns = model.predictor.columns();
        for (column, roles) in columns.iter().zip(&mut tensors) {
            if roles[Role::Values as usize].is_none()
                && !selection.needs(&model.predictor, &column.name)
            {
                let layout = Layout::Fixed(0);
                let missing = Tensor { datatype: Datatype::Bytes, elements: 0..0, rows: 1, layout };
                *roles = [Some(missing), None, None];
            }
        }
        let absent =
            columns.iter().zip(&tensors).filter(|input| input.1[Role::Values as usize].is_none());
        let absent = Vec::from_iter(absent.map(|input| quote(&input.0.name)));
        if !absent.is_empty() {
            return Err(missing_inputs(&absent, &unused));
        }
        // The first input that does not apply to all rows, and its number of rows.
        let mut first = None;
        for (column, [values, lengths, weights]) in columns.iter().zip(tensors) {
            let (name, Some(mut values)) = (&column.name, values) else { continue };
            if let Some(lengths) = lengths {
                split(&mut inputs, &mut values, &lengths)
                    .map_err(|error| error.in_input(&format!("{name}{LENGTHS}")))?;
            }
            let rows = values.rows;
            if rows > rows_max {
                let message = format!(
                    "{rows} rows exceed the limit of {rows_max} (--request-rows-max); split the \
                     request"
                );
                return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message).in_input(name));
            }
            if rows != 1
                && let (first, theirs) = *first.get_or_insert((name, rows))
                && rows != theirs
            {
                let message = format!(
                    "it has {rows} rows, but input {} has {theirs}; send as many, or one for all",
                    quote(first)
                );
                return Err(Error::invalid(message).in_input(name));
            }
            let weights =
                weights.map(|weights| weights_of(&inputs, column.kind, &values, &weights));
            let weights =
                weights.transpose().map_err(|error| error.in_input(&format!("{name}{WEIGHTS}")))?;
            let has_several = (0..rows).any(|row| inputs.row(&values, row).len() > 1);
            let is_list = match column.kind {
                ColumnKind::Number | ColumnKind::Time if has_several => {
                    return Err(Error::invalid("it takes one value per row").in_input(name));
                }
                ColumnKind::Numbers(_) => {
                    // A lone null stands for the whole list.
                    let elements = &inputs.elements[values.elements.clone()];
                    if !has_several && elements.iter().all(|element| *element == Element::Null) {
                        values.layout = Layout::Fixed(0);
                    }
                    true
                }
                _ => has_several || weights.is_some(),
            };
            inputs.columns.push(Column { values, is_list, weights });
        }
        inputs.rows = first.map_or(1, |(_, rows)| rows);
        let all = model.predictor.outputs();
        let wanted: usize = outputs.iter().map(|&at| all[at].width).sum();
        let computed: usize = all.iter().map(|output| output.width).sum();
        for (width, limit) in [(wanted, REPLY_VALUES_MAX), (computed, COMPUTED_VALUES_MAX)] {
            if inputs.rows * width > limit {
                let message = format!(
                    "{} rows with {width} outputs each exceed the limit of {limit} values; split \
                     the request",
                    inputs.rows
                );
                return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
        }
        Ok(inputs)
    }
}

fn missing_inputs(absent: &[String], unused: &[String]) -> Error {
    const NAMED_MAX: usize = 20;
    let mut message = format!("missing input {}", absent[..absent.len().min(NAMED_MAX)].join(", "));
    if absent.len() > NAMED_MAX {
        message += &format!(" and {} more", absent.len() - NAMED_MAX);
    }
    message += "; send null, NaN or an empty string for a missing value";
    if !unused.is_empty() {
        message += &format!(". The model has no input {}", unused.join(", "));
    }
    Error::invalid(message)
}

/// Divides the elements of `values` into rows of the given `lengths`.
fn split(inputs: &mut Inputs, values: &mut Tensor, lengths: &Tensor) -> Result<()> {
    if !matches!((values.layout, lengths.layout), (Layout::Fixed(1), Layout::Fixed(1))) {
        return Err(Error::invalid("the lengths and their values must be flat lists"));
    }
    let first = inputs.offsets.len();
    let mut end = values.elements.start;
    inputs.offsets.push(end);
    for element in &inputs.elements[lengths.elements.clone()] {
        end = end.saturating_add(match *element {
            Element::Int(length @ 0..) => length as usize,
            Element::Unsigned(length) => length as usize,
            _ => return Err(Error::invalid("a length must be an integer that is not negative")),
        });
        inputs.offsets.push(end);
    }
    if end != values.elements.end {
        let count = values.elements.len();
        return Err(Error::invalid(format!("the lengths do not add up to the {count} values")));
    }
    (values.rows, values.layout) = (lengths.rows, Layout::Ragged(first));
    Ok(())
}

/// Checks that each of the `keys` has a weight, and returns the position of the first one.
fn weights_of(inputs: &Inputs, kind: ColumnKind, keys: &Tensor, weights: &Tensor) -> Result<usize> {
    let same_length = |row| inputs.row(keys, row).len() == inputs.row(weights, row).len();
    let same_rows = matches!(weights.layout, Layout::Fixed(1))
        || (weights.rows == keys.rows && (0..keys.rows).all(same_length));
    if !matches!((kind, weights.datatype), (ColumnKind::Key, Datatype::Float(_))) {
        Err(Error::invalid("weights must be floats, and only keys can have them"))
    } else if !same_rows || keys.elements.len() != weights.elements.len() {
        Err(Error::invalid("there must be one weight for each key"))
    } else {
        Ok(weights.elements.start)
    }
}
