//! The names of a job's attachments (docs/internals/protocol.md 8.14).
//!
//! A property names an attachment only while shard 0 has all of it, or is loading it.

use std::collections::BTreeMap;

use downpour_core::cluster::attachment::{ATTACHMENT_SHARD, AttachmentName, AttachmentsInUse};
use downpour_core::id::JobId;

use super::command::PropertyChange;
use super::command::attaching::Attach;
use super::jobs::check_open;
use super::size::ATTACHMENT_BYTES;
use super::{Job, Outcome, Rejection, Reply, State};

/// Maximum number of unfinished uploads per job.
const UPLOADS_MAX: usize = 1024;

impl State {
    /// Sets the property if the attachment is stored. Otherwise, replies with the view version at
    /// which the session's upload began.
    pub(super) fn attach(&mut self, id: JobId, attach: Attach) -> Outcome {
        let Attach { session, key, name, uploaded } = attach;
        let version = self.cluster.version;
        let job = self.job(id)?;
        check_open(job, session)?;
        // Later checkpoints may take this shard from their base, so no server would save the file.
        let is_stopped = job.checkpoints.stopped.iter().any(|stopped| {
            stopped.shard == ATTACHMENT_SHARD.0 && !stopped.unchanged_since.is_empty()
        });
        if is_stopped {
            let problem = format!("the server of shard {ATTACHMENT_SHARD} is stopping");
            return Err(Rejection::RetryLater(problem));
        }
        let used = &job.view.requests.attachments;
        let upload = used.uploads.get(&(session, name)).copied();
        if used.is_stored(name) || (upload.is_some() && upload == uploaded) {
            self.set_property(id, PropertyChange { key, value: name.to_string(), expected: None })?;
            return Ok(Reply::Done);
        }
        if let Some(began) = upload {
            return Ok(Reply::ViewVersion(began));
        }
        if used.uploads.len() == UPLOADS_MAX {
            let problem = format!("job {id} already has {UPLOADS_MAX} unfinished uploads");
            return Err(Rejection::RetryLater(problem));
        }
        self.check_size_limit(ATTACHMENT_BYTES)?;
        let view = self.job_mut(id).view_mut();
        view.requests.attachments.uploads.insert((session, name), version);
        view.version = version;
        Ok(Reply::ViewVersion(version))
    }

    /// Updates the view after a change of the job's properties, sessions or open checkpoint.
    pub(super) fn reconcile_attachments(&mut self, id: JobId) {
        self.publish_network_check(id);
        let version = self.cluster.version;
        let Some(job) = self.cluster.job(id) else { return };
        let referenced = AttachmentName::among(job.properties.values());
        let captured = job.checkpoints.open.iter().flat_map(|open| &open.properties);
        let saving = AttachmentName::among(captured.map(|property| &property.value));
        let mut uploads = job.view.requests.attachments.uploads.clone();
        uploads.retain(|(session, name), _| {
            job.sessions.contains_key(session) && !referenced.contains(name)
        });
        let used = AttachmentsInUse { referenced, saving, uploads };
        if used != job.view.requests.attachments {
            let view = self.job_mut(id).view_mut();
            view.requests.attachments = used;
            view.version = version;
        }
    }
}

impl Job {
    /// Returns the properties that name attachments to their `saved` values, and voids all uploads,
    /// because shard 0 is rolled back.
    pub(super) fn roll_back_attachments(&mut self, saved: &BTreeMap<String, String>) {
        self.properties.retain(|_, value| !is_name(value));
        self.properties.extend(saved.clone().into_iter().filter(|(_, value)| is_name(value)));
        self.view_mut().requests.attachments.uploads.clear();
    }

    /// Returns all other properties to their `saved` values.
    pub(super) fn roll_back_plain_properties(&mut self, mut saved: BTreeMap<String, String>) {
        saved.retain(|_, value| !is_name(value));
        let current = std::mem::replace(&mut self.properties, saved);
        self.properties.extend(current.into_iter().filter(|(_, value)| is_name(value)));
    }
}

fn is_name(value: &str) -> bool {
    AttachmentName::parse(value).is_some()
}
