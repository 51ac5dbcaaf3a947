//! Checks and completes the sides in a retrieval model's signature, when the model is exported.
//!
//! The network runs on synthetic rows, so the result does not depend on anyone's data.

use downpour_features::{Encoded, Keys, ParallelKind, Pooling};
use downpour_model::signature::{Side, Signature};

use crate::{ColumnKind, Predictor, Result};

/// The names of a retrieval model's vectors. Arrays of two elements follow this order.
pub(crate) const VECTORS: [&str; 2] = ["user", "item"];
/// The side of each of [`VECTORS`].
pub(crate) const SIDES: [Side; 2] = [Side::User, Side::Item];

const ROWS: usize = 32;

/// Returns the indices of the outputs `user` and `item` of a retrieval model.
pub(crate) fn vector_outputs(model: &Predictor) -> Option<[usize; 2]> {
    let all = model.outputs();
    let [user, item] = VECTORS.map(|name| all.iter().position(|output| output.name == name));
    (all[user?].width == all[item?].width).then_some([user?, item?])
}

/// Returns the model's signature with the sides and IDs that it lacks, and a warning for each
/// stored side that the network contradicts.
pub(crate) fn complete(model: &Predictor) -> (Signature, Vec<String>) {
    let mut signature = model.signature().clone();
    let mut warnings = Vec::new();
    let Some(outputs) = vector_outputs(model) else { return (signature, warnings) };
    let measured = measure(model, outputs).unwrap_or_else(|error| {
        warnings.push(format!("cannot check which columns describe users and items: {error}"));
        Signature::default()
    });
    for (column, side) in measured.sides {
        if signature.sides.insert(column.clone(), side).is_some_and(|stored| stored != side) {
            warnings.push(format!(
                "the signature has column {column:?} on another side than the network, which the \
                 export follows; correct the model's `signature`, if it has one"
            ));
        }
    }
    for (side, column) in measured.ids {
        signature.ids.entry(side).or_insert(column);
    }
    for (side, vector) in SIDES.into_iter().zip(VECTORS) {
        let keys = model.columns().iter().filter(|column| column.kind == ColumnKind::Key);
        let mut keys = Vec::from_iter(keys.map(|column| column.name.as_str()));
        keys.retain(|&key| signature.sides.get(key).is_none_or(|&known| known == side));
        let id = match keys[..] {
            _ if keys.contains(&vector) => vector,
            [only] => only,
            _ => continue,
        };
        signature.ids.entry(side).or_insert_with(|| id.into());
    }
    (signature, warnings)
}

/// Finds the features and numbers on which each vector depends.
fn measure(model: &Predictor, outputs: [usize; 2]) -> Result<Signature> {
    let schema = &model.shared.trained;
    let features = schema.features().iter().map(|feature| feature.name.as_str());
    let mut inputs = Vec::from_iter(features);
    inputs.extend(schema.numbers().iter().map(|number| number.column.as_str()));
    inputs.dedup();
    let vectors = |changed: Option<&str>| -> Result<[Vec<u32>; 2]> {
        let values = model.run(&[&synthetic_rows(model, changed)?])?.values;
        Ok(outputs.map(|output| values[output].iter().map(|value| value.to_bits()).collect()))
    };
    let before = vectors(None)?;
    let mut names = [Vec::new(), Vec::new()];
    for input in inputs {
        let after = vectors(Some(input))?;
        for side in (0..2).filter(|&side| after[side] != before[side]) {
            names[side].push(input);
        }
    }
    let mut measured = Signature::retriever(schema, &names[0], &names[1]);
    // The order of the schema does not say which feature is the ID.
    measured.ids.remove(&Side::Item);
    Ok(measured)
}

/// Returns rows in which every input has a value. The input `changed` has other values.
fn synthetic_rows(model: &Predictor, changed: Option<&str>) -> Result<Encoded> {
    let schema = model.schema();
    let mut rows = model.blank_rows(ROWS)?;
    rows.features.truncate(schema.features().len());
    let shift = |name: &str| usize::from(changed == Some(name));
    for (keys, feature) in rows.features.iter_mut().zip(schema.features()) {
        let padded = feature.max_len.filter(|_| feature.pooling == Pooling::Padded);
        let length = keys.row(0).len().max(padded.unwrap_or(1) as usize);
        let table = model.tables.iter().find(|table| table.name == feature.table);
        let trained = table.map(|table| table.some_keys(ROWS * length + 1));
        let trained = trained.as_deref().filter(|trained| trained.len() > 1);
        // Only 0 and 1 are safe for an input that the network may use as an index.
        let choices = trained.unwrap_or(&[0, 1]).iter().copied().cycle();
        *keys = Keys {
            offsets: (0..=ROWS).map(|row| (row * length) as u32).collect(),
            keys: choices.skip(shift(&feature.name)).take(ROWS * length).collect(),
            weights: Vec::new(),
        };
    }
    let mut sources = model.shared.graph.inputs.iter().map(|input| &input.source);
    let reads_flags = model.ids.is_none()
        && sources.any(|source| matches!(source, crate::onnx::Source::MissingNumbers));
    for (row, values) in rows.numbers.chunks_mut(schema.numbers().len().max(1)).enumerate() {
        for (value, number) in values.iter_mut().zip(schema.numbers()) {
            // A network may read only whether a number is missing.
            let is_missing = reads_flags && row == 0 && changed == Some(number.column.as_str());
            *value = if is_missing { f32::NAN } else { ((row + shift(&number.column)) % 2) as f32 };
        }
    }
    let (times_width, floats_width) = schema.parallel_widths();
    for parallel in schema.parallel_inputs() {
        let shift = shift(&schema.features()[parallel.history].name);
        for row in 0..ROWS {
            for at in parallel.span.clone() {
                // The times rise up to that of the row, and a change also widens their gaps.
                match parallel.kind {
                    ParallelKind::Time => {
                        rows.times[row * times_width + at] = ((row + at) << (8 * shift)) as i64;
                    }
                    ParallelKind::Number | ParallelKind::Label => {
                        let value = (row + at + shift) % 2;
                        rows.parallel_floats[row * floats_width + at] = value as f32;
                    }
                }
            }
        }
    }
    Ok(rows)
}
