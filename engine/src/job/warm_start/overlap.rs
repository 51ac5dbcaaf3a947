//! Maps the elements of a dense variable to those of a variable with another shape.

use std::collections::BTreeMap;

use downpour_data::Schema;

use crate::job::ModelSpec;

/// For each axis of the new variable, the old index of each new index, and the old length.
#[derive(Debug)]
pub(super) struct Mapping(Vec<(Vec<Option<usize>>, usize)>);

impl Mapping {
    /// Matches indices by position, except that the inputs of a built-in model are matched by name.
    /// The shapes must have the same rank.
    pub(super) fn new(name: &str, old: (&ModelSpec, &[u64]), new: (&ModelSpec, &[u64])) -> Self {
        let axes = old.1.iter().zip(new.1).enumerate().map(|(axis, (&old_len, &new_len))| {
            let (old_len, new_len) = (old_len as usize, new_len as usize);
            let indices = match (inputs(old.0, name, axis), inputs(new.0, name, axis)) {
                (Some(old), Some(new)) if (old.len(), new.len()) == (old_len, new_len) => {
                    let old: BTreeMap<_, _> = old.into_iter().zip(0..).collect();
                    new.iter().map(|input| old.get(input).copied()).collect()
                }
                _ => (0..new_len).map(|index| (index < old_len).then_some(index)).collect(),
            };
            (indices, old_len)
        });
        Self(axes.collect())
    }

    pub(super) fn is_identity(&self) -> bool {
        self.0.iter().all(|(indices, old_len)| indices.iter().copied().eq((0..*old_len).map(Some)))
    }

    /// Overwrites the elements of `new` that have a counterpart in `old`. Both are row-major.
    pub(super) fn copy(&self, old: &[f32], new: &mut [f32]) {
        let old_position = |mut rest: usize| {
            let (mut position, mut stride) = (0, 1);
            for (indices, old_len) in self.0.iter().rev() {
                position += indices[rest % indices.len()]? * stride;
                (rest, stride) = (rest / indices.len(), stride * old_len);
            }
            old.get(position)
        };
        for (position, value) in new.iter_mut().enumerate() {
            *value = *old_position(position).unwrap_or(value);
        }
    }
}

/// One input of a layer: its kind, its name, and its index among the inputs of that name.
type Input<'a> = (&'static str, &'a str, u32);

/// Names the indices of an axis, if it runs over the inputs or labels of a built-in model.
fn inputs<'a>(model: &'a ModelSpec, variable: &str, axis: usize) -> Option<Vec<Input<'a>>> {
    let schema: &Schema = model.schema.as_ref()?;
    let features = schema
        .features()
        .iter()
        .flat_map(|it| vec![("feature", it.name.as_str()); it.dim as usize]);
    let numbers = schema.numbers().iter().map(|it| ("number", it.column.as_str()));
    let names: Vec<_> = match (model.name.as_deref()?, variable, axis) {
        ("deepfm" | "wide-deep", "net/deep.0.weight", 1) => features.chain(numbers).collect(),
        ("deepfm" | "lr", "net/numbers", 0) => numbers.collect(),
        _ => return None,
    };
    let mut seen = BTreeMap::new();
    let numbered = names
        .into_iter()
        .map(|it| (it.0, it.1, *seen.entry(it).and_modify(|n| *n += 1).or_insert(0)));
    Some(numbered.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_layer_is_matched_by_input_and_others_by_position() {
        let model = |keys: &str| ModelSpec {
            name: Some("deepfm".into()),
            schema: Schema::parse(&format!(
                "dim = 1\n[[key]]\ncolumns = {keys}\n[[number]]\ncolumn = 'x'"
            ))
            .ok(),
            ..ModelSpec::default()
        };
        let (old, new) = (model("['a', 'b']"), model("['b', 'c', 'a']"));
        let copied = |name| {
            let mut values = [0.0; 8];
            Mapping::new(name, (&old, &[1, 3]), (&new, &[2, 4]))
                .copy(&[1.0, 2.0, 3.0], &mut values);
            values
        };
        assert_eq!(copied("net/deep.0.weight"), [2.0, 0.0, 1.0, 3.0, 0.0, 0.0, 0.0, 0.0]);
        assert_eq!(copied("net/deep.1.weight"), [1.0, 2.0, 3.0, 0.0, 0.0, 0.0, 0.0, 0.0]);
        assert!(Mapping::new("net/deep.0.weight", (&old, &[2, 3]), (&old, &[2, 3])).is_identity());
    }
}
