//! Constraints on the norm of a table's rows (docs/internals/protocol.md 2.22).

use std::fmt;

use super::require_positive;
use crate::model::parameter::{InvalidParameter, require};
use crate::model::tensor_bytes::FLOAT_BYTES;

/// Twice the largest relative error of rounding to f32.
const ROUNDING: f64 = f32::EPSILON as f64;
const LANES: usize = 4;

/// A maximum or a fixed norm for the rows of a table.
///
/// A row is scaled before and after each update, and whenever it is read. Initial, written,
/// averaged and compressed rows therefore obey the constraint too. A row of zeros stays as it is.
///
/// ```
/// # use downpour_core::model::optimizer::Projection;
/// let mut row = [3.0, 4.0, 0.0, -2.0];
/// Projection::fixed_norm(10.0).width(2).apply(&mut row);
/// assert_eq!(row, [6.0, 8.0, 0.0, -10.0]);
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Projection {
    /// The maximum or fixed norm, above 0.
    pub norm: f32,
    /// Whether shorter rows are scaled up too.
    pub is_fixed: bool,
    /// The p of the p-norm: 1 or 2.
    pub norm_type: u8,
    /// The number of consecutive values that are scaled together, or 0 for the whole row.
    pub width: u32,
}

impl Projection {
    /// Scales longer rows down to this Euclidean norm, like `max_norm` of `torch.nn.Embedding`.
    #[must_use]
    pub const fn max_norm(norm: f32) -> Self {
        Self { norm, is_fixed: false, norm_type: 2, width: 0 }
    }

    /// Scales every row to this Euclidean norm.
    #[must_use]
    pub const fn fixed_norm(norm: f32) -> Self {
        Self { is_fixed: true, ..Self::max_norm(norm) }
    }

    /// Sets the p of the p-norm, which must be 1 or 2. Default: 2.
    #[must_use]
    pub const fn norm_type(self, norm_type: u8) -> Self {
        Self { norm_type, ..self }
    }

    /// Treats a row as consecutive vectors of `width` values, which must divide its dimension.
    #[must_use]
    pub const fn width(self, width: u32) -> Self {
        Self { width, ..self }
    }

    /// Rejects invalid parameters. The error names the invalid field.
    pub fn validate(&self) -> Result<(), InvalidParameter> {
        require_positive(self.name(), self.norm)?;
        require(matches!(self.norm_type, 1 | 2), "norm_type", self.norm_type, "1 or 2")
    }

    /// Returns the name of the option that asks for this projection.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        if self.is_fixed { "fixed_norm" } else { "max_norm" }
    }

    /// Projects one row. Projecting the result again changes no bit, so it does not matter how
    /// many readers a row has passed.
    pub fn apply(&self, row: &mut [f32]) {
        self.apply_as(row, |value| value, |value| value);
    }

    /// Like [`Projection::apply`], for a row of little-endian floats.
    pub(super) fn apply_to_bytes(&self, row: &mut [[u8; FLOAT_BYTES]]) {
        self.apply_as(row, f32::from_le_bytes, f32::to_le_bytes);
    }

    fn apply_as<T: Copy>(&self, row: &mut [T], read: impl Fn(T) -> f32, write: impl Fn(f32) -> T) {
        let width = if self.width == 0 { row.len().max(1) } else { self.width as usize };
        for vector in row.chunks_mut(width) {
            // In f64, no square of an f32 overflows or vanishes.
            let norm = if self.norm_type == 1 {
                sum(vector, |value| f64::from(read(value)).abs())
            } else {
                sum(vector, |value| f64::from(read(value)) * f64::from(read(value))).sqrt()
            };
            if let Some(factor) = self.factor(norm) {
                for value in vector {
                    *value = write((f64::from(read(*value)) * factor) as f32);
                }
            }
        }
    }

    /// Returns the factor for a vector of this norm, or `None` if it stays as it is.
    fn factor(&self, norm: f64) -> Option<f64> {
        let target = f64::from(self.norm);
        if self.is_fixed {
            let is_off = (norm - target).abs() > target * ROUNDING;
            (is_off && norm > 0.0).then_some(target / norm)
        } else {
            // Rounding the values must not take the norm above the limit again.
            (norm > target).then_some(target / norm * (1.0 - ROUNDING))
        }
    }
}

/// Sums in a fixed order, so that all replicas get the same bits.
#[inline]
fn sum<T: Copy>(values: &[T], term: impl Fn(T) -> f64) -> f64 {
    let (chunks, rest) = values.as_chunks::<LANES>();
    let mut lanes = [0f64; LANES];
    for chunk in chunks {
        for (lane, &value) in lanes.iter_mut().zip(chunk) {
            *lane += term(value);
        }
    }
    lanes.into_iter().chain(rest.iter().map(|&value| term(value))).sum()
}

/// Formats the options as users give them, such as `max_norm=1 norm_width=2`.
impl fmt::Display for Projection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name(), self.norm)?;
        if self.norm_type != 2 {
            write!(f, " norm_type={}", self.norm_type)?;
        }
        if self.width != 0 {
            write!(f, " norm_width={}", self.width)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::encoding::Encoding;
    use crate::model::optimizer::{OptimizerKind, OptimizerSpec, StaleRow, summary};
    use crate::model::tensor_bytes::floats;

    fn raw(values: &[f32]) -> Vec<u8> {
        values.iter().flat_map(|value| value.to_le_bytes()).collect()
    }

    fn norm_of(values: &[f32], norm_type: u8) -> f64 {
        let powers = values.iter().map(|&value| f64::from(value).abs().powi(norm_type.into()));
        powers.sum::<f64>().powf(1.0 / f64::from(norm_type))
    }

    fn on_sphere(kind: OptimizerKind, rate: f32) -> OptimizerSpec {
        let projection = Some(Projection::fixed_norm(5.0));
        OptimizerSpec { projection, ..OptimizerSpec::new(kind.rule(rate)) }
    }

    #[test]
    fn short_rows_and_zeros_stay_as_they_are() {
        let mut row = [0.3, -0.4, 0.0, 0.0];
        Projection::max_norm(1.0).apply(&mut row);
        assert_eq!(row, [0.3, -0.4, 0.0, 0.0]);
        Projection::fixed_norm(1.4).norm_type(1).width(2).apply(&mut row);
        assert!((row[0] - 0.6).abs() < 1e-6);
        assert_eq!(row[2..], [0.0, 0.0]);
    }

    #[test]
    fn invalid_projection_names_its_option() {
        let field = |projection: Projection| projection.validate().unwrap_err().field;
        assert_eq!(field(Projection::max_norm(0.0)), "max_norm");
        assert_eq!(field(Projection::fixed_norm(f32::NAN)), "fixed_norm");
        assert_eq!(field(Projection::max_norm(1.0).norm_type(3)), "norm_type");
    }

    #[test]
    fn update_starts_and_ends_with_a_projected_row() {
        let optimizer = on_sphere(OptimizerKind::Sgd, 1.0);
        let update = optimizer.update(&optimizer.scalars(1, 0));
        // The row is read as [3, 4], and the step takes it to [-8, 6].
        let gradient = raw(&[11.0, -2.0]);
        let mut one = [30.0, 40.0];
        update.apply(&mut one, &mut [], &gradient);
        assert_eq!(one, [-4.0, 3.0]);
    }

    #[test]
    fn projection_of_a_pull_is_not_taken_for_staleness() {
        let optimizer = on_sphere(OptimizerKind::Adagrad, 0.5);
        let update = optimizer.update(&optimizer.scalars(1, 0));
        let stored = [0.31, 0.47];
        let gradient = [-1.0, -2.0];
        let mut bytes = raw(&stored);
        Encoding::Weights.round(&mut bytes);
        let mut pulled = Vec::from_iter(floats(&bytes));
        Projection::fixed_norm(5.0).apply(&mut pulled);
        let stepped = |summary: f32| {
            let pulled_as = Encoding::Weights;
            let row = StaleRow { summary, pulled_as, missed_steps: 3, missed_updates: 0 };
            let mut weights = stored;
            let mut state = [0.0; 2];
            update.apply_stale((&mut weights, &mut state), &raw(&gradient), row, &mut Vec::new());
            weights
        };
        let mut plain = stored;
        update.apply(&mut plain, &mut [0.0; 2], &raw(&gradient));
        assert_eq!(stepped(summary(&pulled, &gradient, 0.0)), plain);
        let moved = [-9.0, 9.0].map(stepped);
        assert!(moved.iter().any(|weights| *weights != plain));
        assert!(moved.iter().all(|weights| (norm_of(weights, 2) - 5.0).abs() < 1e-6));
    }

    proptest! {
        #[test]
        fn projected_rows_obey_the_norm_and_stay_projected(
            values in prop::collection::vec(-1f32..1.0, 12),
            exponent in -20i32..38,
            norm in 0.001f32..1000.0,
            is_fixed: bool,
            norm_type in 1u8..=2,
            width in prop::sample::select(vec![1u32, 2, 6, 12]),
        ) {
            let projection = Projection { norm, is_fixed, norm_type, width };
            let before = Vec::from_iter(values.iter().map(|value| value * 10f32.powi(exponent)));
            let mut row = before.clone();
            projection.apply(&mut row);
            let limit = f64::from(norm);
            for (old, new) in before.chunks(width as usize).zip(row.chunks(width as usize)) {
                let old_norm = norm_of(old, norm_type);
                prop_assert!(is_fixed || norm_of(new, norm_type) <= limit);
                let is_scaled = old_norm > limit || (is_fixed && old_norm > 0.0);
                let factor = if is_scaled { limit / old_norm } else { 1.0 };
                for (&old, &new) in old.iter().zip(new) {
                    prop_assert!((f64::from(old) * factor - f64::from(new)).abs() <= 1e-6 * limit);
                }
            }
            let mut again = row.clone();
            projection.apply(&mut again);
            prop_assert_eq!(again, row);
        }
    }
}
