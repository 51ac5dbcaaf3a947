//! Evaluates conditions on one column, once for each of its distinct values.

use std::cmp::Ordering;

use arrow_array::cast::AsArray as _;
use arrow_array::{ArrayRef, RecordBatch};
use arrow_buffer::OffsetBuffer;
use arrow_schema::{ArrowError, DataType};
use foldhash::HashMap;

use crate::filter::{Filter, Operand, is_equality};

type Truths = Result<Vec<Truth>, String>;

/// A value of SQL's logic. In this order, `and` is the minimum and `or` is the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Truth {
    False,
    Unknown,
    True,
}

impl From<bool> for Truth {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// Evaluates `and`, `or` or `not` on the results of its parts.
pub fn combine(filter: &Filter, evaluate: impl Fn(&Filter) -> Truths) -> Truths {
    let mut parts = filter.parts().iter().map(evaluate);
    let mut truths = parts.next().transpose()?.unwrap_or_default();
    let is_any = matches!(filter, Filter::Any(_));
    for part in parts {
        for (truth, other) in truths.iter_mut().zip(part?) {
            *truth = if is_any { other.max(*truth) } else { other.min(*truth) };
        }
    }
    if let Filter::Not(_) = filter {
        for truth in truths.iter_mut().filter(|truth| **truth != Truth::Unknown) {
            *truth = Truth::from(*truth == Truth::False);
        }
    }
    Ok(truths)
}

/// Evaluates a condition once, for each row of a batch.
pub(crate) fn evaluate_rows(filter: &Filter, batch: &RecordBatch) -> Truths {
    let columns = filter.columns();
    let Some(name) = columns.first().filter(|_| columns.len() == 1) else {
        return combine(filter, |part| evaluate_rows(part, batch));
    };
    let column =
        batch.column_by_name(name).ok_or_else(|| format!("there is no column {name:?}"))?;
    Attribute::new(column).map_err(|error| error.to_string())?.evaluate(filter)
}

/// A column that is prepared for conditions.
pub struct Attribute {
    /// The distinct values. `None` is a null, an empty text or NaN.
    values: Vec<Option<Operand>>,
    /// The index in `values` of each item's value, or of each element of the lists.
    codes: Vec<u32>,
    /// For a column of lists, where each item's codes are.
    offsets: Option<OffsetBuffer<i32>>,
    /// The type of the values.
    kind: DataType,
}

impl Attribute {
    pub fn new(column: &ArrayRef) -> Result<Self, ArrowError> {
        let lists = column.as_list_opt::<i32>();
        let elements = lists.map_or(column, |lists| lists.values());
        let is_float = elements.data_type().is_floating();
        let operand = |text: &str| match is_float {
            true => Operand::float(text),
            false => (!text.is_empty()).then(|| Operand::new(text)),
        };
        let texts = arrow_cast::cast(elements, &DataType::LargeUtf8)?;
        let mut known = HashMap::default();
        let mut values = Vec::new();
        let codes = Vec::from_iter(texts.as_string::<i64>().iter().map(|text| {
            *known.entry(text).or_insert_with(|| {
                values.push(text.and_then(operand));
                values.len() as u32 - 1
            })
        }));
        let kind = elements.data_type().clone();
        Ok(Self { values, codes, offsets: lists.map(|lists| lists.offsets().clone()), kind })
    }

    /// Returns each item's value, with minus infinity for a missing one, if all are numbers.
    pub fn numbers(&self) -> Option<Vec<f64>> {
        let number = |&code: &u32| {
            self.values[code as usize].as_ref().map_or(Some(f64::NEG_INFINITY), Operand::number)
        };
        self.offsets.is_none().then(|| self.codes.iter().map(number).collect())?
    }

    /// Evaluates a condition on this column alone, for each item.
    pub fn evaluate(&self, filter: &Filter) -> Truths {
        let Some(offsets) = &self.offsets else {
            let truths = self.evaluate_values(filter)?;
            return Ok(self.codes.iter().map(|&code| truths[code as usize]).collect());
        };
        let needs_all = match filter {
            Filter::IsNull(_) => true,
            Filter::Compare(_, orders, _) => is_equality(orders) && orders[0] != Ordering::Equal,
            _ => return combine(filter, |part| self.evaluate(part)),
        };
        let truths = self.evaluate_values(filter)?;
        let decisive = Truth::from(!needs_all);
        let of_list = |range: &[i32]| {
            let codes = &self.codes[range[0] as usize..range[1] as usize];
            Truth::from(codes.iter().any(|&code| truths[code as usize] == decisive) != needs_all)
        };
        Ok(offsets.windows(2).map(of_list).collect())
    }

    fn literal(&self, column: &str, text: &str) -> Result<Operand, String> {
        let literal = Operand::new(text);
        let is_numeric = self.kind.is_numeric() || self.kind == DataType::Boolean;
        if !is_numeric || literal.number().is_some() {
            return Ok(literal);
        }
        Operand::float(text).ok_or_else(|| {
            format!("column {column:?} cannot hold {text}; use a number, a boolean or `is null`")
        })
    }

    fn evaluate_values(&self, filter: &Filter) -> Truths {
        let (column, orders, literal) = match filter {
            Filter::Compare(column, orders, literal) => (column, orders, literal),
            Filter::IsNull(_) => {
                return Ok(self.values.iter().map(|value| value.is_none().into()).collect());
            }
            _ => return combine(filter, |part| self.evaluate_values(part)),
        };
        let is_equality = is_equality(orders);
        let as_text = literal.is_quoted && self.kind.is_string();
        let literal = self.literal(column, &literal.text)?;
        let order = |value: &Operand| match as_text && literal.number().is_some() {
            true => Some(value.text.cmp(&literal.text)),
            false => value.compare(&literal, is_equality),
        };
        // Among titles, a few may look like dates. They only differ from any other text.
        let has_match = is_equality && self.values.iter().flatten().any(|one| order(one).is_some());
        let truth = |value: &Option<Operand>| {
            let Some(value) = value else { return Ok(Truth::Unknown) };
            let order = order(value).or_else(|| has_match.then_some(Ordering::Less));
            order
                .map(|order| orders.contains(&order).into())
                .ok_or_else(|| value.incomparable(&format!("the value {column}"), &literal))
        };
        self.values.iter().map(truth).collect()
    }
}
