mod golden;

use super::*;
use crate::hash::mix64;
use crate::model::tensor_bytes::floats;
use proptest::prelude::*;

fn bytes(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|x| x.to_le_bytes()).collect()
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|x| x.to_bits()).collect()
}

fn adam(learning_rate: f32) -> OptimizerSpec {
    Adam { learning_rate, beta1: 0.9, beta2: 0.999, epsilon: 1e-8 }.into()
}

/// Returns one spec per kernel, including the variants that a hyperparameter selects.
fn all(learning_rate: f32) -> Vec<OptimizerSpec> {
    let epsilon = 1e-8;
    let initial_accumulator = 0.1;
    let momentum = Momentum { learning_rate, momentum: 0.9, nesterov: false };
    let rms_prop = RmsProp { learning_rate, alpha: 0.99, epsilon, momentum: 0.0 };
    vec![
        Sgd { learning_rate }.into(),
        momentum.into(),
        Momentum { nesterov: true, ..momentum }.into(),
        Adagrad { learning_rate, epsilon, initial_accumulator }.into(),
        RowwiseAdagrad { learning_rate, epsilon, initial_accumulator }.into(),
        rms_prop.into(),
        RmsProp { momentum: 0.9, ..rms_prop }.into(),
        adam(learning_rate),
        AdamW { learning_rate, beta1: 0.9, beta2: 0.999, epsilon, weight_decay: 0.01 }.into(),
        Ftrl { learning_rate, beta: 1.0, l1: 0.01, l2: 0.1 }.into(),
        SparseAdam { learning_rate, beta1: 0.9, beta2: 0.999, epsilon }.into(),
    ]
}

/// Returns the specs of [`all`] unmodified, with clipping, with decay, and with both.
fn all_modified(learning_rate: f32) -> Vec<OptimizerSpec> {
    let modify = |(norm, l2_decay): (Option<f32>, f32)| {
        let modified = move |spec| OptimizerSpec { clip_row_norm: norm, l2_decay, ..spec };
        all(learning_rate).into_iter().map(modified)
    };
    [(None, 0.0), (Some(30.0), 0.0), (None, 0.02), (Some(30.0), 0.02)]
        .into_iter()
        .flat_map(modify)
        .collect()
}

/// A row and its optimizer state, to which gradients are applied in sequence.
struct Row {
    spec: OptimizerSpec,
    weights: Vec<f32>,
    state: Vec<f32>,
}

impl Row {
    fn new(spec: OptimizerSpec, weights: &[f32]) -> Self {
        let mut state = vec![f32::NAN; spec.state_width(weights.len())];
        spec.init_state(&mut state);
        Self { spec, weights: weights.to_vec(), state }
    }

    fn push(&mut self, step: u64, gradient: &[f32]) -> u32 {
        let scalars = self.spec.scalars(step, 0);
        self.spec.apply(&scalars, &mut self.weights, &mut self.state, &bytes(gradient))
    }

    fn bits(&self) -> (Vec<u32>, Vec<u32>) {
        (bits(&self.weights), bits(&self.state))
    }
}

#[test]
fn state_layout_matches_the_checkpoint_format() {
    let layout = |spec: OptimizerSpec| {
        let slots = spec.slots().iter().map(|slot| (slot.name, slot.width(16)));
        (spec.state_width(16), slots.collect::<Vec<_>>())
    };
    let layout: Vec<_> = all(0.1).into_iter().map(layout).collect();
    let expected = [
        (0, vec![]),
        (16, vec![("momentum", 16)]),
        (16, vec![("momentum", 16)]),
        (16, vec![("adagrad_sum", 16)]),
        (1, vec![("rowwise_adagrad_sum", 1)]),
        (16, vec![("rms_prop_square", 16)]),
        (32, vec![("rms_prop_square", 16), ("rms_prop_momentum", 16)]),
        (32, vec![("adam_m", 16), ("adam_v", 16)]),
        (32, vec![("adam_m", 16), ("adam_v", 16)]),
        (32, vec![("ftrl_z", 16), ("ftrl_n", 16)]),
        (32, vec![("adam_m", 16), ("adam_v", 16)]),
    ];
    assert_eq!(layout, expected);
}

#[test]
fn validate_names_the_invalid_hyperparameter() {
    let base = Adagrad { learning_rate: 0.1, epsilon: 0.0, initial_accumulator: 0.0 };
    let good = Adam { learning_rate: 0.1, beta1: 0.9, beta2: 0.999, epsilon: 1e-8 };
    let rms_prop = RmsProp { learning_rate: 0.1, alpha: 0.9, epsilon: 1e-8, momentum: 0.0 };
    let decoupled =
        AdamW { learning_rate: 0.1, beta1: 0.9, beta2: 0.999, epsilon: 1e-8, weight_decay: 0.1 };
    let ftrl = Ftrl { learning_rate: 0.1, beta: 1.0, l1: 0.0, l2: 0.0 };
    let scheduled = |then| OptimizerSpec {
        schedule: Schedule { warm_up: 0.into(), then },
        ..Sgd { learning_rate: 0.1 }.into()
    };
    let rejected = [
        (OptimizerSpec::Sgd(Sgd { learning_rate: f32::NAN }), "sgd.learning_rate"),
        (OptimizerSpec::Adagrad(base), "adagrad.epsilon"),
        (OptimizerSpec::Adagrad(Adagrad { epsilon: -1.0, ..base }), "adagrad.epsilon"),
        (
            OptimizerSpec::Adagrad(Adagrad { initial_accumulator: -0.1, ..base }),
            "adagrad.initial_accumulator",
        ),
        (
            OptimizerSpec::RowwiseAdagrad(RowwiseAdagrad {
                learning_rate: f32::INFINITY,
                epsilon: 1e-8,
                initial_accumulator: 0.0,
            }),
            "rowwise_adagrad.learning_rate",
        ),
        (OptimizerSpec::Adam(Adam { beta1: 1.0, ..good }), "adam.beta1"),
        (OptimizerSpec::Adam(Adam { beta2: f64::NAN, ..good }), "adam.beta2"),
        (OptimizerSpec::Adam(Adam { epsilon: 0.0, ..good }), "adam.epsilon"),
        (
            Momentum { learning_rate: 0.1, momentum: 1.0, nesterov: true }.into(),
            "momentum.momentum",
        ),
        (RmsProp { alpha: -0.1, ..rms_prop }.into(), "rms_prop.alpha"),
        (RmsProp { momentum: f32::NAN, ..rms_prop }.into(), "rms_prop.momentum"),
        (AdamW { weight_decay: -0.1, ..decoupled }.into(), "adam_w.weight_decay"),
        (AdamW { beta2: 1.0, ..decoupled }.into(), "adam_w.beta2"),
        (Ftrl { learning_rate: 0.0, ..ftrl }.into(), "ftrl.learning_rate"),
        (Ftrl { beta: 0.0, ..ftrl }.into(), "ftrl.beta"),
        (Ftrl { l1: f32::INFINITY, ..ftrl }.into(), "ftrl.l1"),
        (Ftrl { l2: -1.0, ..ftrl }.into(), "ftrl.l2"),
        (OptimizerSpec { clip_row_norm: Some(0.0), ..good.into() }, "clip_row_norm"),
        (OptimizerSpec { l2_decay: -1.0, ..good.into() }, "l2_decay"),
        (OptimizerSpec { l2_decay: 0.1, ..ftrl.into() }, "l2_decay"),
        (scheduled(LrDecay::Step { every: 0.into(), factor: 0.5 }), "schedule.step.every"),
        (scheduled(LrDecay::Step { every: 1.into(), factor: 1.5 }), "schedule.step.factor"),
        (scheduled(LrDecay::Cosine { steps: 0.into(), floor: 0.0 }), "schedule.cosine.steps"),
        (scheduled(LrDecay::Cosine { steps: 1.into(), floor: f32::NAN }), "schedule.cosine.floor"),
    ];
    for (spec, field) in rejected {
        assert_eq!(spec.validate().map_err(|error| error.field), Err(field), "{spec:?}");
    }
    assert!(all_modified(0.5).iter().all(|spec| match spec.rule {
        Rule::AdamW(_) | Rule::Ftrl(_) => spec.validate().is_ok() == (spec.l2_decay == 0.0),
        _ => spec.validate().is_ok(),
    }));
    let is_valid = |spec: &OptimizerSpec| spec.validate().is_ok();
    assert_eq!(all(-1.0).into_iter().filter(is_valid).count(), all(-1.0).len() - 1, "all but FTRL");
    let error = OptimizerSpec::Adam(Adam { beta1: 1.5, ..good }).validate().unwrap_err();
    assert_eq!(error.to_string(), "adam.beta1 is 1.5, but must be at least 0 and below 1");
}

#[test]
fn sgd_with_learning_rate_minus_one_counts_exactly() {
    let mut row = Row::new(OptimizerSpec::Sgd(Sgd { learning_rate: -1.0 }), &[0.0; 3]);
    for step in 1..=1_000 {
        row.push(step, &[1.0; 3]);
    }
    assert_eq!(row.weights, [1_000.0; 3]);
}

#[test]
fn power_matches_repeated_multiplication() {
    for beta in [0.9, 0.999, 0.999_999] {
        let mut product = 1.0;
        for step in 1..=3_000 {
            product *= beta;
            let relative = power(beta, step) / product - 1.0;
            assert!(relative.abs() < 1e-12, "{beta}^{step}");
        }
    }
    assert_eq!((power(0.0, 1), power(0.5, 10), power(0.9, u64::MAX)), (0.0, 1.0 / 1024.0, 0.0));
    assert_eq!(adam(0.1).scalars(0, 0), adam(0.1).scalars(1, 0));
}

#[test]
fn first_adam_step_has_the_size_of_the_learning_rate() {
    let mut row = Row::new(adam(0.01), &[1.0, 1.0, 1.0]);
    row.push(1, &[5.0, -0.003, 0.0]);
    for (weight, expected) in row.weights.iter().zip([0.99, 1.01, 1.0]) {
        assert!((weight - expected).abs() < 1e-6, "{weight}");
    }
}

#[test]
fn overflowing_element_keeps_its_weight_and_state() {
    let huge = [1.0, f32::MAX, -f32::MAX, 1.0];
    for spec in all(2.0) {
        let mut row = Row::new(spec, &[0.0, f32::MAX, f32::MIN, 0.0]);
        // A gradient that pushes the weights outwards.
        let outwards = huge.map(|g| -g);
        let skipped = row.push(1, &outwards);
        let rowwise = matches!(spec.rule, Rule::RowwiseAdagrad(_));
        assert_eq!(skipped, if rowwise { 4 } else { 2 }, "{spec:?}");
        assert_eq!(row.weights[1..3], [f32::MAX, f32::MIN], "{spec:?}");
        assert_eq!(row.weights[0] == 0.0, rowwise, "the others are updated: {spec:?}");
        let untouched = Row::new(spec, &row.weights);
        for slot in 0..row.state.len() / 4 {
            let state = &row.state[slot * 4..];
            let start = &untouched.state[slot * 4..];
            assert_eq!(state[1..3], start[1..3], "{spec:?}");
            assert_ne!(state[0], start[0], "{spec:?}");
        }
    }
}

#[test]
fn schedule_stays_at_its_minimum_learning_rate() {
    let base = 0.5;
    let at = |warm_up_steps, then, clock| {
        Schedule { warm_up: Length::Steps(warm_up_steps), then }.learning_rate(base, clock)
    };
    let cosine = LrDecay::Cosine { steps: 100.into(), floor: 0.01 };
    assert_eq!([at(10, cosine, 110), at(10, cosine, u64::MAX)], [0.01, 0.01]);
    assert_eq!(at(0, LrDecay::Step { every: 1.into(), factor: 0.5 }, u64::MAX), 0.0);
    assert_eq!(at(u64::MAX, LrDecay::Constant, u64::MAX - 1), base);
    assert_eq!([at(4, cosine, 0), at(4, cosine, 3), at(4, cosine, 4)], [base / 4.0, base, base]);
}

#[test]
fn ftrl_starts_from_initial_weights_and_applies_l1_threshold() {
    let spec: OptimizerSpec = Ftrl { learning_rate: 0.1, beta: 1.0, l1: 0.5, l2: 0.25 }.into();
    let first = [0.3, -0.02, 0.0, 0.0];
    let mut row = Row::new(spec, &first);
    row.push(1, &[0.0; 4]);
    for (weight, first) in row.weights.iter().zip(first) {
        assert!((weight - first).abs() < 1e-6, "{weight}, not {first}");
    }
    row.push(2, &[1e-3, -1e-3, 0.4, 0.6]);
    assert_eq!(row.weights[2], 0.0, "|z| is below l1");
    assert!(row.weights[3] < 0.0, "|z| is above l1");
    assert!(row.weights[0] < 0.3 && row.weights[1] > -0.02);
}

#[test]
fn changing_learning_rate_does_not_move_ftrl_weights() {
    let spec: OptimizerSpec = Ftrl { learning_rate: 0.1, beta: 1.0, l1: 0.01, l2: 0.0 }.into();
    let mut weights = vec![0.0f32; 4];
    let mut state = vec![0.0f32; 8];
    let mut push = |learning_rate: f32, gradient: [f32; 4]| {
        let scalars =
            StepScalars { learning_rate, beta1_power: 0.0, beta2_power: 0.0, missed_steps: 0 };
        spec.update(&scalars).apply(&mut weights, &mut state, &bytes(&gradient));
        weights.clone()
    };
    (0..20).for_each(|_| _ = push(0.1, [1.0, -1.0, 0.3, 0.02]));
    let before = push(0.1, [0.0; 4]);
    assert!(before.iter().all(|weight| *weight != 0.0));
    for learning_rate in [0.01, 0.05, 1.0, 0.1] {
        for (weight, before) in push(learning_rate, [0.0; 4]).iter().zip(&before) {
            assert!(
                (weight / before - 1.0).abs() < 1e-5,
                "{weight} at {learning_rate}, not {before}"
            );
        }
    }
}

#[test]
fn clipping_preserves_direction_and_small_gradients() {
    let sgd: OptimizerSpec = Sgd { learning_rate: 1.0 }.into();
    let spec = OptimizerSpec { clip_row_norm: Some(5.0), ..sgd };
    let mut row = Row::new(spec, &[0.0; 2]);
    assert_eq!(row.push(1, &[-6.0, -8.0]), 0);
    assert_eq!(row.weights, [3.0, 4.0]);
    assert_eq!(row.push(2, &[3.0, 4.0]), 0, "the norm equals the limit");
    assert_eq!(row.weights, [0.0, 0.0]);
    assert_eq!(row.push(3, &[1e30, 1.0]), 2, "the norm is not finite");
    assert_eq!(row.weights, [0.0, 0.0]);
}

#[test]
fn non_finite_scalars_change_no_weight() {
    for spec in all(0.1) {
        let mut row = Row::new(spec, &[0.5; 9]);
        for bad in [f64::NAN, f64::INFINITY] {
            let scalars = StepScalars {
                learning_rate: bad as f32,
                beta1_power: bad,
                beta2_power: bad,
                missed_steps: 0,
            };
            let skipped = spec.apply(&scalars, &mut row.weights, &mut row.state, &bytes(&[1.0; 9]));
            assert_eq!((skipped, &row.weights), (9, &vec![0.5; 9]), "{spec:?}");
        }
        assert_eq!(row.bits(), Row::new(spec, &[0.5; 9]).bits());
    }
}

/// Scalar reference implementation of the order documented on `row::sum_of_squares`.
fn sum_of_squares_by_definition(gradient: &[f32]) -> f32 {
    let mut lanes = [0.0f32; 8];
    for (i, g) in gradient.iter().enumerate() {
        lanes[i % 8] += g * g;
    }
    let t: Vec<f32> = (0..4).map(|j| lanes[j] + lanes[j + 4]).collect();
    (t[0] + t[2]) + (t[1] + t[3])
}

/// Reference implementation of clipping and L2 decay.
fn modified_by_definition(spec: &OptimizerSpec, weights: &[f32], gradient: &[f32]) -> Vec<f32> {
    if spec.clip_row_norm.is_none() && spec.l2_decay == 0.0 {
        return gradient.to_vec();
    }
    let norm = sum_of_squares_by_definition(gradient).sqrt();
    let scale = spec.clip_row_norm.filter(|max| norm > *max).map_or(1.0, |max| max / norm);
    gradient.iter().zip(weights).map(|(g, w)| g * scale + spec.l2_decay * w).collect()
}

/// Scalar reference implementation of each optimizer's documented formula.
fn apply_by_definition(
    spec: &OptimizerSpec,
    scalars: &StepScalars,
    weights: &mut [f32],
    state: &mut [f32],
    gradient: &[f32],
) {
    let dim = weights.len();
    let lr = scalars.learning_rate;
    let gradient = modified_by_definition(spec, weights, gradient);
    if let Rule::RowwiseAdagrad(_) = spec.rule {
        state[0] += sum_of_squares_by_definition(&gradient) / dim as f32;
    }
    let adam_step = |state: &mut [f32], i: usize, g: f32, beta1: f64, beta2: f64, epsilon: f32| {
        state[i] = beta1 as f32 * state[i] + (1.0 - beta1) as f32 * g;
        let v = &mut state[dim + i];
        *v = beta2 as f32 * *v + (1.0 - beta2) as f32 * (g * g);
        let root = v.sqrt() / (1.0 - scalars.beta2_power).sqrt() as f32;
        let step_size = (f64::from(lr) / (1.0 - scalars.beta1_power)) as f32;
        step_size * state[i] / (root + epsilon)
    };
    for i in 0..dim {
        let g = gradient[i];
        let w = weights[i];
        weights[i] = match spec.rule {
            Rule::Sgd(_) => w - lr * g,
            Rule::Merge(_) | Rule::Count(_) | Rule::Latest(_) => {
                unreachable!("these rules take whole rows")
            }
            Rule::Average(Average { momentum }) => (1.0 - momentum) * w + momentum * g,
            Rule::Momentum(Momentum { momentum, nesterov, .. }) => {
                state[i] = momentum * state[i] + g;
                w - lr * if nesterov { g + momentum * state[i] } else { state[i] }
            }
            Rule::Adagrad(adagrad) => {
                state[i] += g * g;
                w - lr * g / (state[i].sqrt() + adagrad.epsilon)
            }
            Rule::RowwiseAdagrad(adagrad) => w - lr / (state[0].sqrt() + adagrad.epsilon) * g,
            Rule::RmsProp(RmsProp { alpha, epsilon, momentum, .. }) => {
                state[i] = alpha as f32 * state[i] + (1.0 - alpha) as f32 * (g * g);
                let scaled = g / (state[i].sqrt() + epsilon);
                let buffer = state.get_mut(dim + i).map(|buffer| {
                    *buffer = momentum * *buffer + scaled;
                    *buffer
                });
                w - lr * buffer.unwrap_or(scaled)
            }
            Rule::Adam(Adam { beta1, beta2, epsilon, .. }) => {
                w - adam_step(state, i, g, beta1, beta2, epsilon)
            }
            Rule::AdamW(AdamW { beta1, beta2, epsilon, weight_decay, .. }) => {
                let retained = (1.0 - f64::from(lr) * f64::from(weight_decay)) as f32;
                w * retained - adam_step(state, i, g, beta1, beta2, epsilon)
            }
            Rule::SparseAdam(SparseAdam { beta1, beta2, epsilon, .. }) => {
                adam_step(state, i, g, beta1, beta2, epsilon);
                let step_size = (f64::from(lr) / (1.0 - scalars.beta1_power)) as f32;
                let step_size = step_size * (1.0 - scalars.beta2_power).sqrt() as f32;
                w - step_size * state[i] / (state[dim + i].sqrt() + epsilon)
            }
            Rule::Ftrl(Ftrl { beta, l1, l2, .. }) => {
                let root = state[dim + i].sqrt();
                let new_root = (state[dim + i] + g * g).sqrt();
                let leader = |z: f32, root: f32| {
                    let beyond = z.abs() - l1;
                    let strength = (beta + root) / lr + l2;
                    if beyond > 0.0 { -beyond.copysign(z) / strength } else { 0.0 }
                };
                if w != 0.0 && leader(state[i], root) != w {
                    state[i] = -(w * ((beta + root) / lr + l2) + l1.copysign(w));
                }
                state[dim + i] += g * g;
                state[i] = state[i] + g - (new_root - root) / lr * w;
                leader(state[i], new_root)
            }
        };
    }
}

/// Returns the weights, the state and the skipped count after three pushes to one row under the
/// given instruction set.
fn bits_under(
    instructions: InstructionSet,
    spec: &OptimizerSpec,
    elements: &[[f32; 4]],
    step: u64,
) -> (Vec<u32>, Vec<u32>, u32) {
    let weights: Vec<f32> = elements.iter().map(|e| e[0]).collect();
    let mut row = Row::new(*spec, &weights);
    let mut skipped = 0;
    for push in 1..4 {
        let gradient: Vec<f32> = elements.iter().map(|e| e[push]).collect();
        let update = spec.update_with(&spec.scalars(step + push as u64, 0), instructions);
        skipped += update.apply(&mut row.weights, &mut row.state, &bytes(&gradient));
    }
    let (weights, state) = row.bits();
    (weights, state, skipped)
}

#[test]
fn report_which_instruction_sets_are_compared() {
    for (name, set) in InstructionSet::all() {
        eprintln!(
            "{name}: {}",
            if set.is_some() { "compared" } else { "skipped, not supported by this CPU" }
        );
    }
    assert_eq!(InstructionSet::all()[0].0, "Baseline");
}

fn finite() -> impl Strategy<Value = f32> {
    any::<u32>().prop_map(f32::from_bits).prop_filter("finite", |x| x.is_finite())
}

/// Generates a weight and three gradients of ordinary magnitude per element. Row lengths cover
/// every remainder.
fn ordinary_row() -> impl Strategy<Value = Vec<[f32; 4]>> {
    prop::collection::vec(prop::array::uniform4(-1e3f32..1e3), 1..70)
}

proptest! {
    #[test]
    fn kernels_equal_their_definition_bit_for_bit(elements in ordinary_row(), step in 1u64..100_000) {
        for spec in all_modified(0.05) {
            let weights: Vec<f32> = elements.iter().map(|e| e[0]).collect();
            let mut row = Row::new(spec, &weights);
            let mut defined = Row::new(spec, &weights);
            for push in 1..4 {
                let gradient: Vec<f32> = elements.iter().map(|e| e[push]).collect();
                let step = step + push as u64;
                row.push(step, &gradient);
                let Row { weights, state, .. } = &mut defined;
                apply_by_definition(&spec, &spec.scalars(step, 0), weights, state, &gradient);
            }
            prop_assert_eq!(row.bits(), defined.bits(), "{:?}", spec);
        }
    }

    /// Covers values of every magnitude, including overflows and subnormals.
    #[test]
    fn every_instruction_set_gives_the_same_bits(
        ordinary in ordinary_row(),
        any in prop::collection::vec(prop::array::uniform4(finite()), 1..40),
        step in 1u64..1_000,
    ) {
        let sets: Vec<_> = InstructionSet::all().into_iter().filter_map(|(_, set)| set).collect();
        for spec in all_modified(0.05) {
            for elements in [&ordinary, &any] {
                let [baseline, wider @ ..] = &*sets else { unreachable!("there is a baseline") };
                let expected = bits_under(*baseline, &spec, elements, step);
                for set in wider {
                    prop_assert_eq!(&bits_under(*set, &spec, elements, step), &expected, "{:?} {:?}", set, spec);
                }
            }
        }
    }

    #[test]
    fn rows_get_the_same_bits_on_every_instruction_set(
        dim in prop_oneof![Just(16), 1usize..40],
        elements in prop::collection::vec((-1e3f32..1e3, prop_oneof![30 => -1e3f32..1e3, 1 => finite()]), 120),
    ) {
        let (weights, gradients): (Vec<f32>, Vec<f32>) = elements[..3 * dim].iter().copied().unzip();
        let floats = |row: &Row| [&row.weights[..], &row.state].concat();
        for spec in all_modified(0.05) {
            let mut alone: Vec<Row> = weights.chunks(dim).map(|row| Row::new(spec, row)).collect();
            let before: Vec<f32> = alone.iter().flat_map(floats).collect();
            let pushes = alone.iter_mut().zip(gradients.chunks(dim));
            let skipped: u32 = pushes.map(|(row, gradient)| row.push(1, gradient)).sum();
            let after: Vec<f32> = alone.iter().flat_map(floats).collect();
            for set in InstructionSet::all().into_iter().filter_map(|(_, set)| set) {
                let mut together = before.clone();
                let update = spec.update_with(&spec.scalars(1, 0), set);
                let rows = together.chunks_mut(before.len() / 3).zip(gradients.chunks(dim));
                let applied = rows.map(|(row, gradient)| {
                    let (weights, state) = row.split_at_mut(dim);
                    update.apply(weights, state, &bytes(gradient))
                });
                prop_assert_eq!(applied.sum::<u32>(), skipped);
                prop_assert_eq!(bytes(&together), bytes(&after), "{:?} {:?}", set, spec);
            }
        }
    }

    #[test]
    fn stored_values_are_always_finite(
        elements in prop::collection::vec(prop::array::uniform4(finite()), 1..20),
        learning_rate in finite(),
        step: u64,
    ) {
        for spec in all_modified(learning_rate) {
            let weights: Vec<f32> = elements.iter().map(|e| e[0]).collect();
            let mut row = Row::new(spec, &weights);
            for push in 1..4 {
                let gradient: Vec<f32> = elements.iter().map(|e| e[push]).collect();
                row.push(step, &gradient);
                prop_assert!(row.weights.iter().chain(&row.state).all(|x| x.is_finite()), "{:?}", spec);
            }
        }
    }

    #[test]
    fn gradient_alignment_does_not_change_the_result(elements in ordinary_row(), step in 1u64..1_000) {
        let weights: Vec<f32> = elements.iter().map(|e| e[0]).collect();
        let gradient: Vec<f32> = elements.iter().map(|e| e[1]).collect();
        for spec in all(0.05) {
            let mut aligned = Row::new(spec, &weights);
            aligned.push(step, &gradient);
            for offset in 1..4 {
                let mut buffer = vec![0xA5; offset];
                buffer.extend(bytes(&gradient));
                let mut row = Row::new(spec, &weights);
                let scalars = spec.scalars(step, 0);
                spec.apply(&scalars, &mut row.weights, &mut row.state, &buffer[offset..]);
                prop_assert_eq!(row.bits(), aligned.bits(), "{:?} at offset {}", spec, offset);
            }
        }
    }

    #[test]
    fn elementwise_optimizers_can_split_a_row_anywhere(elements in ordinary_row(), split: prop::sample::Index) {
        let weights: Vec<f32> = elements.iter().map(|e| e[0]).collect();
        let gradient: Vec<f32> = elements.iter().map(|e| e[1]).collect();
        let split = split.index(weights.len());
        for spec in all(0.05) {
            if let Rule::RowwiseAdagrad(_) = spec.rule {
                continue;
            }
            let mut unsplit = Row::new(spec, &weights);
            let mut parts = [Row::new(spec, &weights[..split]), Row::new(spec, &weights[split..])];
            unsplit.push(7, &gradient);
            parts[0].push(7, &gradient[..split]);
            parts[1].push(7, &gradient[split..]);
            prop_assert_eq!(bits(&unsplit.weights), bits(&[&*parts[0].weights, &*parts[1].weights].concat()));
            let slots = spec.slots().len();
            for slot in 0..slots {
                let of = |row: &Row| row.state[slot * row.weights.len()..][..row.weights.len()].to_vec();
                prop_assert_eq!(bits(&of(&unsplit)), bits(&[of(&parts[0]), of(&parts[1])].concat()));
            }
        }
    }

    #[test]
    fn bytes_round_trip(values in prop::collection::vec(finite(), 0..20)) {
        prop_assert_eq!(floats(&bytes(&values)).collect::<Vec<_>>(), values);
    }
}
