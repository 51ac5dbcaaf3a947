//! Reads and changes the job's properties, which [`downpour_model::properties`] declares.

use std::collections::HashMap;

use downpour_client::Coordinators;
use downpour_core::id::JobId;
use downpour_model::properties::{Attached, Property};

use super::{Connection, status};
use crate::Result;

/// The properties of a job. Every call asks the coordinators, and blocks.
#[derive(Clone, Copy)]
pub(crate) struct Properties<'a> {
    connection: &'a Connection,
    is_interruptible: bool,
}

impl Connection {
    pub(crate) fn properties(&self) -> Properties<'_> {
        Properties { connection: self, is_interruptible: true }
    }
}

impl Properties<'_> {
    /// Makes the calls complete after a stop signal, instead of failing with
    /// [`Error::Stopped`](crate::Error::Stopped).
    pub(crate) fn despite_stop(self) -> Self {
        Self { is_interruptible: false, ..self }
    }

    /// Returns the property's value, or `None` if it is not set or the job no longer exists.
    pub(crate) fn get<T>(self, property: Property<T>) -> Result<Option<T>> {
        Ok(property.get(&self.all()?)?)
    }

    /// Overwrites the property, or removes it if `value` is `None`.
    pub(crate) fn set<T>(self, property: Property<T>, value: Option<&T>) -> Result<()> {
        let text = property.print(value);
        let request = self.coordinators().set_property(self.id(), property.key(), &text, None);
        self.block_on(async { Ok(request.await.map(drop)?) })
    }

    /// Changes the property atomically, and returns its new value. See [`update`].
    pub(crate) fn update<T: Clone + PartialEq>(
        self,
        property: Property<T>,
        change: impl FnMut(&mut Option<T>) -> Result<()>,
    ) -> Result<Option<T>> {
        let mut known = self.all()?;
        self.block_on(update(self.coordinators(), self.id(), &mut known, property, change))
    }

    /// Like [`Properties::get`], for a value in an attachment.
    pub(crate) fn get_attached<T>(self, attached: &Attached<T>) -> Result<Option<T>> {
        let session = self.connection.session();
        let mut freed = None;
        while let Some(name) = attached.name(&self.all()?) {
            match self.block_on(async { Ok(session.attachment(name).await) })? {
                // Another worker has replaced the value since the property was read.
                Err(downpour_client::Error::NotFound { .. }) if freed != Some(name) => {
                    freed = Some(name);
                }
                content => return Ok(Some(attached.decode(&content?)?)),
            }
        }
        Ok(None)
    }

    /// Like [`Properties::set`], for a value in an attachment.
    pub(crate) fn set_attached<T>(self, attached: &Attached<T>, value: Option<&T>) -> Result<()> {
        let Some(value) = value else { return self.set(attached.property(), None) };
        let content = attached.encode(value);
        let request = self.connection.session().attach(attached.property().key(), content.into());
        self.block_on(async { Ok(request.await.map(drop)?) })
    }

    fn all(self) -> Result<HashMap<String, String>> {
        let name = self.connection.job_name();
        let status =
            self.block_on(async { Ok(status::fetch(self.coordinators(), &name).await?) })?;
        Ok(status.unwrap_or_default().properties)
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

/// Changes a property by compare-and-set, and returns its new value.
///
/// `change` first receives the value in `known`, and is called again whenever another worker was
/// faster. If it leaves the value as it is, nothing is sent. `known` is kept up to date.
pub(crate) async fn update<T: Clone + PartialEq>(
    coordinators: &Coordinators,
    job: JobId,
    known: &mut HashMap<String, String>,
    property: Property<T>,
    mut change: impl FnMut(&mut Option<T>) -> Result<()>,
) -> Result<Option<T>> {
    loop {
        let old = property.get(known)?;
        let mut new = old.clone();
        change(&mut new)?;
        if new == old {
            return Ok(new);
        }
        let text = property.print(new.as_ref());
        let expected = property.text(known).unwrap_or_default();
        let (_, current) =
            coordinators.set_property(job, property.key(), &text, Some(expected)).await?;
        // A request that was retried reports no change, although its first attempt made it.
        let is_stored = current == text;
        known.insert(property.key().into(), current);
        if is_stored {
            return Ok(new);
        }
    }
}
