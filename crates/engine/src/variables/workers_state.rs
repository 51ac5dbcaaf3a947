//! The state of the optimizers with which workers train the dense weights that they own.

use downpour_client::Session;
use downpour_model::properties::OPTIMIZER_STATE;

use super::Variables;
use crate::connection::Cluster;
use crate::{Error, Result};

impl Variables {
    /// Stores the state of the workers' optimizers. It replaces the earlier one, and is in every
    /// checkpoint that begins afterward.
    ///
    /// # Errors
    /// Fails if the servers have no memory for it, or if the cluster is unreachable.
    pub fn store_workers_state(&self, content: Vec<u8>) -> Result<()> {
        self.wait_for_upload();
        upload(self.connection.cluster(), self.connection.session(), content)
    }

    /// Like [`Self::store_workers_state`], but in the background, because training must not depend
    /// on the coordinators. It does nothing while an earlier call is at work.
    ///
    /// # Errors
    /// Fails if no thread can be started, or if the earlier calls have been failing for too long.
    pub fn offer_workers_state(&self, content: Vec<u8>) -> Result<()> {
        let mut running = self.upload.lock();
        if running.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }
        let mut outage = self.upload_outage.lock();
        match running.take().and_then(|thread| thread.join().ok()) {
            Some(Err(cause)) if outage.is_too_long()? => {
                let what = "store the optimizer state of the dense weights";
                return Err(outage.give_up(what, &cause.to_string()));
            }
            Some(Err(_)) => {}
            Some(Ok(())) | None => outage.end(),
        }
        let cluster = self.connection.cluster().clone();
        // A restore ends this session, so a late upload cannot replace the restored state.
        let session = self.connection.session().clone();
        let store = move || {
            upload(&cluster, &session, content).inspect_err(|error| {
                tracing::warn!("cannot store the optimizer state of the dense weights: {error}");
            })
        };
        let thread = std::thread::Builder::new().name("optimizer-state".into());
        *running = Some(thread.spawn(store).map_err(Error::Runtime)?);
        Ok(())
    }

    /// Returns the stored state of the workers' optimizers.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn workers_state(&self) -> Result<Option<Vec<u8>>> {
        self.wait_for_upload();
        self.connection.properties().get_attached(&OPTIMIZER_STATE)
    }

    fn wait_for_upload(&self) {
        let running = self.upload.lock().take();
        if running.is_some_and(|thread| thread.join().is_err()) {
            tracing::warn!("the upload of the optimizer state has panicked");
        }
    }
}

fn upload(cluster: &Cluster, session: &Session, content: Vec<u8>) -> Result<()> {
    let key = OPTIMIZER_STATE.property().key();
    cluster.block_on(session.attach(key, content.into()))??;
    Ok(())
}
