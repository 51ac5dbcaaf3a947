//! Fetches a job's status from the coordinators, and reads its parts.

use downpour_client::{Coordinators, Error};
use downpour_core::id::JobId;
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::claims::Claims;
use downpour_proto::{convert, v1};

/// Returns the [brief status](Coordinators::brief_status) of the job named `name`, if it exists.
pub(crate) async fn fetch(
    coordinators: &Coordinators,
    name: &str,
) -> Result<Option<v1::JobStatus>, Error> {
    coordinators.brief_status(name, false).await
}

/// Returns the URI and name of the checkpoint that the job was restored from.
pub(crate) fn restored_from(status: &v1::JobStatus) -> Option<(&str, &str)> {
    let restore_request = status.view.as_ref()?.restore.as_ref()?;
    Some((&restore_request.uri, &restore_request.checkpoint))
}

pub(crate) fn spec(status: &v1::JobStatus) -> Option<JobSpec> {
    status.view.as_ref()?.spec.clone()?.try_into().ok()
}

pub(crate) fn id(status: &v1::JobStatus) -> JobId {
    JobId(status.view.as_ref().map_or(0, |view| view.job))
}

/// Returns the claims in a job's status.
pub(crate) fn claims(status: &v1::JobStatus) -> crate::Result<Claims> {
    Ok(convert::lifecycle::claims(&status.claims).map_err(Error::from)?)
}
