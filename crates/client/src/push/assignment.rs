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
        let stride = self.check_values(view)?;
        let mut keys = self.keys.to_vec();
        keys.sort_unstable();
        self.require_distinct(view, keys.into_iter())?;
        Ok(stride)
    }

    /// Fails if two neighbors among `keys` are equal.
    fn require_distinct(
        &self,
        view: &JobView,
        mut keys: impl Iterator<Item = u64>,
    ) -> Result<(), Error> {
        let mut previous = None;
        let repeated = keys.find(|&key| previous.replace(key) == Some(key));
        let Some((key, variable)) = repeated.zip(view.variable(self.variable)) else {
            return Ok(());
        };
        let problem = format!("{:?}: key {key} appears twice", variable.spec.name);
        Err(Error::invalid("assignment", problem))
    }

    /// Like [`Assignment::check`], without the search for repeated keys.
    fn check_values(&self, view: &JobView) -> Result<usize, Error> {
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
                (width(table.dim as usize), width(table.dim as usize) * self.keys.len())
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
        // A search that stops at its result is not vectorized.
        if self.values.iter().fold(true, |all, value| all & value.is_finite()) {
            return Ok(stride);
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
        let stride = self.check_values(view)?;
        let unknown = || Error::unknown_variable(&view.spec.name, self.variable);
        let spec = &view.variable(self.variable).ok_or_else(unknown)?.spec;
        let router = spec.router(view.spec.shards);
        let mut by_shard = vec![Vec::new(); view.spec.shards as usize];
        for (at, &key) in self.keys.iter().enumerate() {
            by_shard[router.shard_of(key).0 as usize].push((key, at));
        }
        for items in &mut by_shard {
            items.sort_unstable_by_key(|&(key, _)| key);
            self.require_distinct(view, items.iter().map(|&(key, _)| key))?;
        }
        let (first_column, steps) = match self.content {
            Content::Weights | Content::WeightsKeepingState => (0, None),
            Content::Columns { first, .. } => (first, None),
            Content::WeightsAndState { steps } => (0, Some(steps)),
        };
        let filled = (0..).map(ShardId).zip(by_shard).filter(|(_, items)| !items.is_empty());
        let parts = filled.map(|(shard, items)| {
            let keys = Vec::from_iter(items.iter().flat_map(|(key, _)| key.to_le_bytes())).into();
            let mut values = BytesMut::with_capacity(items.len() * stride * size_of::<f32>());
            for (_, at) in items {
                // The last block of a dense variable may be shorter.
                let rest = &self.values[at * stride..];
                put_floats(&mut values, &rest[..stride.min(rest.len())]);
            }
            (
                shard,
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
