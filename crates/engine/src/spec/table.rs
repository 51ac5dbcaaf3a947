use std::sync::Arc;

use downpour_client::{Arrangement, ShardCount};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use downpour_core::model::storage::Storage;
use downpour_features::Salt;

use super::Adagrad;
use crate::Result;

/// The definition of an embedding table.
///
/// A table maps 64-bit keys to rows and grows on demand. A key reads as its initial value until its
/// first push, which creates the row.
///
/// # Example
///
/// ```no_run
/// # use downpour_engine::{Adagrad, Init, Job, Result, Table};
/// # fn define(job: &Job) -> Result<()> {
/// let init = Init::Normal { mean: 0.0, std: 0.1 };
/// let items = job.table("item", Table::dim(16).optimizer(Adagrad::lr(0.05)).init(init))?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Table {
    dim: u32,
    optimizer: OptimizerSpec,
    init: Init,
    group: Option<String>,
    pub(crate) storage: Option<Storage>,
}

impl Table {
    /// Defines a table with embedding dimension `dim`, using the default optimizer and initializer.
    #[must_use]
    pub fn dim(dim: u32) -> Self {
        Self {
            dim,
            optimizer: Adagrad::lr(0.05).into(),
            init: Init::Normal { mean: 0.0, std: 0.01 },
            group: None,
            storage: None,
        }
    }

    /// Sets the optimizer. Default: Adagrad with learning rate 0.05.
    #[must_use]
    pub fn optimizer(mut self, optimizer: impl Into<OptimizerSpec>) -> Self {
        self.optimizer = optimizer.into();
        self
    }

    /// Sets the initializer of new rows. Default: normal with mean 0 and standard deviation 0.01.
    #[must_use]
    pub fn init(mut self, init: Init) -> Self {
        self.init = init;
        self
    }

    /// Sets the co-location group. Tables in one group store equal keys on the same shard, which
    /// helps if they are always read together. Default: the table's name.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Sets how the rows are stored, which keys get one, and when rows are removed. Unlike the
    /// other settings of a table, these may differ from run to run. Default: the current settings
    /// of an existing table, or else [`Storage::default`].
    ///
    /// ```
    /// # use downpour_engine::{Age, RowFormat, Storage, Table};
    /// let table = Table::dim(32).storage(Storage {
    ///     precision: RowFormat::Bf16,
    ///     admit_after: 3,
    ///     expire_after: Some(Age::Runs(30)),
    ///     ..Storage::default()
    /// });
    /// ```
    #[must_use]
    pub fn storage(mut self, storage: impl Into<Option<Storage>>) -> Self {
        self.storage = storage.into().or(self.storage);
        self
    }

    /// Validates this definition for a table named `name`, without contacting a cluster.
    ///
    /// # Errors
    /// Fails if the name, the dimension, the initializer, the optimizer or the storage is invalid.
    pub fn validate(&self, name: &str) -> Result<()> {
        Ok(self.clone().spec(name).validate().map_err(downpour_client::Error::from)?)
    }

    pub(crate) fn spec(self, name: &str) -> VariableSpec {
        let table = TableSpec {
            dim: self.dim,
            init: self.init,
            group: self.group.unwrap_or_else(|| name.into()),
            storage: self.storage.unwrap_or_default(),
        };
        VariableSpec { name: name.into(), optimizer: self.optimizer, shape: Shape::Table(table) }
    }
}

/// A handle to a table of an open job. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct TableHandle {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    name: String,
    dim: u32,
    id: downpour_core::id::VariableId,
    /// The routing salt.
    salt: u64,
    shards: ShardCount,
}

impl TableHandle {
    pub(crate) fn new(
        name: &str,
        dim: u32,
        id: downpour_core::id::VariableId,
        salt: u64,
        shards: ShardCount,
    ) -> Self {
        Self { inner: Arc::new(Inner { name: name.into(), dim, id, salt, shards }) }
    }

    /// Returns the table's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns the embedding dimension.
    #[must_use]
    pub fn dim(&self) -> u32 {
        self.inner.dim
    }

    pub(crate) fn id(&self) -> downpour_core::id::VariableId {
        self.inner.id
    }

    /// Returns the key order that is cheapest to send.
    pub(crate) fn arrangement(&self) -> Arrangement {
        Arrangement { salt: self.inner.salt, shards: self.inner.shards.get() }
    }

    /// Hashes a value to its key in this table, as [`Features::one`](crate::Features::one) does.
    /// Use it with [`Step::lookup`](crate::Step::lookup). Pass an integer as its decimal digits.
    #[must_use]
    pub fn key(&self, value: impl AsRef<[u8]>) -> u64 {
        let salt = Salt::new(self.name());
        let value = value.as_ref();
        // A value that a loop skips or rejects has no trained row, so any key will do.
        salt.encode(value).ok().flatten().unwrap_or_else(|| salt.key(value))
    }
}
