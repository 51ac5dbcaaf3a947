use proptest::prelude::*;

use super::Encoding::{DenseGradients, RowGradients, Weights};
use super::*;
use crate::model::tensor_bytes::floats;

const COMPRESSED: [Encoding; 3] = [Weights, RowGradients, DenseGradients];

fn raw(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn encoded(encoding: Encoding, values: &[f32]) -> Vec<u8> {
    let mut out = vec![0; encoding.row_bytes(values.len())];
    encoding.encode(&raw(values), values.len(), &mut out);
    out
}

fn received(encoding: Encoding, values: &[f32]) -> Vec<f32> {
    floats(encoding.decoded(&encoded(encoding, values), values.len(), &mut Vec::new())).collect()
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

proptest! {
    #[test]
    fn compression_keeps_signs_and_hides_no_nan(
        values in prop::collection::vec(any::<u32>().prop_map(f32::from_bits), 1..200),
    ) {
        let is_finite = values.iter().all(|value| value.is_finite());
        for encoding in COMPRESSED {
            let bytes = encoded(encoding, &values);
            prop_assert_eq!(encoding.is_finite(&bytes, values.len()), is_finite);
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
                let mut same = vec![0; bytes.len()];
                encoding.encode_with(instructions, &raw(&values), values.len(), &mut same);
                prop_assert_eq!(&same, &bytes);
                encoding.decode_with(instructions, &bytes, values.len(), &mut rounded);
                prop_assert_eq!(&rounded, &raw(&expected));
            }
        }
    }

    #[test]
    fn any_bytes_with_finite_scales_decode_to_finite_values(
        bytes in prop::collection::vec(any::<u8>(), 500), dim in 1usize..200,
    ) {
        for encoding in COMPRESSED {
            let rows = &bytes[..2 * encoding.row_bytes(dim)];
            let is_finite = all_finite(encoding.decoded(rows, dim, &mut Vec::new()));
            prop_assert_eq!(encoding.is_finite(rows, dim), is_finite);
        }
    }
}
