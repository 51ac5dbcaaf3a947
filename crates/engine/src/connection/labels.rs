//! Reads and changes the job's labels, which [`downpour_model::labels`] declares.

use std::collections::HashMap;

use downpour_client::Coordinators;
use downpour_core::id::JobId;
use downpour_model::labels::{Attached, Label};

use super::{Connection, status};
use crate::Result;

/// The labels of a job. Every call asks the coordinators, and blocks.
#[derive(Clone, Copy)]
pub(crate) struct Labels<'a> {
    connection: &'a Connection,
    is_interruptible: bool,
}

impl Connection {
    pub(crate) fn labels(&self) -> Labels<'_> {
        Labels { connection: self, is_interruptible: true }
    }
}

impl Labels<'_> {
    /// Makes the calls complete after a stop signal, instead of failing with
    /// [`Error::Stopped`](crate::Error::Stopped).
    pub(crate) fn despite_stop(self) -> Self {
        Self { is_interruptible: false, ..self }
    }

    /// Returns the label's value, or `None` if it is not set or the job no longer exists.
    pub(crate) fn get<T>(self, label: Label<T>) -> Result<Option<T>> {
        Ok(label.get(&self.all()?)?)
    }

    /// Overwrites the label, or removes it if `value` is `None`.
    pub(crate) fn set<T>(self, label: Label<T>, value: Option<&T>) -> Result<()> {
        let text = label.print(value);
        let request = self.coordinators().label_job(self.id(), label.key(), &text, None);
        self.block_on(async { Ok(request.await.map(drop)?) })
    }

    /// Changes the label atomically, and returns its new value. See [`update`].
    pub(crate) fn update<T: Clone + PartialEq>(
        self,
        label: Label<T>,
        change: impl FnMut(&mut Option<T>) -> Result<()>,
    ) -> Result<Option<T>> {
        let mut known = self.all()?;
        self.block_on(update(self.coordinators(), self.id(), &mut known, label, change))
    }

    /// Like [`Labels::get`], for a value in an attachment.
    pub(crate) fn get_attached<T>(self, attached: &Attached<T>) -> Result<Option<T>> {
        let session = self.connection.session();
        let mut freed = None;
        while let Some(name) = attached.name(&self.all()?) {
            match self.block_on(async { Ok(session.attachment(name).await) })? {
                // Another worker has replaced the value since the label was read.
                Err(downpour_client::Error::NotFound { .. }) if freed != Some(name) => {
                    freed = Some(name);
                }
                content => return Ok(Some(attached.decode(&content?)?)),
            }
        }
        Ok(None)
    }

    /// Like [`Labels::set`], for a value in an attachment.
    pub(crate) fn set_attached<T>(self, attached: &Attached<T>, value: Option<&T>) -> Result<()> {
        let Some(value) = value else { return self.set(attached.label(), None) };
        let content = attached.encode(value);
        let request = self.connection.session().attach(attached.label().key(), content.into());
        self.block_on(async { Ok(request.await.map(drop)?) })
    }

    fn all(self) -> Result<HashMap<String, String>> {
        let name = self.connection.job_name();
        let status =
            self.block_on(async { Ok(status::fetch(self.coordinators(), &name).await?) })?;
        Ok(status.unwrap_or_default().labels)
    }

    fn id(self) -> JobId {
        self.connection.session().job()
    }

    fn coordinators(&self) -> &Coordinators {
        self.connection.cluster().coordinators()
    }

    fn block_on<T>(self, request: impl Future<Output = Result<T>>) -> Result<T> {
        match self.is_interruptible {
            true => self.connection.cluster().block_on_interruptible(request),
            false => self.connection.cluster().block_on(request)?,
        }
    }
}

/// Changes a label by compare-and-set, and returns its new value.
///
/// `change` first receives the value in `known`, and is called again whenever another worker was
/// faster. If it leaves the value as it is, nothing is sent. `known` is kept up to date.
pub(crate) async fn update<T: Clone + PartialEq>(
    coordinators: &Coordinators,
    job: JobId,
    known: &mut HashMap<String, String>,
    label: Label<T>,
    mut change: impl FnMut(&mut Option<T>) -> Result<()>,
) -> Result<Option<T>> {
    loop {
        let old = label.get(known)?;
        let mut new = old.clone();
        change(&mut new)?;
        if new == old {
            return Ok(new);
        }
        let text = label.print(new.as_ref());
        let expected = label.text(known).unwrap_or_default();
        let (_, current) = coordinators.label_job(job, label.key(), &text, Some(expected)).await?;
        // A request that was retried reports no change, although its first attempt made it.
        let is_stored = current == text;
        known.insert(label.key().into(), current);
        if is_stored {
            return Ok(new);
        }
    }
}
