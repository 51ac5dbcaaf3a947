//! Describes how two definitions of a variable differ.

use crate::model::init::Init;
use crate::model::spec::{DenseSpec, Shape, TableSpec, VariableSpec};

/// A field that has different values in two definitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The field's name, such as `dim` or `init`.
    pub field: &'static str,
    /// Its value in the existing definition.
    pub existing: String,
    /// Its value in the requested definition.
    pub wanted: String,
}

impl VariableSpec {
    /// Returns the first field, other than the name, the optimizer and the storage, in which
    /// `wanted` differs from `self`.
    #[must_use]
    pub fn difference(&self, wanted: &VariableSpec) -> Option<Difference> {
        // Each kind precedes its parameters, so both lists are aligned up to the first difference.
        let mut pairs = fields(self).into_iter().zip(fields(wanted));
        let ((field, existing), (_, wanted)) = pairs.find(|(a, b)| a != b)?;
        Some(Difference { field, existing, wanted })
    }
}

fn fields(spec: &VariableSpec) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    match &spec.shape {
        Shape::Table(TableSpec { dim, init, group, storage: _ }) => fields.extend([
            ("kind", "table".into()),
            ("dim", dim.to_string()),
            ("init", describe_init(*init)),
            ("group", group.clone()),
        ]),
        Shape::Dense(DenseSpec { shape, block_floats, striped: _ }) => fields.extend([
            ("kind", "dense".into()),
            ("shape", format!("[{}]", crate::id::list(shape))),
            ("block_floats", block_floats.to_string()),
        ]),
    }
    fields
}

fn describe_init(init: Init) -> String {
    match init {
        Init::Zeros => "zeros".into(),
        Init::Constant(value) => format!("constant {value}"),
        Init::Uniform { low, high } => format!("uniform from {low} to {high}"),
        Init::Normal { mean, std } => format!("normal with mean {mean} and std {std}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::{self, OptimizerSpec, Rule};

    #[test]
    fn first_differing_field_is_described_in_words() {
        let table = |learning_rate, init| VariableSpec {
            name: "item".into(),
            optimizer: OptimizerSpec::new(Rule::Sgd(optimizer::Sgd { learning_rate })),
            shape: Shape::Table(TableSpec::new(2, init, "item")),
        };
        let describe = |wanted| {
            let difference = table(0.1, Init::Zeros).difference(&wanted);
            difference.map(|one| format!("{}: {}, {}", one.field, one.existing, one.wanted))
        };
        assert_eq!(describe(table(0.1, Init::Zeros)), None);
        assert_eq!(describe(table(0.5, Init::Zeros)), None, "the optimizer may change");
        assert_eq!(describe(table(0.1, Init::Constant(1.0))).unwrap(), "init: zeros, constant 1");
    }
}
