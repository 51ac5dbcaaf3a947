use proptest::prelude::*;

use super::Encoding::{DenseGradients, RowGradients, Weights};
use super::*;
use crate::model::tensor_bytes::floats;

const COMPRESSED: [Encoding; 3] = [Weights, RowGradients, DenseGradients];

fn raw(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn encoded(encoding: Encoding, values: &[f32]) -> Vec<u8> {
    let mut out = vec![0; encoding.row_bytes_max(values.len())];
    let len = encoding.encode(&raw(values), values.len(), &mut out);
    out.truncate(len);
    out
}

fn received(encoding: Encoding, values: &[f32]) -> Vec<f32> {
    let bytes = encoded(encoding, values);
    let mut out = raw(values);
    assert_eq!(encoding.decode(&bytes, values.len(), &mut out), Some(bytes.len()));
    floats(&out).collect()
}

#[test]
fn every_architecture_compresses_to_the_same_bytes() {
    use crate::hash::mix64;
    let values = Vec::from_iter((0..999).map(|at| f32::from(mix64(at) as i16) / (1.0 + at as f32)));
    let hash = |encoding| {
        let bytes = [encoded(encoding, &values), raw(&received(encoding, &values))].concat();
        bytes.into_iter().fold(0, |hash, byte| mix64(hash ^ u64::from(byte))) as u32
    };
    assert_eq!(COMPRESSED.map(hash), [895_737_640, 3_731_397_717, 4_027_795_804]);
}

#[test]
fn zeros_and_counts_survive_compression() {
    for encoding in COMPRESSED {
        for values in [[0.0; 3], [0.0, -1.0, 1.0], [255.0, 0.0, 255.0]] {
            assert_eq!(received(encoding, &values), values);
        }
    }
}

#[test]
fn relative_error_does_not_depend_on_the_magnitude() {
    for (encoding, limit) in COMPRESSED.into_iter().zip([0.005, 0.01, 0.2]) {
        for magnitude in [1e-35, 1e-9, 1.0, f32::MAX] {
            let values = Vec::from_iter((0..999).map(|at| (at as f32).sin() * magnitude));
            let pairs = values.iter().zip(received(encoding, &values));
            let errors = pairs.map(|(sent, got)| ((sent - got) / magnitude).powi(2));
            let error = (errors.sum::<f32>() / 500.0).sqrt();
            assert!(error < limit, "{encoding:?} at {magnitude}: {error}");
        }
    }
}

#[test]
fn tiny_gradient_beside_a_large_one_survives_on_average() {
    for (encoding, tiny) in [(RowGradients, 1e-5), (DenseGradients, 2e-3)] {
        let sent = (0..50_000).map(|at| tiny * (1.0 + (at as f32).sin()));
        let sum: f32 = sent.map(|value| received(encoding, &[1.0, value])[1]).sum();
        assert!((sum / (50_000.0 * tiny) - 1.0).abs() < 0.05, "{encoding:?}: {sum}");
    }
}

#[test]
fn small_values_beside_a_large_one_keep_their_precision() {
    for (encoding, limit) in [(Weights, 0.001), (RowGradients, 0.25)] {
        for bias in [5.0, -500.0, 5e6] {
            let mut values = Vec::from_iter((1..=16).map(|at| 0.02 * (at as f32).sin()));
            values.push(bias);
            for (sent, got) in values.iter().zip(received(encoding, &values)) {
                assert!((got / sent - 1.0).abs() < limit, "{encoding:?}: {sent} became {got}");
            }
        }
    }
}

#[test]
fn only_the_uneven_groups_of_weights_take_more_bytes() {
    let extra = |values: &[f32]| encoded(Weights, values).len() - Weights.row_bytes(values.len());
    let mut values = Vec::from_iter((0..150).map(|at| (at as f32).sin()));
    assert_eq!(extra(&values), 0);
    values[70] = 100.0;
    assert_eq!(extra(&values), GROUP);
    assert_eq!(encoded(RowGradients, &values).len(), RowGradients.row_bytes(150));
    assert_eq!(extra(&[0.0, 0.0, -0.0, 0.0, 0.0, 0.0, 0.5, 1.0]), 0, "zeros are exact");
    assert_eq!(extra(&[0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.001, 1.0]), 8);
    assert_eq!(received(Weights, &[0.0, 1.0 / 512.0, -1.0]), [0.0, 1.0 / 512.0, -1.0]);
}

proptest! {
    #[test]
    fn three_quarters_of_the_weights_are_within_a_seventh(
        values in prop::collection::vec((1.0f32..2.0, -14i32..14), 1..=GROUP),
    ) {
        let values = Vec::from_iter(values.iter().map(|&(value, power)| value * 2f32.powi(power)));
        let pairs = values.iter().zip(received(Weights, &values));
        let imprecise = pairs.filter(|&(sent, got)| (got / sent - 1.0).abs() > 0.143).count();
        prop_assert!(4 * imprecise <= values.len());
    }

    #[test]
    fn low_levels_are_counted_exactly(
        codes in prop::collection::vec(any::<u8>(), 0..=GROUP), level in 0u8..128,
    ) {
        let expected = codes.iter().filter(|&&code| code % 128 < level).count();
        prop_assert_eq!(count_below(&codes, level), expected);
    }

    #[test]
    fn row_has_the_same_bytes_among_any_others(
        biases in prop::collection::vec(prop::sample::select(vec![1f32, 1e4]), 1..8),
        dim in 1usize..100,
    ) {
        let row = |&bias: &f32| {
            Vec::from_iter((0..dim).map(|at| if at == 0 { bias } else { (at as f32).sin() }))
        };
        let rows = Vec::from_iter(biases.iter().map(row));
        for encoding in COMPRESSED {
            let mut together = vec![0; rows.len() * encoding.row_bytes_max(dim)];
            let len = encoding.encode(&raw(&rows.concat()), dim, &mut together);
            let apart = Vec::from_iter(rows.iter().flat_map(|row| encoded(encoding, row)));
            prop_assert_eq!(&together[..len], &apart[..]);
        }
    }

    #[test]
    fn compression_keeps_signs_and_hides_no_nan(
        values in prop::collection::vec(any::<u32>().prop_map(f32::from_bits), 1..200),
    ) {
        let is_finite = values.iter().all(|value| value.is_finite());
        for encoding in COMPRESSED {
            let bytes = encoded(encoding, &values);
            prop_assert_eq!(all_finite(&raw(&received(encoding, &values))), is_finite);
            if encoding != Weights {
                prop_assert_eq!(encoding.is_finite(&bytes, values.len()), is_finite);
            }
            if !is_finite {
                continue;
            }
            let expected = received(encoding, &values);
            for (sent, got) in values.iter().zip(&expected) {
                prop_assert_eq!(sent.is_sign_negative(), got.is_sign_negative());
            }
            let mut rounded = raw(&values);
            encoding.round(&mut rounded);
            prop_assert_eq!(&rounded, &raw(&expected));
            for instructions in InstructionSet::all().into_iter().filter_map(|(_, set)| set) {
                let mut same = vec![0; encoding.row_bytes_max(values.len())];
                let len = encoding.encode_with(instructions, &raw(&values), values.len(), &mut same);
                prop_assert_eq!(&same[..len], &bytes[..]);
                let read = encoding.decode_with(instructions, &bytes, values.len(), &mut rounded);
                prop_assert_eq!(read, Some(len));
                prop_assert_eq!(&rounded, &raw(&expected));
            }
        }
    }

    #[test]
    fn any_bytes_with_finite_scales_decode_to_finite_values(
        bytes in prop::collection::vec(any::<u8>(), 0..900), dim in 1usize..200,
    ) {
        for encoding in COMPRESSED {
            let mut out = vec![0; 2 * dim * FLOAT_BYTES];
            let read = encoding.decode(&bytes, dim, &mut out);
            prop_assert_eq!(read, encoding.encoded_len(&bytes, dim, 2));
            if let Some(len) = read {
                if encoding != Weights {
                    prop_assert_eq!(encoding.is_finite(&bytes[..len], dim), all_finite(&out));
                }
                prop_assert_eq!(encoding.decode(&bytes[..len - 1], dim, &mut out), None);
            }
        }
    }
}
