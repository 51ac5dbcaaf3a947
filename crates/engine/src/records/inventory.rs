//! Lets one worker examine the files of a large dataset for all others.

use downpour_client::Claim;
use downpour_core::protocol::claims::Work;
use downpour_data::{Inventory, Listed};
use downpour_features::Schema;
use downpour_model::properties::INVENTORY;

use super::DataRecord;
use crate::spec::Paths;
use crate::{Error, Result};

/// A worker examines fewer files than this sooner than it would get another's results.
const SHARED_FILES_MIN: usize = 128;

impl DataRecord {
    /// Opens `paths` without reading the files that a worker of this job has examined. Loops do
    /// this for their data. Call it before any other use of paths that have many files.
    ///
    /// # Errors
    /// Fails as [`Paths::files`] does.
    pub fn open_paths(&self, paths: &Paths, schema: &Schema) -> Result<()> {
        let Some(mut listed) = paths.list_if_closed(schema)? else { return Ok(()) };
        if listed.unknown_files() >= SHARED_FILES_MIN {
            match self.share_inventory(&mut listed) {
                Err(error @ Error::Data(_)) => return Err(error),
                Err(error) if !self.connection.stopping() => {
                    tracing::warn!("this worker examines all data files by itself: {error}");
                }
                _ => {}
            }
        }
        let unfinished = listed.accept_unfinished();
        let files = listed.open(schema)?;
        // A run in progress keeps its files, so a later write does not concern it.
        if let Some(error) = unfinished
            && !self.has_files_of_run(&files)?
        {
            return Err(error.into());
        }
        paths.replace(files);
        Ok(())
    }

    fn share_inventory(&self, listed: &mut Listed) -> Result<()> {
        let known = self.connection.properties().get(INVENTORY.property())?;
        listed.set_inventory(self.stored_inventory()?);
        if listed.unknown_files() < SHARED_FILES_MIN {
            return Ok(());
        }
        self.connection.declare(Work::Inventory, 1, String::new())?;
        let mut claim = self.connection.claim(Work::Inventory);
        let is_stored = self.store_inventory(&mut claim, known, listed);
        self.connection.cluster().block_on_interruptible(claim.release())?;
        // There is no second turn. Workers that have their own copies of the files would otherwise
        // examine them one after the other.
        if !is_stored? {
            listed.set_inventory(self.stored_inventory()?);
        }
        Ok(())
    }

    fn stored_inventory(&self) -> Result<Inventory> {
        let Some(content) = self.connection.properties().get_attached(&INVENTORY)? else {
            return Ok(Inventory::default());
        };
        Inventory::from_bytes(&content)
            .map_err(|error| INVENTORY.unreadable(&error.to_string()).into())
    }

    /// Waits for this worker's turn. Returns false if another has replaced the `known` inventory.
    fn store_inventory(
        &self,
        claim: &mut Claim,
        known: Option<String>,
        listed: &mut Listed,
    ) -> Result<bool> {
        let cluster = self.connection.cluster();
        cluster.block_on_interruptible(claim.take())?;
        if self.connection.properties().get(INVENTORY.property())? != known {
            return Ok(false);
        }
        tracing::info!("examining {} data files for all workers", listed.unknown_files());
        let inventory = listed
            .complete_inventory(|| cluster.block_on_interruptible(claim.report_progress()))?;
        self.connection.properties().set_attached(&INVENTORY, Some(&inventory.to_bytes()))?;
        Ok(true)
    }
}
