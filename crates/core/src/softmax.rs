//! The probabilities of a label's classes, for metrics and for serving.

/// The distribution that one sample's logits define. Large logits do not overflow.
#[derive(Clone, Copy, Debug)]
pub struct Softmax<'a> {
    logits: &'a [f32],
    best: usize,
    highest: f64,
    /// The sum of `exp(logit - highest)` over all classes but the best.
    others: f64,
}

impl<'a> Softmax<'a> {
    /// Takes one logit per class.
    #[must_use]
    pub fn new(logits: &'a [f32]) -> Self {
        let mut best = 0;
        let mut highest = f64::NEG_INFINITY;
        for (class, &logit) in logits.iter().enumerate() {
            if f64::from(logit) > highest {
                best = class;
                highest = logit.into();
            }
        }
        let others = logits.iter().enumerate().filter(|&(class, _)| class != best);
        let others = others.map(|(_, &logit)| (f64::from(logit) - highest).exp()).sum();
        Self { logits, best, highest, others }
    }

    /// Returns the most probable class, or the first of several.
    #[must_use]
    pub fn best(&self) -> usize {
        self.best
    }

    /// Returns the probability of `class`.
    #[must_use]
    pub fn probability(&self, class: usize) -> f64 {
        self.margin(class).exp() / (1.0 + self.others)
    }

    /// Returns the cross-entropy of a sample of `class`, in nats.
    #[must_use]
    pub fn log_loss(&self, class: usize) -> f64 {
        self.others.ln_1p() - self.margin(class)
    }

    /// Returns the log-odds of `class` against all others. They are ordered like its probability,
    /// but rounding does not tie them near a probability of 1.
    #[must_use]
    pub fn log_odds(&self, class: usize) -> f64 {
        let margin = self.margin(class);
        if class == self.best {
            return margin - (self.others + f64::MIN_POSITIVE).ln();
        }
        margin - (self.others - margin.exp()).ln_1p()
    }

    fn margin(&self, class: usize) -> f64 {
        f64::from(self.logits[class]) - self.highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_match_their_definitions() {
        let logits = [0.5, 2.0, -1.0];
        let softmax = Softmax::new(&logits);
        let total: f64 = logits.iter().map(|&logit| f64::from(logit).exp()).sum();
        assert_eq!(softmax.best(), 1);
        for (class, &logit) in logits.iter().enumerate() {
            let probability = f64::from(logit).exp() / total;
            let log_odds = (probability / (1.0 - probability)).ln();
            assert!((softmax.probability(class) - probability).abs() < 1e-12);
            assert!((softmax.log_loss(class) + probability.ln()).abs() < 1e-12);
            assert!((softmax.log_odds(class) - log_odds).abs() < 1e-12);
        }
    }

    #[test]
    fn huge_logits_give_finite_results() {
        let softmax = Softmax::new(&[-1e30, 1e30, 0.0]);
        assert_eq!([softmax.probability(0), softmax.probability(1)], [0.0, 1.0]);
        assert!(softmax.log_loss(0).is_finite());
        assert!((0..3).all(|class| softmax.log_odds(class).is_finite()));
    }
}
