//! Describes how two definitions of a variable differ.

use crate::model::init::Init;
use crate::model::optimizer::{self, LrDecay, OptimizerSpec, Rule};
use crate::model::spec::{DenseSpec, Shape, TableSpec, VariableSpec};

/// A field that has different values in two definitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The field's name, such as `dim` or `optimizer.learning_rate`.
    pub field: &'static str,
    /// Its value in the existing definition.
    pub existing: String,
    /// Its value in the requested definition.
    pub wanted: String,
}

impl VariableSpec {
    /// Returns the first field, other than the name, in which `wanted` differs from `self`.
    #[must_use]
    pub fn difference(&self, wanted: &VariableSpec) -> Option<Difference> {
        // Each kind precedes its parameters, so both lists are aligned up to the first difference.
        let mut pairs = fields(self).into_iter().zip(fields(wanted));
        let ((field, existing), (_, wanted)) = pairs.find(|(a, b)| a != b)?;
        Some(Difference { field, existing, wanted })
    }
}

fn fields(spec: &VariableSpec) -> Vec<(&'static str, String)> {
    let OptimizerSpec { rule, schedule, staleness, clip_row_norm, l2_decay } = &spec.optimizer;
    macro_rules! rule_fields {
        ($($name:literal => $rule:ident { $($field:ident),* })*) => {
            match rule {
                $(Rule::$rule(optimizer::$rule { $($field),* }) => vec![
                    ("optimizer", $name.to_string()),
                    $((concat!("optimizer.", stringify!($field)), $field.to_string())),*
                ],)*
            }
        };
    }
    let mut fields = rule_fields! {
        "sgd" => Sgd { learning_rate }
        "momentum" => Momentum { learning_rate, momentum, nesterov }
        "adagrad" => Adagrad { learning_rate, epsilon, initial_accumulator }
        "rowwise_adagrad" => RowwiseAdagrad { learning_rate, epsilon, initial_accumulator }
        "rms_prop" => RmsProp { learning_rate, alpha, epsilon, momentum }
        "adam" => Adam { learning_rate, beta1, beta2, epsilon }
        "adam_w" => AdamW { learning_rate, beta1, beta2, epsilon, weight_decay }
        "ftrl" => Ftrl { learning_rate, beta, l1, l2 }
        "average" => Average { momentum }
    };
    let decay = match schedule.then {
        LrDecay::Constant => "constant".into(),
        LrDecay::Step { every, factor } => format!("decay by {factor} every {every} steps"),
        LrDecay::Cosine { steps, floor } => format!("cosine over {steps} steps to floor {floor}"),
    };
    fields.extend([
        ("optimizer.schedule.warm_up_steps", schedule.warm_up_steps.to_string()),
        ("optimizer.schedule", decay),
        ("optimizer.staleness", staleness.to_string()),
        ("optimizer.clip_row_norm", clip_row_norm.map_or("none".into(), |norm| norm.to_string())),
        ("optimizer.l2_decay", l2_decay.to_string()),
    ]);
    match &spec.shape {
        Shape::Table(TableSpec { dim, init, group, row_format }) => fields.extend([
            ("kind", "table".into()),
            ("dim", dim.to_string()),
            ("init", describe_init(*init)),
            ("group", group.clone()),
            ("row_format", row_format.name().into()),
        ]),
        Shape::Dense(DenseSpec { shape, block_floats }) => fields.extend([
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
        assert_eq!(describe(table(0.5, Init::Zeros)).unwrap(), "optimizer.learning_rate: 0.1, 0.5");
        assert_eq!(describe(table(0.1, Init::Constant(1.0))).unwrap(), "init: zeros, constant 1");
    }
}
