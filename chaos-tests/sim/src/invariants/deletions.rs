//! A deletion counts its rows, and a push from before it brings none of them back and loses no
//! other update (docs/internals/protocol.md 2.23).

use std::rc::Rc;

use anyhow::Result;
use downpour_client::{Job, PushBatch, RowGradients, Session, SessionOptions, TableRows};
use downpour_core::model::spec::Variable;
use tokio::time::sleep;

use crate::clients::RETRY_DELAY;
use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "deleted rows stay deleted";
/// Each trial has this many keys of its own, so that one which fails leaves the next no doubt.
const KEYS: u64 = 12;

/// Deletes rows of the first job during the faults.
pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let job = Job::Create(cluster::job(&shared));
    let mut deleter = loop {
        match Deleter::join(&job, Rng::new(shared.seed, 300_000)).await {
            Ok(deleter) => break deleter,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    increment(&shared.joined);
    shared.wait_for(Phase::Faults).await;
    deleter.repeat(&shared, || shared.phase.get() > Phase::Faults).await?;
    increment(&shared.quiet);
    Ok(())
}

/// A worker that holds a push while it deletes some of its rows.
pub(super) struct Deleter {
    session: Session,
    table: Variable,
    rng: Rng,
}

impl Deleter {
    pub(super) async fn join(job: &Job, rng: Rng) -> Result<Self> {
        let options = SessionOptions::worker("deleter");
        let session = Session::open(&cluster::coordinators(), job, options).await?;
        let table = downpour_probe::counting_table("sim/deleted");
        let table = session.define(&[table]).await?.remove(0).variable;
        Ok(Self { session, table, rng })
    }

    /// Makes trials until `is_over`. Fails if the session ends.
    pub(super) async fn repeat(
        &mut self,
        shared: &Shared,
        is_over: impl Fn() -> bool,
    ) -> Result<()> {
        let mut first_key = 0;
        while !is_over() {
            if let Err(error) = Box::pin(self.try_keys(shared, first_key)).await {
                tracing::info!("a deletion has failed: {error:#}");
                self.session.ended().map_or(Ok(()), Err)?;
            }
            first_key += KEYS;
            sleep(self.rng.millis(200, 1500)).await;
        }
        Ok(())
    }

    async fn try_keys(&mut self, shared: &Shared, first_key: u64) -> Result<()> {
        let mut keys = Vec::from_iter(first_key..first_key + KEYS);
        self.rng.shuffle(&mut keys);
        // One of the deleted keys has no row yet.
        let deleted = 2 + self.rng.below(KEYS / 2) as usize;
        let state = self.session.state();
        self.push(&keys[1..], u64::MAX).await?;
        let began = self.session.revision();
        let found = self.session.delete_rows(&self.table, &keys[..deleted]).await?.end().await?;
        // A reshard may replace a shard before its count has arrived.
        let is_exact = self.session.state().view.has_same_shards(&state.view);
        sleep(self.rng.millis(0, 3000)).await;
        self.push(&keys, began).await?;

        let mut values = vec![0.0; keys.len()];
        let rows = TableRows { variable: self.table.id, keys: &keys, values: &mut values };
        self.session.pull(&mut [rows], None).await?;
        let rows = self.session.inspect_rows(&self.table, &keys).await?;
        let rows = Vec::from_iter(rows.iter().map(|row| row.exists).zip(values));
        let expected = |at| if at < deleted { (false, 0.0) } else { (true, 2.0) };
        let is_right = rows.iter().copied().eq((0..keys.len()).map(expected))
            && (found == deleted as u64 - 1 || !is_exact);
        if !is_right && !self.was_rolled_back().await? {
            let details = format!("{deleted} keys had {found} rows, and all are now {rows:?}");
            shared.report_violation(INVARIANT, details);
        }
        Ok(())
    }

    async fn was_rolled_back(&self) -> Result<bool> {
        let view = cluster::coordinators().job(&self.session.state().view.spec.name).await?;
        Ok(view.job != self.session.job() || !view.requests.rollbacks.is_empty())
    }

    /// Adds 1 to the rows of `keys`, in a step that `began` at this revision.
    async fn push(&self, keys: &[u64], began: u64) -> Result<()> {
        let gradients = vec![-1.0; keys.len()];
        let rows =
            vec![RowGradients { variable: self.table.id, keys, gradients: (&gradients).into() }];
        let batch = PushBatch { rows, began: Some(began), ..PushBatch::default() };
        self.session.push(&batch).await?.await?.applied()?;
        Ok(())
    }
}
