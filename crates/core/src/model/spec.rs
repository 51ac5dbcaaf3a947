//! The definitions of jobs and variables.

use thiserror::Error;

use crate::hash::salt;
use crate::id::{ShardId, VariableId};
use crate::model::history::OptimizerHistory;
use crate::model::init::Init;
use crate::model::optimizer::{OptimizerSpec, Projection, Rule};
use crate::model::parameter::InvalidParameter;
use crate::model::storage::{RowLayout, Storage};
use crate::routing::Router;

/// Maximum length of a name.
pub const NAME_BYTES_MAX: usize = 200;
/// Maximum number of shards in a job.
pub const SHARDS_MAX: u32 = 65_536;
/// Maximum number of replicas of a shard, including the primary.
pub const REPLICAS_MAX: u32 = 3;
/// Maximum embedding dimension of a table.
pub const DIM_MAX: u32 = 65_536;
/// Maximum number of floats in a dense block, so that a block fits into one message.
pub const BLOCK_FLOATS_MAX: u32 = 1 << 18;
/// Maximum number of floats in a dense variable.
pub const DENSE_FLOATS_MAX: u64 = 1 << 36;
/// Maximum number of blocks in a dense variable. Servers iterate over all of them when it is
/// defined.
pub const DENSE_BLOCKS_MAX: u64 = 1 << 22;
/// Maximum rank of a dense variable.
pub const DENSE_RANK_MAX: usize = 8;
/// The default number of floats in a dense block.
pub const BLOCK_FLOATS_DEFAULT: u32 = 16_384;

/// An invalid field in a definition.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {problem}")]
pub struct InvalidSpec {
    /// The field's name in the wire protocol.
    pub field: &'static str,
    /// The reason it is invalid.
    pub problem: String,
}

impl InvalidSpec {
    /// Creates an error for `field`.
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        InvalidSpec { field, problem: problem.into() }
    }
}

impl From<InvalidParameter> for InvalidSpec {
    fn from(invalid: InvalidParameter) -> Self {
        InvalidSpec::new(
            invalid.field,
            format!("is {}, but must be {}", invalid.value, invalid.rule),
        )
    }
}

/// Checks the name of a job, variable or node: 1 to [`NAME_BYTES_MAX`] characters from
/// `A-Z a-z 0-9 . _ - /`.
pub fn check_name(field: &'static str, name: &str) -> Result<(), InvalidSpec> {
    let allowed = |c: u8| c.is_ascii_alphanumeric() || b"._-/".contains(&c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(InvalidSpec::new(field, format!("must have 1 to {NAME_BYTES_MAX} characters")));
    }
    if !name.bytes().all(allowed) {
        return Err(InvalidSpec::new(
            field,
            format!("{name:?} has a character other than A-Z a-z 0-9 . _ - /"),
        ));
    }
    Ok(())
}

/// Checks that `value` is in `low..=high`.
pub fn check_range(
    field: &'static str,
    value: u64,
    low: u64,
    high: u64,
) -> Result<(), InvalidSpec> {
    if (low..=high).contains(&value) {
        Ok(())
    } else {
        Err(InvalidSpec::new(field, format!("{value} is not between {low} and {high}")))
    }
}

/// The definition of a job. Only the number of shards can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSpec {
    /// The job's name, unique in the cluster.
    pub name: String,
    /// The number of shards that every variable is split into.
    pub shards: u32,
    /// The number of replicas of each shard, including the primary.
    pub replicas: u32,
    /// The minimum number of in-sync replicas for a shard to accept pushes.
    pub min_in_sync: u32,
    /// The seed for every table's initializer.
    pub seed: u64,
}

impl JobSpec {
    /// Checks that all fields are within bounds.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        check_name("name", &self.name)?;
        check_range("shards", self.shards.into(), 1, SHARDS_MAX.into())?;
        check_range("replicas", self.replicas.into(), 1, REPLICAS_MAX.into())?;
        check_range("min_in_sync", self.min_in_sync.into(), 1, self.replicas.into())
    }
}

/// The definition of an embedding table.
#[derive(Clone, Debug, PartialEq)]
pub struct TableSpec {
    /// The embedding dimension: the number of floats in a row.
    pub dim: u32,
    /// The initializer for rows that have never been pushed.
    pub init: Init,
    /// The routing group. Tables in the same group place equal keys on the same shard.
    pub group: String,
    /// How the rows are stored, admitted and removed. Only these settings can change.
    pub storage: Storage,
}

impl TableSpec {
    /// Creates a table definition with the default storage.
    #[must_use]
    pub fn new(dim: u32, init: Init, group: impl Into<String>) -> Self {
        TableSpec { dim, init, group: group.into(), storage: Storage::default() }
    }

    /// Returns the size of an uncompressed row on the network, in bytes.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.dim as usize * size_of::<f32>()
    }
}

/// The definition of a dense tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenseSpec {
    /// The tensor's shape, in row-major order. Empty for a scalar.
    pub shape: Vec<u64>,
    /// The number of floats per block.
    pub block_floats: u32,
    /// Whether consecutive blocks are on consecutive shards. Otherwise they are hashed like keys,
    /// as in the first checkpoints, which loads the servers unevenly.
    pub striped: bool,
}

impl DenseSpec {
    /// Returns the number of floats in the tensor.
    #[must_use]
    pub fn floats(&self) -> u64 {
        self.shape.iter().product()
    }

    /// Returns the number of blocks.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        self.floats().div_ceil(self.block_floats.into()) as u32
    }

    /// Returns the number of floats in `block`. The last block may be shorter.
    #[must_use]
    pub fn block_len(&self, block: u32) -> usize {
        let start = u64::from(block) * u64::from(self.block_floats);
        self.floats().saturating_sub(start).min(self.block_floats.into()) as usize
    }
}

/// The kind and shape of a variable.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// An embedding table, whose rows are addressed by key.
    Table(TableSpec),
    /// A dense tensor, split into numbered blocks.
    Dense(DenseSpec),
}

impl Shape {
    /// Returns true if `other` differs at most in its [`Storage`], or in where its blocks are.
    #[must_use]
    pub fn matches(&self, other: &Shape) -> bool {
        match (self, other) {
            (Shape::Table(one), Shape::Table(other)) => {
                *one == TableSpec { storage: one.storage, ..other.clone() }
            }
            (Shape::Dense(one), Shape::Dense(other)) => {
                *one == DenseSpec { striped: one.striped, ..other.clone() }
            }
            _ => false,
        }
    }
}

/// The definition of a variable.
#[derive(Clone, Debug, PartialEq)]
pub struct VariableSpec {
    /// The variable's name, unique in the job.
    pub name: String,
    /// The optimizer that applies pushed gradients.
    pub optimizer: OptimizerSpec,
    /// The variable's kind and shape.
    pub shape: Shape,
}

impl VariableSpec {
    /// Checks that all fields are within bounds.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        check_name("name", &self.name)?;
        self.optimizer.validate()?;
        match &self.shape {
            Shape::Table(_) if matches!(self.optimizer.rule, Rule::Average(_)) => {
                let problem = "average applies only to dense variables, not to tables";
                Err(InvalidSpec::new("optimizer", problem))
            }
            Shape::Table(_) if matches!(self.optimizer.rule, Rule::Merge(_)) => {
                let problem = "merge applies only to dense variables, not to tables";
                Err(InvalidSpec::new("optimizer", problem))
            }
            Shape::Table(table) => {
                check_range("table.dim", table.dim.into(), 1, DIM_MAX.into())?;
                check_name("table.group", &table.group)?;
                table.storage.validate()?;
                if let Some(Projection { width, .. }) = self.optimizer.projection
                    && width != 0
                    && !table.dim.is_multiple_of(width)
                {
                    let problem = format!(
                        "is {width}, but must divide the dimension of table {:?}, which is {}",
                        self.name, table.dim
                    );
                    return Err(InvalidSpec::new("norm_width", problem));
                }
                Ok(table.init.validate()?)
            }
            Shape::Dense(dense) => {
                let for_rows = match &self.optimizer {
                    OptimizerSpec { rule: Rule::RowwiseAdagrad(_), .. } => Some("rowwise_adagrad"),
                    OptimizerSpec { rule: Rule::Count(_), .. } => Some("count"),
                    OptimizerSpec { rule: Rule::Latest(_), .. } => Some("latest"),
                    OptimizerSpec { clip_row_norm: Some(_), .. } => Some("clip_row_norm"),
                    OptimizerSpec { rule: Rule::SparseAdam(_), .. } => Some("sparse_adam"),
                    OptimizerSpec { projection: Some(projection), .. } => Some(projection.name()),
                    _ => None,
                };
                if let Some(what) = for_rows {
                    let problem = "applies only to tables, not to dense variables";
                    return Err(InvalidSpec::new("optimizer", format!("{what} {problem}")));
                }
                check_range("dense.shape", dense.shape.len() as u64, 0, DENSE_RANK_MAX as u64)?;
                check_range(
                    "dense.block_floats",
                    dense.block_floats.into(),
                    1,
                    BLOCK_FLOATS_MAX.into(),
                )?;
                let product =
                    dense.shape.iter().try_fold(1u64, |product, &size| product.checked_mul(size));
                let floats = product.unwrap_or(u64::MAX);
                check_range("dense.shape (product)", floats, 1, DENSE_FLOATS_MAX)?;
                if let Rule::Merge(merge) = self.optimizer.rule
                    && !(floats.is_multiple_of(u64::from(merge.parts))
                        && dense.block_floats.is_multiple_of(merge.parts))
                {
                    let problem = "must divide the number of floats of the variable and of a block";
                    return Err(InvalidSpec::new("merge.parts", problem));
                }
                let blocks = floats.div_ceil(dense.block_floats.into());
                check_range("dense.shape (blocks)", blocks, 1, DENSE_BLOCKS_MAX)
            }
        }
    }

    /// Returns the storage settings of a table, or the default ones for a dense variable.
    #[must_use]
    pub fn storage(&self) -> Storage {
        match &self.shape {
            Shape::Table(table) => table.storage,
            Shape::Dense(_) => Storage::default(),
        }
    }

    /// Returns the layout of a table's rows, or `None` for a dense variable.
    #[must_use]
    pub fn row_layout(&self) -> Option<RowLayout> {
        let Shape::Table(table) = &self.shape else { return None };
        Some(table.storage.layout(table.dim as usize, &self.optimizer))
    }

    /// Returns the number of rows that a table may hold, or `None` if it has no budget.
    #[must_use]
    pub fn row_budget(&self) -> Option<u64> {
        self.storage().shard_rows_max(self.row_layout()?, 1)
    }

    /// Returns the map from the variable's keys or blocks to the `shards` of its job.
    #[must_use]
    pub fn router(&self, shards: u32) -> Router {
        let striped = matches!(&self.shape, Shape::Dense(dense) if dense.striped);
        Router { salt: self.routing_salt(), shards, striped }
    }

    /// Returns the salt of the [`Router`], from the table's group or the dense variable's name.
    #[must_use]
    pub fn routing_salt(&self) -> u64 {
        match &self.shape {
            Shape::Table(table) => salt(&table.group),
            Shape::Dense(_) => salt(&self.name),
        }
    }
}

/// A variable of a job, with its id.
#[derive(Clone, Debug, PartialEq)]
pub struct Variable {
    /// The variable's id, assigned from 1 in order of definition.
    pub id: VariableId,
    /// The variable's definition, with its current optimizer.
    pub spec: VariableSpec,
    /// How the optimizer and the storage have changed since the variable was defined.
    pub history: OptimizerHistory,
}

/// Returns the ids of a dense variable's blocks on `shard`, in ascending order.
pub fn dense_blocks_on(spec: &VariableSpec, shard: ShardId, shards: u32) -> Vec<u32> {
    let Shape::Dense(dense) = &spec.shape else { return Vec::new() };
    let router = spec.router(shards);
    (0..dense.blocks()).filter(|&block| router.shard_of(block.into()) == shard).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job() -> JobSpec {
        JobSpec { name: "ctr".into(), shards: 64, replicas: 2, min_in_sync: 1, seed: 1 }
    }

    #[test]
    fn invalid_job_is_rejected_with_the_field_name() {
        assert_eq!(job().validate(), Ok(()));
        let field = |spec: JobSpec| spec.validate().unwrap_err().field;
        assert_eq!(field(JobSpec { name: "a b".into(), ..job() }), "name");
        assert_eq!(field(JobSpec { name: String::new(), ..job() }), "name");
        assert_eq!(field(JobSpec { shards: 0, ..job() }), "shards");
        assert_eq!(field(JobSpec { replicas: 4, ..job() }), "replicas");
        assert_eq!(field(JobSpec { min_in_sync: 3, ..job() }), "min_in_sync");
    }

    #[test]
    fn dense_blocks_tile_the_tensor() {
        let dense = DenseSpec { shape: vec![3, 7], block_floats: 8, striped: false };
        assert_eq!((dense.floats(), dense.blocks()), (21, 3));
        assert_eq!((0..3).map(|block| dense.block_len(block)).collect::<Vec<_>>(), [8, 8, 5]);
        let scalar = DenseSpec { shape: vec![], block_floats: 8, striped: false };
        assert_eq!((scalar.floats(), scalar.blocks(), scalar.block_len(0)), (1, 1, 1));
    }
}
