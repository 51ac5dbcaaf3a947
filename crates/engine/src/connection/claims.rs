//! Does work that the job needs done once, or waits while another session does.

use std::time::Duration;

use downpour_client::Claim;
use downpour_core::protocol::claims::{Claims, Work};
use downpour_model::claims::require_finished;

use super::{Connection, status};
use crate::Result;

/// How long a holder may keep others waiting without progress. It may have to download and verify
/// its source before the first write.
const PATIENCE: Duration = Duration::from_secs(30 * 60);

/// Keeps the claim of the work that calls it.
pub(crate) type ReportProgress<'a> = &'a mut dyn FnMut() -> Result<()>;

impl Connection {
    pub(crate) fn claim(&self, work: Work) -> Claim {
        self.session().claim(work, PATIENCE)
    }

    pub(crate) fn claims(&self) -> Result<Claims> {
        status::claims(&self.status()?)
    }

    /// Declares work, as [`Claim::declare`] does.
    pub(crate) fn declare(&self, work: Work, parts: u32, definition: String) -> Result<bool> {
        self.cluster().block_on_interruptible(self.claim(work).declare(parts, definition))
    }

    /// Returns once `work` is done. Calls `write` for each part that falls to this session, and
    /// again if a shard is rolled back meanwhile.
    pub(crate) fn carry_out(
        &self,
        work: Work,
        mut write: impl FnMut(u32, ReportProgress<'_>) -> Result<()>,
    ) -> Result<()> {
        let cluster = self.cluster();
        let mut claim = self.claim(work);
        let mut attempt = || -> Result<()> {
            while let Some(part) = cluster.block_on_interruptible(claim.take())? {
                write(part, &mut || cluster.block_on_interruptible(claim.report_progress()))?;
                if cluster.block_on(claim.finish())?? {
                    break;
                }
            }
            Ok(())
        };
        // If the release fails too, the part is passed on when the session ends.
        attempt().inspect_err(|_| _ = cluster.block_on_interruptible(claim.release()))
    }

    /// Waits while other sessions do `work`. Fails if none has been at it for `grace`.
    pub(crate) fn wait_for(&self, work: Work, grace: Duration) -> Result<()> {
        if self.cluster().block_on_interruptible(self.claim(work).watch(grace))? {
            return Ok(());
        }
        self.check_finished(&self.claims()?)
    }

    /// Waits for the imports of other sessions. Training and evaluation loops call this first.
    ///
    /// # Errors
    /// Fails if an import or a warm start was left unfinished.
    pub fn require_whole_model(&self) -> Result<()> {
        loop {
            let claims = self.claims()?;
            let Some(table) = claims.unfinished_imports().next() else {
                return self.check_finished(&claims);
            };
            self.wait_for(Work::Import(table.into()), Duration::ZERO)?;
        }
    }

    fn check_finished(&self, claims: &Claims) -> Result<()> {
        Ok(require_finished(&format!("job {:?}", self.job_name()), claims)?)
    }
}
