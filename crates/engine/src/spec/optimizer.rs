//! Optimizer builders, such as `Adagrad::lr(0.05)` or `Adam::lr(1e-3).warm_up(1_000)`.
//! The optimizers run on the servers.

use downpour_core::model::optimizer as core;
use downpour_core::model::optimizer::{Length, LrDecay, OptimizerSpec, Projection, Rule, Schedule};

/// Options shared by all optimizers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CommonOptions {
    schedule: Schedule,
    clip_row_norm: Option<f32>,
    l2_decay: f32,
    projection: Option<Projection>,
    frozen: bool,
}

macro_rules! optimizer {
    ($(#[$doc:meta])* $name:ident { $($rest:ident: $default:expr),* }, $(($(#[$set_doc:meta])* $set:ident($($field:ident: $kind:ty),+))),*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub struct $name {
            rule: core::$name,
            common: CommonOptions,
        }

        impl $name {
            /// Creates the optimizer with the given learning rate. Other parameters default to
            /// PyTorch's values, unless documented otherwise.
            #[must_use]
            pub fn lr(learning_rate: f32) -> Self {
                Self { rule: core::$name { learning_rate, $($rest: $default),* }, common: CommonOptions::default() }
            }

            $(
                $(#[$set_doc])*
                #[must_use]
                pub fn $set(mut self, $($field: $kind),+) -> Self {
                    $(self.rule.$field = $field;)+
                    self
                }
            )*

            /// Raises the learning rate linearly over `length`: a number of steps or
            /// [`Length::Epochs`]. Any decay schedule starts afterwards. Default: 0.
            #[must_use]
            pub fn warm_up(mut self, length: impl Into<Length>) -> Self {
                self.common.schedule.warm_up = length.into();
                self
            }

            /// Multiplies the learning rate by `factor` (between 0 and 1) every `every` steps or
            /// [`Length::Epochs`], like PyTorch's `StepLR`.
            #[must_use]
            pub fn step(mut self, every: impl Into<Length>, factor: f64) -> Self {
                self.common.schedule.then = LrDecay::Step { every: every.into(), factor };
                self
            }

            /// Anneals the learning rate to `min_lr` along a half cosine over `length`, a number of
            /// steps or [`Length::Epochs`], then keeps it there.
            #[must_use]
            pub fn cosine(mut self, length: impl Into<Length>, min_lr: f32) -> Self {
                self.common.schedule.then = LrDecay::Cosine { steps: length.into(), floor: min_lr };
                self
            }

            /// Freezes the variable: it is pulled but never updated. Default: false.
            #[must_use]
            pub fn frozen(mut self, frozen: bool) -> Self {
                self.common.frozen = frozen;
                self
            }

            /// Clips the gradient of each embedding row to this L2 norm. For tables only. Default:
            /// no clipping.
            #[must_use]
            pub fn clip_row_norm(mut self, norm: f32) -> Self {
                self.common.clip_row_norm = Some(norm);
                self
            }

            /// Keeps each embedding row within a norm, or at a fixed one. For tables only. Default:
            /// no constraint.
            #[must_use]
            pub fn projection(mut self, projection: Projection) -> Self {
                self.common.projection = Some(projection);
                self
            }
        }

        impl From<$name> for OptimizerSpec {
            fn from(optimizer: $name) -> Self {
                let CommonOptions { schedule, clip_row_norm, l2_decay, projection, frozen } =
                    optimizer.common;
                let rule = Rule::$name(optimizer.rule);
                Self { rule, schedule, clip_row_norm, l2_decay, projection, frozen }
            }
        }
    };
}

macro_rules! l2_decay {
    ($($name:ident),+) => {
        $(
            impl $name {
                /// Adds `decay · weight` to the gradient, like `weight_decay` in the PyTorch
                /// optimizer. Only rows that are pushed decay. Default: 0.
                #[must_use]
                pub fn decay(mut self, decay: f32) -> Self {
                    self.common.l2_decay = decay;
                    self
                }
            }
        )+
    };
}

optimizer!(
    /// Stochastic gradient descent, like `torch.optim.SGD` without momentum.
    Sgd {},
);
optimizer!(
    /// Stochastic gradient descent with momentum, like `torch.optim.SGD` with `momentum=0.9`.
    Momentum { momentum: 0.9, nesterov: false },
    (
        /// Sets the momentum factor. Default: 0.9.
        momentum(momentum: f32)
    ),
    (
        /// Enables Nesterov momentum. Default: false.
        nesterov(nesterov: bool)
    )
);
optimizer!(
    /// Adagrad (Duchi et al., 2011), which scales each parameter's step by its accumulated squared
    /// gradients. The usual choice for embedding tables.
    Adagrad { epsilon: 1e-10, initial_accumulator: 0.0 },
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-10.
        epsilon(epsilon: f32)
    ),
    (
        /// Sets the initial sum of squared gradients. Default: 0.
        initial_accumulator(initial_accumulator: f32)
    )
);
optimizer!(
    /// [`Adagrad`] with one accumulator per embedding row instead of one per parameter, which saves
    /// memory.
    RowwiseAdagrad { epsilon: 1e-10, initial_accumulator: 0.0 },
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-10.
        epsilon(epsilon: f32)
    ),
    (
        /// Sets the initial value of each row's accumulator. Default: 0.
        initial_accumulator(initial_accumulator: f32)
    )
);
optimizer!(
    /// RMSprop (Tieleman and Hinton, 2012), which scales each step by a running mean of squared
    /// gradients.
    RmsProp { alpha: 0.99, epsilon: 1e-8, momentum: 0.0 },
    (
        /// Sets the smoothing constant of the running mean. Default: 0.99.
        alpha(alpha: f64)
    ),
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-8.
        epsilon(epsilon: f32)
    ),
    (
        /// Sets the momentum factor. Default: 0, which keeps no momentum buffer.
        momentum(momentum: f32)
    )
);
optimizer!(
    /// Adam (Kingma and Ba, 2015, <https://arxiv.org/abs/1412.6980>). The usual choice for dense
    /// variables.
    Adam { beta1: 0.9, beta2: 0.999, epsilon: 1e-8 },
    (
        /// Sets the decay rates of the running means of the gradient and its square. Default: (0.9,
        /// 0.999).
        betas(beta1: f64, beta2: f64)
    ),
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-8.
        epsilon(epsilon: f32)
    )
);
optimizer!(
    /// [`Adam`] with decoupled weight decay (Loshchilov and Hutter, 2019,
    /// <https://arxiv.org/abs/1711.05101>).
    AdamW { beta1: 0.9, beta2: 0.999, epsilon: 1e-8, weight_decay: 0.01 },
    (
        /// Sets the decay rates of the running means of the gradient and its square. Default: (0.9,
        /// 0.999).
        betas(beta1: f64, beta2: f64)
    ),
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-8.
        epsilon(epsilon: f32)
    ),
    (
        /// Sets the weight decay. Each update shrinks the weights by the fraction
        /// `lr · weight_decay`. Only rows that are pushed decay. Default: 0.01.
        decay(weight_decay: f32)
    )
);
optimizer!(
    /// [`Adam`] as `torch.optim.SparseAdam` computes it, with epsilon inside the bias correction.
    /// For tables only.
    SparseAdam { beta1: 0.9, beta2: 0.999, epsilon: 1e-8 },
    (
        /// Sets the decay rates of the running means of the gradient and its square. Default: (0.9,
        /// 0.999).
        betas(beta1: f64, beta2: f64)
    ),
    (
        /// Sets the term added to the denominator for numerical stability. Default: 1e-8.
        epsilon(epsilon: f32)
    )
);
optimizer!(
    /// FTRL-Proximal (McMahan et al., 2013), for sparse linear models that are initialized to zero.
    ///
    /// A weight stays exactly 0 until its accumulated gradient exceeds `l1`. The learning rate is
    /// the paper's α.
    Ftrl { beta: 1.0, l1: 0.0, l2: 0.0 },
    (
        /// Sets the paper's β, which damps the first updates. Default: 1.
        beta(beta: f32)
    ),
    (
        /// Sets the L1 regularization strength λ1. Default: 0.
        l1(l1: f32)
    ),
    (
        /// Sets the L2 regularization strength λ2. Default: 0.
        l2(l2: f32)
    )
);

l2_decay!(Sgd, Momentum, Adagrad, RowwiseAdagrad, RmsProp, Adam);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_options_reach_the_spec() {
        let spec: OptimizerSpec = Adam::lr(0.5)
            .betas(0.8, 0.9)
            .warm_up(10)
            .cosine(90, 0.25)
            .clip_row_norm(2.0)
            .decay(0.1)
            .projection(Projection::max_norm(3.0))
            .into();
        let rule = core::Adam { learning_rate: 0.5, beta1: 0.8, beta2: 0.9, epsilon: 1e-8 };
        let schedule = Schedule {
            warm_up: 10.into(),
            then: LrDecay::Cosine { steps: 90.into(), floor: 0.25 },
        };
        let expected = OptimizerSpec {
            rule: Rule::Adam(rule),
            schedule,
            clip_row_norm: Some(2.0),
            l2_decay: 0.1,
            projection: Some(Projection::max_norm(3.0)),
            frozen: false,
        };
        assert_eq!(spec, expected);
        let decoupled: OptimizerSpec = AdamW::lr(0.5).decay(0.2).step(3, 0.5).into();
        assert_eq!(decoupled.l2_decay, 0.0);
        assert!(matches!(decoupled.rule, Rule::AdamW(core::AdamW { weight_decay: 0.2, .. })));
        assert_eq!(decoupled.schedule.then, LrDecay::Step { every: 3.into(), factor: 0.5 });
    }

    #[test]
    fn defaults_are_valid() {
        let all: [OptimizerSpec; 9] = [
            Sgd::lr(0.1).into(),
            Momentum::lr(0.1).into(),
            Adagrad::lr(0.1).into(),
            RowwiseAdagrad::lr(0.1).into(),
            RmsProp::lr(0.1).into(),
            Adam::lr(0.1).into(),
            AdamW::lr(0.1).into(),
            SparseAdam::lr(0.1).into(),
            Ftrl::lr(0.1).into(),
        ];
        assert!(all.iter().all(|spec| spec.validate().is_ok()));
        assert_eq!(OptimizerSpec::from(Sgd::lr(1.0).warm_up(4)).learning_rate(1), 0.5);
    }
}
