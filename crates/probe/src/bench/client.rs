//! A worker's session with the cluster. Every call blocks until it completes.

use downpour_client::{
    Arrangement, Coordinators, DenseCache, DenseTensor, Error, Job, PushBatch, RowGradients,
    Session, SessionOptions, SharedFloats, TableRows,
};
use downpour_core::hash::mix64;
use downpour_core::id::VariableId;
use downpour_core::model::init::Init;
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, TableSpec, VariableSpec};
use downpour_core::simd::instruction_set::InstructionSet;
use tokio::runtime::{Builder, Runtime};

use crate::bench::JobOptions;
use crate::bench::dedup::RecentFilter;
use crate::bench::protocol::{Command, Inbox};
use crate::bench::workload::{Dense, Optimizer, Sparse};

/// A session with one variable. Everything runs on the calling thread, which avoids handing
/// responses between threads.
pub(crate) struct Client {
    runtime: Runtime,
    coordinators: Coordinators,
    session: Session,
    variable: VariableId,
    /// Number of steps pushed.
    clock: u64,
    recent: RecentFilter,
    /// Preferred key order, if the variable is a table.
    arrangement: Option<Arrangement>,
    /// Pull cache, if the variable is a dense tensor.
    cache: Option<DenseCache>,
}

impl Client {
    /// Joins the job and defines the table of the sparse workload.
    pub(crate) fn table(job: &JobOptions, workload: &Sparse) -> anyhow::Result<Self> {
        let table = TableSpec::new(workload.dim, Init::Zeros, "table");
        let variable = VariableSpec {
            name: "table".into(),
            optimizer: workload.optimizer.spec(),
            shape: Shape::Table(table),
        };
        Self::join(job, workload.seed, &variable)
    }

    /// Joins the job, defines the tensor of the dense workload and initializes it to zero.
    pub(crate) fn tensor(job: &JobOptions, workload: &Dense) -> anyhow::Result<Self> {
        let dense = DenseSpec {
            shape: vec![workload.floats as u64],
            block_floats: workload.block_floats,
            striped: true,
        };
        let variable = VariableSpec {
            name: "tensor".into(),
            optimizer: Optimizer::Sgd.spec(),
            shape: Shape::Dense(dense),
        };
        let mut client = Self::join(job, 0, &variable)?;
        let zeros = vec![0.0; workload.floats];
        client.runtime.block_on(client.session.define_with_values(&[variable], &[&zeros]))?;
        client.cache = Some(client.session.dense_cache(&[client.variable])?);
        Ok(client)
    }

    fn join(job: &JobOptions, seed: u64, variable: &VariableSpec) -> anyhow::Result<Self> {
        let JobOptions { coordinators, name, shards, replicas, transport } = job.clone();
        let spec = JobSpec { name, shards, replicas, min_in_sync: 1, seed };
        let coordinators = Coordinators::parse(&coordinators)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (session, variable) = runtime.block_on(async {
            let options = SessionOptions {
                transport: transport.parse()?,
                ..SessionOptions::worker(format!("bench-{}", std::process::id()))
            };
            let session = Session::open(&coordinators, &Job::Create(spec), options).await?;
            let defined = session.define(std::slice::from_ref(variable)).await?;
            Ok::<_, Error>((session, defined[0].variable.id))
        })?;
        let recent = RecentFilter::new();
        let cache = None;
        let arrangement = session.arrangement(variable).ok();
        Ok(Self { runtime, coordinators, session, variable, clock: 0, recent, arrangement, cache })
    }

    /// Pulls the tensor into the client's cache. Every push changes all blocks, so the cache never
    /// saves a transfer.
    pub(crate) fn pull_tensor<'a>(
        &'a mut self,
        buffer: &'a mut [f32],
    ) -> anyhow::Result<&'a [f32]> {
        let Self { runtime, session, variable, cache, .. } = self;
        let Some(cache) = cache.as_mut() else { return Ok(buffer) };
        runtime.block_on(session.pull(&mut [], Some(&mut *cache)))?;
        Ok(cache.values(*variable).unwrap_or(buffer))
    }

    /// Pushes a gradient for the entire tensor and waits for the acknowledgment.
    pub(crate) fn push_tensor(&mut self, gradient: &SharedFloats) -> anyhow::Result<()> {
        let dense = vec![DenseTensor { variable: self.variable, floats: gradient.into() }];
        self.push_batch(PushBatch { dense, ..PushBatch::default() })
    }

    /// Waits for the next command while the session's background tasks keep running. Returns `None`
    /// once stdin is closed.
    pub(crate) fn next_command(&mut self, inbox: &mut Inbox) -> anyhow::Result<Option<Command>> {
        self.runtime.block_on(inbox.next())
    }

    /// Deletes the job.
    pub(crate) fn clean_up(&mut self) -> anyhow::Result<()> {
        self.runtime.block_on(self.coordinators.delete_job(self.session.job()))?;
        Ok(())
    }

    fn push_batch(&mut self, batch: PushBatch<'_>) -> anyhow::Result<()> {
        self.clock += 1;
        let batch = PushBatch { clock: self.clock, ..batch };
        let session = &self.session;
        self.runtime.block_on(async { session.push(&batch).await?.await?.applied() })?;
        Ok(())
    }
}

/// The operations of the sparse workload. A test implements them with a table that loses a row.
pub(crate) trait Table {
    /// Replaces the contents of `keys` with the distinct [keys](key) of `ids`.
    fn unique(&mut self, ids: &[u32], keys: &mut Vec<u64>);

    /// Reads the rows for `keys`, which must be unique.
    fn pull(&mut self, keys: &[u64], rows: &mut [f32]) -> anyhow::Result<()>;

    /// Pushes one gradient row per unique key and waits for the acknowledgment.
    fn push(&mut self, keys: &[u64], gradients: &SharedFloats) -> anyhow::Result<()>;
}

/// Returns the key under which row `id` is stored.
#[inline(always)]
pub(crate) fn key(id: u32) -> u64 {
    mix64(id.into())
}

impl Table for Client {
    fn unique(&mut self, ids: &[u32], keys: &mut Vec<u64>) {
        let ids = self.recent.filter(ids);
        keys.resize(ids.len(), 0);
        InstructionSet::best().run(
            #[inline(always)]
            || {
                for (slot, &id) in keys.iter_mut().zip(ids) {
                    *slot = key(id);
                }
            },
        );
        if let Some(arrangement) = self.arrangement {
            arrangement.arrange(keys);
        }
    }

    fn pull(&mut self, keys: &[u64], rows: &mut [f32]) -> anyhow::Result<()> {
        let session = &self.session;
        let variable = self.variable;
        let rows = TableRows { variable, keys, values: rows };
        self.runtime.block_on(session.pull(&mut [rows], None))?;
        Ok(())
    }

    fn push(&mut self, keys: &[u64], gradients: &SharedFloats) -> anyhow::Result<()> {
        let rows =
            vec![RowGradients { variable: self.variable, keys, gradients: gradients.into() }];
        self.push_batch(PushBatch { rows, ..PushBatch::default() })
    }
}
