use std::collections::VecDeque;
use std::time::Duration;

use downpour_core::model::init::Init;
use downpour_core::model::spec::{DenseSpec, TableSpec};

use super::*;
use crate::{Adagrad, Adam, Ftrl, Momentum, RowwiseAdagrad};

const FLOATS: usize = 10;
const LAG: usize = 7;

fn gradient(step: u64) -> Vec<f32> {
    (0..FLOATS as u64).map(|at| ((step * 7 + at * 13) % 11) as f32 - 4.5).collect()
}

/// Trains a dense variable with pulls that miss [`LAG`] pushes, on a server that has already
/// applied `start` updates. Returns the squared error of the refreshed and of the pulled values,
/// summed over the steps from `measure_from`.
fn errors(optimizer: OptimizerSpec, start: u64, measure_from: u64) -> (f32, f32) {
    let shape = Shape::Dense(DenseSpec { shape: vec![FLOATS as u64], block_floats: 4 });
    let mut shadow = Shadow::new(&VariableSpec { name: "w".into(), optimizer, shape }, 1, 0, start);
    let mut weights = vec![0.5; FLOATS];
    let mut states = [4, 4, 2].map(|len| vec![0.0; optimizer.state_width(len)]);
    states.iter_mut().for_each(|state| optimizer.init_state(state));
    let mut in_flight: VecDeque<(Vec<f32>, Changes)> = VecDeque::new();
    let mut errors = (0.0, 0.0);
    for step in 0..start + 60 {
        let gradient = gradient(step);
        if step >= start {
            let pulled = in_flight.front().map_or(&weights, |(before, _)| before).clone();
            let mut refreshed = pulled.clone();
            let pending = in_flight.iter().map(|(_, changes)| (changes, &[true][..]));
            shadow.refresh(None, &mut refreshed, pending);
            let error = |values: &[f32]| -> f32 {
                values.iter().zip(&weights).map(|(value, exact)| (value - exact).powi(2)).sum()
            };
            if step >= measure_from {
                errors = (errors.0 + error(&refreshed), errors.1 + error(&pulled));
            }
            let scalars = |update| optimizer.scalars(update, step);
            let changes = shadow.apply(&optimizer, scalars, None, &gradient).unwrap();
            in_flight.push_back((weights.clone(), changes));
            in_flight.drain(..in_flight.len().saturating_sub(LAG));
        }
        let blocks = weights.chunks_mut(4).zip(&mut states).zip(gradient.chunks(4));
        for ((weights, state), gradient) in blocks {
            let bytes: Vec<u8> = gradient.iter().flat_map(|value| value.to_le_bytes()).collect();
            optimizer.apply(&optimizer.scalars(step + 1, step), weights, state, &bytes);
        }
    }
    errors
}

#[test]
fn prediction_is_exact_for_the_only_worker_of_a_new_job() {
    let optimizers: [OptimizerSpec; 5] = [
        Adagrad::lr(0.1).into(),
        RowwiseAdagrad::lr(0.1).into(),
        Adam::lr(0.1).into(),
        Momentum::lr(0.1).decay(0.1).into(),
        Ftrl::lr(0.1).into(),
    ];
    for optimizer in optimizers {
        let (refreshed, pulled) = errors(optimizer, 0, 0);
        assert!(refreshed < 1e-6 * pulled, "{optimizer:?}: {refreshed} of {pulled}");
    }
}

#[test]
fn gain_corrects_for_unknown_optimizer_state() {
    // After 10,000 updates, Adagrad's steps are 100 times smaller than with the local state.
    let start = 10_000;
    let optimizer = Adagrad::lr(0.1).into();
    let (refreshed, pulled) = errors(optimizer, start, start);
    assert!(refreshed < pulled, "from the first step: {refreshed} of {pulled}");
    let (refreshed, pulled) = errors(optimizer, start, start + 30);
    assert!(refreshed < 0.2 * pulled, "once calibrated: {refreshed} of {pulled}");
}

#[test]
fn rows_beyond_the_memory_limit_keep_their_pulled_values() {
    let optimizer: OptimizerSpec = Adagrad::lr(1.0).into();
    let scalars = |update| optimizer.scalars(update, 0);
    let shape = Shape::Table(TableSpec::new(1, Init::Zeros, "t"));
    let mut shadow = Shadow::new(&VariableSpec { name: "t".into(), optimizer, shape }, 1, 1, 0);
    shadow.rows_max = 2;
    shadow.refresh(Some(&[1, 2, 3]), &mut [0.0; 3], std::iter::empty());
    assert!(shadow.apply(&optimizer, scalars, Some(&[1, 2, 3]), &[1.0]).is_none(), "wrong shape");
    let changes = shadow.apply(&optimizer, scalars, Some(&[1, 2, 3]), &[1.0; 3]).unwrap();
    let mut values = [0.0; 3];
    shadow.refresh(Some(&[2, 3, 4]), &mut values, [(&changes, &[true][..])].into_iter());
    assert_eq!(values.map(f32::round), [-1.0, 0.0, 0.0]);
}

#[test]
fn acknowledgment_decides_which_shards_missed_a_push() {
    let lsns = |counts: [u64; 2]| (0..).map(ShardId).zip(counts.map(Lsn)).collect();
    let pulled = PullPosition { lsns: lsns([5, 5]), ..PullPosition::default() };
    let receipt = Receipt::default();
    let sent = Instant::now();
    let instant = Duration::from_millis(1);
    assert_eq!(receipt.missed_by(&pulled, sent, 3), [true, true, false], "not sent yet");
    receipt.sent.set(sent + instant).unwrap();
    assert_eq!(receipt.missed_by(&pulled, sent, 2), [true, true], "sent after the pull");
    assert_eq!(receipt.missed_by(&pulled, sent + 2 * instant, 2), [false, false]);
    receipt.acknowledged.set((sent, lsns([5, 6]))).unwrap();
    assert_eq!(receipt.missed_by(&pulled, sent, 2), [false, true]);
}
