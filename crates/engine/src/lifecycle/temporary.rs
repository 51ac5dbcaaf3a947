//! Opens a checkpoint as a temporary job, so that it can be evaluated without touching the job that
//! wrote it.

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_client::Error as ClientError;
use downpour_core::cluster::checkpoint::JobRequests;
use downpour_core::model::spec::NAME_BYTES_MAX;
use downpour_core::setting::Setting;
use downpour_proto::v1::{self, Obstacle, replace_job_request::Goal};

use super::{JobBuilder, Joined, replacement};
use crate::connection::Cluster;
use crate::{Error, Result};

/// A job that is deleted when this value is dropped.
pub(crate) struct TemporaryJob {
    cluster: Cluster,
    name: String,
    /// The checkpoint that the job was restored from.
    pub(crate) checkpoint: String,
}

impl Drop for TemporaryJob {
    fn drop(&mut self) {
        let coordinators = self.cluster.coordinators();
        let delete =
            async { coordinators.delete_job(coordinators.job(&self.name).await?.job).await };
        match self.cluster.block_on(delete) {
            Ok(Ok(()) | Err(ClientError::NotFound { .. })) => {}
            _ => tracing::warn!(
                "cannot delete a temporary job; run `psctl job delete {}`",
                self.name
            ),
        }
    }
}

impl JobBuilder {
    /// Joins a temporary job, as [`JobBuilder::open_checkpoint`] describes.
    pub(crate) fn join_checkpoint(self, location: &str) -> Result<Joined> {
        let cluster = self.cluster.clone();
        let coordinators = cluster.coordinators();
        let found = cluster.block_on_interruptible(locate(location, &self.name))?;
        let prefix = JobRequests::TEMPORARY_PREFIX;
        let mut name = format!("{prefix}{}.{}", coordinators.request_id(), found.job);
        name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
        let request =
            v1::RestoreJobRequest { name: name.clone(), replicas: 1, temporary: true, ..found };
        cluster.block_on_interruptible(cluster.wait_for_servers(1))?;
        // The request is not interrupted, because the job could then appear after its deletion.
        let mut temporary = TemporaryJob {
            cluster: cluster.clone(),
            name: name.clone(),
            checkpoint: String::new(),
        };
        temporary.checkpoint = cluster.block_on(coordinators.restore_job(&request))??.checkpoint;
        // The session keeps the job alive, however long its shards take to load.
        let builder = JobBuilder { session: self.session, ..cluster.job(&name) };
        let joined = builder.existing().evaluator().join()?;
        let loaded = coordinators.replace_job(replacement::request(&name, Goal::Loaded(true)));
        if let Err(refusal) = cluster.block_on_interruptible(loaded)? {
            let checkpoint = &temporary.checkpoint;
            return Err(Error::usage(if refusal.obstacle == Obstacle::Damage {
                format!("checkpoint {checkpoint} is damaged: {refusal}; name an older one")
            } else {
                format!("cannot load checkpoint {checkpoint}: {refusal}")
            }));
        }
        Ok(Joined { temporary: Some(temporary), ..joined })
    }
}

/// Parses a location that the caller gave. The location need not exist.
pub(super) fn parse_location(text: &str) -> Result<Location> {
    Location::parse(text).map_err(|error| Error::usage(error.to_string()))
}

/// Returns the restore request for the one checkpoint that `location` names.
async fn locate(location: &str, job: &str) -> Result<v1::RestoreJobRequest> {
    let (uri, found) = find(location, job).await?;
    match found.as_slice() {
        [one] => Ok(one.clone()),
        [] if job.is_empty() => Err(Error::usage(format!(
            "found no checkpoint at {uri}; check it with `psctl checkpoint list`, or pass {} \
             if only the servers can read the location",
            Setting::Job
        ))),
        // The coordinators may have access that this process lacks. If not, they report the cause.
        [] => Ok(v1::RestoreJobRequest { uri, job: job.into(), ..Default::default() }),
        several => Err(Error::usage(format!(
            "{uri} has checkpoints of several jobs ({}); choose one with {}",
            Vec::from_iter(several.iter().map(|one| one.job.as_str())).join(", "),
            Setting::Job
        ))),
    }
}

/// Returns `location` as a URI, and a store, job and checkpoint for each job that it can mean. Only
/// a listing shows which of its last segments are names.
pub(super) async fn find(
    location: &str,
    job: &str,
) -> Result<(String, Vec<v1::RestoreJobRequest>)> {
    let (mut uri, mut found) = find_named(location, job).await?;
    let best_of = uri.strip_suffix("/best").filter(|_| found.is_empty()).map(str::to_owned);
    if let Some(location) = best_of {
        (uri, found) = find_named(&location, job).await?;
        let [one] = found.as_mut_slice() else {
            return Err(Error::usage(format!(
                "{uri} does not hold the checkpoints of exactly one job; check it with `psctl \
                 checkpoint list`, and choose a job with {}",
                Setting::Job
            )));
        };
        let latest = Repository::new(Store::open(&one.uri, Access::Read)?).latest(&one.job).await?;
        let none = || Error::usage(format!("job {:?} has no best checkpoint in {uri}", one.job));
        one.checkpoint = latest.manifest.best().ok_or_else(none)?.to_string();
    }
    Ok((uri, found))
}

/// Like [`find`], but does not resolve `best`.
async fn find_named(location: &str, job: &str) -> Result<(String, Vec<v1::RestoreJobRequest>)> {
    let location = parse_location(location)?;
    let uri = location.uri();
    // Report an unusable bucket, unless the coordinators can be asked for the named job instead.
    if location.directory().is_none()
        && let Err(error) = Store::connect(uri, Access::Read).await
    {
        return if job.is_empty() { Err(error.into()) } else { Ok((uri.into(), Vec::new())) };
    }
    let (parent, last) = uri.rsplit_once('/').unwrap_or_default();
    let (grandparent, before_last) = parent.rsplit_once('/').unwrap_or_default();
    let request = |uri: &str, job: &str, checkpoint: &str| v1::RestoreJobRequest {
        uri: uri.into(),
        job: job.into(),
        checkpoint: checkpoint.into(),
        ..v1::RestoreJobRequest::default()
    };
    let mut found = Vec::new();
    for (uri, named, checkpoint) in
        [(uri, job, ""), (parent, last, ""), (parent, job, last), (grandparent, before_last, last)]
    {
        if !job.is_empty() && named != job {
            continue;
        }
        let jobs = jobs_with(uri, named, checkpoint).await.unwrap_or_default();
        found = jobs.iter().map(|job| request(uri, job, checkpoint)).collect();
        if !found.is_empty() {
            break;
        }
    }
    Ok((uri.into(), found))
}

/// Returns the jobs in a store that match `job` and have `checkpoint`. Empty names match any.
async fn jobs_with(
    uri: &str,
    job: &str,
    checkpoint: &str,
) -> std::result::Result<Vec<String>, StoreError> {
    let repository = Repository::new(Store::open(uri, Access::Read)?);
    let mut found = Vec::new();
    for job in if job.is_empty() { repository.jobs().await? } else { vec![job.to_owned()] } {
        let names = repository.names(&job).await.unwrap_or_default();
        if names.iter().any(|name| checkpoint.is_empty() || name.to_string() == checkpoint) {
            found.push(job);
        }
    }
    Ok(found)
}
