//! Maps the elements of a dense variable to those that have the same meaning in another model.

use std::collections::BTreeMap;

use downpour_model::ModelSpec;
use downpour_model::compare::InputKind::{Feature, Label, Number};
use downpour_model::compare::{Input, InputKind, Resolved};

use crate::lifecycle::saved::VariableShape;

/// The source or the target of a warm start.
pub(super) struct Model<'a> {
    pub(super) spec: &'a ModelSpec,
    /// The inputs and labels, from [`Resolved::pair`].
    pub(super) inputs: Resolved,
    pub(super) variables: &'a BTreeMap<String, VariableShape>,
}

/// A feature, number or label, and its number of indices on an axis.
struct Span<'a> {
    input: &'a Input,
    len: usize,
}

impl Model<'_> {
    /// Returns true if it is known which weights belong to which inputs and labels.
    pub(super) fn has_known_layout(&self) -> bool {
        !self.inputs.is_empty() && self.spec.kind().is_some()
    }

    /// Returns true if both models have a label with the same name and settings.
    pub(super) fn shares_a_label_with(&self, other: &Self) -> bool {
        let others = other.inputs.inputs(Label);
        self.inputs
            .inputs(Label)
            .any(|label| others.clone().any(|other| label.has_same_meaning(other)))
    }

    /// Returns the kinds of inputs that an axis of a built-in model runs over, in order.
    fn kinds(&self, variable: &str, axis: usize) -> &'static [InputKind] {
        let layers = (0..=self.variables.len()).map(|index| format!("net/deep.{index}."));
        let output =
            layers.take_while(|layer| self.variables.contains_key(&format!("{layer}weight")));
        let is_output = output.last().is_some_and(|layer| variable.starts_with(&layer));
        match (variable, axis) {
            ("net/deep.0.weight", 1) => &[Feature, Number],
            ("net/numbers", 0) => &[Number],
            ("net/numbers", 1) => &[Label],
            (_, 0) if is_output => &[Label],
            _ => &[],
        }
    }

    fn spans(&self, kinds: &[InputKind]) -> Vec<Span<'_>> {
        let inputs = kinds.iter().flat_map(|&kind| self.inputs.inputs(kind));
        let spans = inputs.map(|input| {
            let len = match input.table().and_then(|table| self.variables.get(table)) {
                // A row starts with a linear weight, which is not an input of the layer.
                Some(VariableShape::Table(width)) => width.saturating_sub(1) as usize,
                _ => input.length(),
            };
            Span { input, len }
        });
        spans.collect()
    }
}

/// Returns the old index of each new index, or `None` if the spans do not fill the axes.
fn match_spans(old: (&[Span<'_>], usize), new: (&[Span<'_>], usize)) -> Option<Vec<Option<usize>>> {
    let total = |spans: &[Span<'_>]| spans.iter().map(|span| span.len).sum::<usize>();
    if (total(old.0), total(new.0)) != (old.1, new.1) {
        return None;
    }
    let mut indices = Vec::new();
    for span in new.0 {
        let found = old.0.iter().position(|old| old.input.has_same_meaning(span.input));
        let (start, len) = found.map_or((0, 0), |at| (total(&old.0[..at]), old.0[at].len));
        indices.extend((0..span.len).map(|index| (index < len).then_some(start + index)));
    }
    Some(indices)
}

/// Where the elements of a new variable come from.
#[derive(Debug, Default)]
pub(super) struct Mapping {
    /// For each axis of the new variable, the old index of each new index, and the old length.
    axes: Vec<(Vec<Option<usize>>, usize)>,
    /// How the variable's inputs and outputs differ from the source's.
    pub(super) changes: Vec<String>,
}

impl Mapping {
    /// Matches indices by position, except that the inputs and labels of a built-in model are
    /// matched by name and settings. The shapes must have the same rank.
    pub(super) fn new(name: &str, old: (&Model<'_>, &[u64]), new: (&Model<'_>, &[u64])) -> Self {
        let is_known = old.0.has_known_layout() && new.0.has_known_layout();
        let mut mapping = Self::default();
        for (axis, (&old_len, &new_len)) in old.1.iter().zip(new.1).enumerate() {
            let old_len = old_len as usize;
            let new_len = new_len as usize;
            let was = old.0.kinds(name, axis);
            let is = new.0.kinds(name, axis);
            let indices = if !is_known || (was.is_empty() && is.is_empty()) {
                Some((0..new_len).map(|index| (index < old_len).then_some(index)).collect())
            } else if was == is {
                mapping.changes.extend(old.0.inputs.differences(is, &new.0.inputs));
                match_spans((&old.0.spans(was), old_len), (&new.0.spans(is), new_len))
            } else {
                mapping.changes.push("it is in the output layer of only one of the models".into());
                None
            };
            mapping.axes.push((indices.unwrap_or_else(|| vec![None; new_len]), old_len));
        }
        mapping
    }

    /// Returns true if no element has a counterpart.
    pub(super) fn is_empty(&self) -> bool {
        self.axes.iter().any(|(indices, _)| indices.iter().all(Option::is_none))
    }

    pub(super) fn is_identity(&self) -> bool {
        self.axes
            .iter()
            .all(|(indices, old_len)| indices.iter().copied().eq((0..*old_len).map(Some)))
    }

    /// Overwrites the elements of `new` that have a counterpart in `old`. Both are row-major.
    pub(super) fn copy(&self, old: &[f32], new: &mut [f32]) {
        let old_position = |mut rest: usize| {
            let mut position = 0;
            let mut stride = 1;
            for (indices, old_len) in self.axes.iter().rev() {
                position += indices[rest % indices.len()]? * stride;
                rest /= indices.len();
                stride *= old_len;
            }
            old.get(position)
        };
        for (position, value) in new.iter_mut().enumerate() {
            *value = *old_position(position).unwrap_or(value);
        }
    }
}
