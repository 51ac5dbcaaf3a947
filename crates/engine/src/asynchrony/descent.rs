//! Recognizes a model that is still far from its optimum (docs/internals/protocol.md 2.15).
//!
//! Such a model gets about the same gradient at every step, as while the outputs of a regression
//! rise to the mean of its label. Staleness is then harmless, and a correction only costs time.

/// The number of changes that are averaged, so that one noisy batch does not end a descent.
const RECENT_STEPS: u32 = 4;

/// Follows a worker's dense gradients until they first turn.
#[derive(Debug, Default)]
pub(crate) struct Descent {
    previous: Vec<f32>,
    /// The recent squared change from one gradient to the next, relative to its squared norm.
    change: f64,
    steps: u32,
    has_turned: bool,
}

impl Descent {
    /// Adds the gradients of a step. Returns true while a stale gradient is better than none.
    pub(crate) fn is_straight<'a>(&mut self, gradients: impl Iterator<Item = &'a [f32]>) -> bool {
        if self.has_turned {
            return false;
        }
        let gradient = Vec::from_iter(gradients.flatten().copied());
        let previous = std::mem::replace(&mut self.previous, gradient);
        if previous.is_empty() {
            return false;
        }
        let gradient = &self.previous;
        let square = |value: f32| f64::from(value).powi(2);
        let norm: f64 = gradient.iter().copied().map(square).sum();
        let change: f64 = gradient.iter().zip(&previous).map(|(new, old)| square(new - old)).sum();
        self.steps = RECENT_STEPS.min(self.steps + 1);
        self.change += (change / norm - self.change) / f64::from(self.steps);
        let is_straight = gradient.len() == previous.len() && self.change < 1.0;
        if !is_straight {
            *self = Self { has_turned: true, ..Self::default() };
        }
        is_straight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follow(steps: &[&[f32]]) -> Vec<bool> {
        let mut descent = Descent::default();
        steps.iter().map(|&gradient| descent.is_straight([gradient].into_iter())).collect()
    }

    #[test]
    fn descent_ends_for_good_at_the_first_turn() {
        let straight = follow(&[&[9.0], &[8.0], &[7.0], &[3.0], &[-3.0], &[-3.0]]);
        assert_eq!(straight, [false, true, true, true, false, false]);
    }

    #[test]
    fn absent_or_invalid_gradients_are_no_descent() {
        for gradient in [&[][..], &[0.0], &[f32::NAN]] {
            assert_eq!(follow(&[gradient; 3]), [false; 3]);
        }
    }
}
