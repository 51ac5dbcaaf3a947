//! Validation of the numeric parameters in a variable's definition.

/// An invalid parameter of an optimizer or initializer.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
#[error("{field} is {value}, but must be {rule}")]
pub struct InvalidParameter {
    /// The user-facing path of the field, for example `adam.beta1`.
    pub field: &'static str,
    /// The invalid value.
    pub value: f64,
    /// The requirement, phrased to follow "must be".
    pub rule: &'static str,
}

pub(crate) fn require(
    valid: bool,
    field: &'static str,
    value: impl Into<f64>,
    rule: &'static str,
) -> Result<(), InvalidParameter> {
    if valid { Ok(()) } else { Err(InvalidParameter { field, value: value.into(), rule }) }
}
