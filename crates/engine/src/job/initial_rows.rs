//! Writes the rows that a table starts with, once per job and before any worker trains.
//!
//! A job label lists each such table from before its definition, so a table without an entry
//! already had its rows. One session claims the upload, and another repeats it if that one ends.

use downpour_core::id::SessionId;
use downpour_model::labels::{INITIAL_ROWS, Upload};

use super::Job;
use crate::Result;
use crate::spec::TableHandle;

impl Job {
    /// Announces initial rows for `tables`. Call it before defining them. Returns those that still
    /// need [`Job::write_initial_rows`].
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn announce_initial_rows(&self, mut tables: Vec<String>) -> Result<Vec<String>> {
        let name = self.job_name();
        let view =
            self.cluster().block_on_interruptible(self.cluster().coordinators().job(&name))?;
        let is_new =
            |table: &&String| view.variables.iter().all(|known| known.spec.name != **table);
        let uploads = self.labels().update(INITIAL_ROWS, |uploads| {
            for table in tables.iter().filter(is_new) {
                uploads.get_or_insert_default().entry(table.clone()).or_insert(Upload::Due);
            }
            Ok(())
        })?;
        let uploads = uploads.unwrap_or_default();
        tables.retain(|table| uploads.get(table).is_some_and(|upload| *upload != Upload::Done));
        Ok(tables)
    }

    /// Writes announced rows as [`Job::assign_rows`] does, or waits while another worker does.
    ///
    /// # Errors
    /// Fails as [`Job::assign_rows`] does. The next call then starts again.
    pub fn write_initial_rows(
        &self,
        table: &TableHandle,
        keys: &[u64],
        values: &[f32],
    ) -> Result<()> {
        let session = self.session();
        let own = Upload::Running(session.id().0);
        let claim = |upload| match upload {
            Upload::Due => own,
            Upload::Running(id) if session.state().view.sessions.contains(SessionId(id)) => own,
            Upload::Running(_) | Upload::Done => upload,
        };
        loop {
            match self.change_upload(table, claim)? {
                Upload::Done => return Ok(()),
                upload if upload == own => break,
                _ => self.pause_polling()?,
            }
        }
        let written = self.assign_rows(table, keys, values);
        let outcome = if written.is_ok() { Upload::Done } else { Upload::Due };
        let recorded =
            self.change_upload(table, |upload| if upload == own { outcome } else { upload });
        written.and(recorded).map(drop)
    }

    fn change_upload(
        &self,
        table: &TableHandle,
        change: impl Fn(Upload) -> Upload,
    ) -> Result<Upload> {
        let uploads = self.labels().update(INITIAL_ROWS, |uploads| {
            if let Some(upload) = uploads.as_mut().and_then(|all| all.get_mut(table.name())) {
                *upload = change(*upload);
            }
            Ok(())
        })?;
        Ok(uploads.unwrap_or_default().remove(table.name()).unwrap_or(Upload::Done))
    }
}
