//! Assignments, which overwrite rows or blocks (docs/internals/protocol.md 2.10).

use std::collections::BTreeMap;

use bytes::BytesMut;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::spec::Shape;
use downpour_proto::tensor::put_floats;
use downpour_proto::v1;

use crate::Error;

/// New values for rows of a table or blocks of a dense variable. They are sent as `f32`, and are
/// stored without an optimizer step, also if the variable is frozen or synchronous.
#[derive(Clone, Copy, Debug)]
pub struct Assignment<'a> {
    /// The variable to change.
    pub variable: VariableId,
    /// Unique keys in any order, or ascending block numbers.
    pub keys: &'a [u64],
    /// The finite floats of each row or block, concatenated in the order of `keys`.
    pub values: &'a [f32],
    /// What the floats of one row or block are.
    pub content: Content,
    /// Whether the rows become imported ones, which never expire and are never evicted. See
    /// [`Session::check_import`](crate::Session::check_import).
    pub imported: bool,
}

/// What an [`Assignment`] holds for each row or block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// All weights. The optimizer state is reset.
    Weights,
    /// All weights of a table row. The optimizer state is kept.
    WeightsKeepingState,
    /// Consecutive weights of a table row. The others keep their current or initial values, and the
    /// optimizer state is reset.
    Columns {
        /// The index of the first weight.
        first: u32,
        /// The number of weights.
        count: u32,
    },
    /// All weights, followed by the optimizer's slots.
    WeightsAndState {
        /// The number of updates that produced the state, for Adam's bias correction.
        steps: u64,
    },
}

impl Assignment<'_> {
    /// Validates the assignment and returns the number of floats per key. Only the last block of a
    /// dense variable may have fewer.
    ///
    /// # Errors
    /// Fails if it does not match the variable, repeats a key or has a value that is not finite.
    pub fn check(&self, view: &JobView) -> Result<usize, Error> {
        let unknown = || Error::unknown_variable(&view.spec.name, self.variable);
        let spec = &view.variable(self.variable).ok_or_else(unknown)?.spec;
        let invalid = |problem: String| {
            Err(Error::invalid("assignment", format!("{:?}: {problem}", spec.name)))
        };
        let width = |weights: usize| match self.content {
            Content::Weights | Content::WeightsKeepingState => weights,
            Content::Columns { count, .. } => count as usize,
            Content::WeightsAndState { .. } => weights + spec.optimizer.state_width(weights),
        };
        let (stride, floats) = match (&spec.shape, self.content) {
            (Shape::Table(table), Content::Columns { first, count })
                if count == 0 || first.saturating_add(count) > table.dim =>
            {
                return invalid(format!(
                    "a row of {} floats has no {count} columns from {first} on",
                    table.dim
                ));
            }
            (Shape::Table(table), _) => {
                let mut keys = self.keys.to_vec();
                keys.sort_unstable();
                if let Some(pair) = keys.windows(2).find(|pair| pair[0] == pair[1]) {
                    return invalid(format!("key {} appears twice", pair[0]));
                }
                (width(table.dim as usize), width(table.dim as usize) * keys.len())
            }
            (Shape::Dense(_), Content::Columns { .. }) => {
                return invalid("a dense variable has no columns".into());
            }
            (Shape::Dense(_), Content::WeightsKeepingState) => {
                return invalid("only a table can keep its optimizer state".into());
            }
            (Shape::Dense(dense), _) => {
                if !self.keys.iter().chain([&dense.blocks().into()]).is_sorted_by(|a, b| a < b) {
                    return invalid(format!(
                        "blocks must be ascending and below {}",
                        dense.blocks()
                    ));
                }
                let floats = self.keys.iter().map(|&block| width(dense.block_len(block as u32)));
                (width(dense.block_floats as usize), floats.sum())
            }
        };
        if self.values.len() != floats {
            return invalid(format!("has {} floats, expected {floats}", self.values.len()));
        }
        match self.values.iter().position(|value| !value.is_finite()) {
            Some(at) => {
                invalid(format!("key {} has the value {}", self.keys[at / stride], self.values[at]))
            }
            None => Ok(stride),
        }
    }

    /// Validates the assignment and splits it by shard.
    pub(crate) fn split(&self, view: &JobView) -> Result<BTreeMap<ShardId, v1::Assignment>, Error> {
        let stride = self.check(view)?;
        let unknown = || Error::unknown_variable(&view.spec.name, self.variable);
        let spec = &view.variable(self.variable).ok_or_else(unknown)?.spec;
        let router = spec.router(view.spec.shards);
        let item = |(&key, values)| (router.shard_of(key), key, values);
        let mut items: Vec<_> =
            self.keys.iter().zip(self.values.chunks(stride)).map(item).collect();
        items.sort_unstable_by_key(|&(shard, key, _)| (shard, key));
        let (first_column, steps) = match self.content {
            Content::Weights | Content::WeightsKeepingState => (0, None),
            Content::Columns { first, .. } => (first, None),
            Content::WeightsAndState { steps } => (0, Some(steps)),
        };
        let parts = items.chunk_by(|a, b| a.0 == b.0).map(|items| {
            let keys = items.iter().flat_map(|(_, key, _)| key.to_le_bytes()).collect();
            let mut values = BytesMut::new();
            items.iter().for_each(|(.., floats)| put_floats(&mut values, floats));
            (
                items[0].0,
                v1::Assignment {
                    keys,
                    values: values.freeze(),
                    first_column,
                    steps,
                    imported: self.imported,
                    keeps_state: self.content == Content::WeightsKeepingState,
                },
            )
        });
        let mut parts = BTreeMap::from_iter(parts);
        // The shards that get no row must agree with the others on the table's step count.
        if steps.is_some()
            && matches!(spec.shape, Shape::Table(_))
            && spec.optimizer.corrects_bias()
        {
            for shard in (0..view.spec.shards).map(ShardId) {
                parts.entry(shard).or_insert(v1::Assignment { steps, ..Default::default() });
            }
        }
        Ok(parts)
    }
}
