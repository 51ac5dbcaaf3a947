//! Reads the weights of a checkpoint for an export.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use downpour_core::id::ShardId;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Map, Value, json};

use crate::chain::{ChainReader, Rows};
use crate::layout::{Scope, encode_header};
use crate::manifest::Manifest;
use crate::migration::version_1;
use crate::repository::{CONCURRENT_READS, Repository};
use crate::{Error, Malformed};

/// The name of the file that holds all dense variables, each as a tensor with the variable's name.
pub const DENSE_FILE: &str = "dense.safetensors";
/// The name of the file that holds the keys of imported rows, as one tensor per table that has any.
pub const IMPORTED_FILE: &str = "imported.safetensors";

/// Returns the content of [`DENSE_FILE`] for the last checkpoint in `chain`. It reads no table.
///
/// # Errors
/// Fails if a checkpoint file cannot be read, or a variable has no values.
pub async fn dense_file(
    repository: &Repository,
    chain: &Arc<[Manifest]>,
) -> Result<Vec<u8>, Error> {
    let Some(manifest) = chain.last() else { return Ok(header([])) };
    let read = |shard| async move {
        let reader = ChainReader::new(repository, chain, ShardId(shard), Scope::Dense)?;
        let add = |blocks: &mut Vec<Rows>, block| {
            blocks.push(block);
            Ok::<_, Error>(())
        };
        reader.fold(Vec::new(), add).await
    };
    let shards = stream::iter(0..manifest.job.shards).map(read).buffered(CONCURRENT_READS);
    let blocks = shards.try_concat().await?.into_iter();
    let blocks =
        blocks.filter_map(|block| Some(((block.variable, block.keys.first()?.1), block.floats)));
    let blocks: BTreeMap<_, Bytes> = blocks.collect();
    let mut tensors = Vec::new();
    let mut values = Vec::new();
    for Variable { id, spec, .. } in &manifest.variables {
        let Shape::Dense(shape) = &spec.shape else { continue };
        for block in 0..shape.blocks() {
            let floats = blocks.get(&(*id, block.into()));
            let weights =
                floats.and_then(|floats| floats.get(..shape.block_len(block) * FLOAT_BYTES));
            values.push(weights.ok_or_else(|| {
                let problem =
                    "has no values: the checkpoint was taken before the variable was initialized";
                Malformed::new(&spec.name, problem).in_object(manifest.checkpoint.as_str())
            })?);
        }
        tensors.push((
            spec.name.as_str(),
            "F32",
            shape.shape.clone(),
            shape.floats() * FLOAT_BYTES as u64,
        ));
    }
    let mut entries = entries(tensors);
    // The stored network decodes such a buffer as it is, so it must keep its layout.
    let old = manifest.variables.iter().filter(|one| version_1::has_parts_first(&one.spec));
    let marks =
        Map::from_iter(old.map(|one| (one.spec.name.clone(), version_1::PARTS_FIRST.into())));
    if !marks.is_empty() {
        entries.insert("__metadata__".into(), marks.into());
    }
    let mut file = encode_header(&entries);
    values.into_iter().for_each(|weights| file.extend_from_slice(weights));
    Ok(file)
}

/// Builds the header of a safetensors file from its tensors (name, dtype, shape, bytes), in file
/// order.
pub fn header<'a>(tensors: impl IntoIterator<Item = (&'a str, &'a str, Vec<u64>, u64)>) -> Vec<u8> {
    encode_header(&entries(tensors))
}

fn entries<'a>(
    tensors: impl IntoIterator<Item = (&'a str, &'a str, Vec<u64>, u64)>,
) -> Map<String, Value> {
    let mut at = 0;
    let entry = |(name, dtype, shape, bytes): (&str, &str, Vec<u64>, u64)| {
        let offsets = [at, at + bytes];
        at += bytes;
        (name.to_owned(), json!({"dtype": dtype, "shape": shape, "data_offsets": offsets}))
    };
    tensors.into_iter().map(entry).collect()
}
