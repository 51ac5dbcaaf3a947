//! The command that creates a job from a checkpoint.

use std::collections::BTreeMap;

use downpour_core::cluster::checkpoint::RestoreSpec;
use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::spec::{JobSpec, Variable, check_name, check_range};
use downpour_core::protocol::claims::Claims;
use downpour_core::protocol::consistency::Consistency;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_proto::{Invalid, convert, v1};
use prost::Message;

use super::{SESSION_MAX, TEXT_BYTES_MAX, bounded, check_checkpoint, check_uri, nonzero};

/// Command that creates a job from the contents of a checkpoint manifest.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct RestoreJob {
    #[prost(message, optional, tag = "1")]
    pub spec: Option<v1::JobSpec>,
    #[prost(message, repeated, tag = "2")]
    pub variables: Vec<v1::Variable>,
    #[prost(uint32, repeated, tag = "3")]
    pub initialized: Vec<u32>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub properties: BTreeMap<String, String>,
    /// Sessions with IDs up to this value are closed.
    #[prost(uint64, tag = "5")]
    pub high_water: u64,
    #[prost(message, optional, tag = "6")]
    pub request: Option<v1::RestoreSpec>,
    #[prost(bool, tag = "7")]
    pub replace: bool,
    /// See [`v1::RestoreJobRequest`].
    #[prost(uint64, tag = "8")]
    pub if_version: u64,
    #[prost(message, repeated, tag = "9")]
    pub claims: Vec<v1::ClaimRecord>,
    #[prost(message, optional, tag = "60")]
    pub task_queue: Option<v1::TaskQueueRecord>,
    #[prost(message, optional, tag = "110")]
    pub consistency: Option<v1::Consistency>,
    #[prost(string, tag = "111")]
    pub life: String,
    /// See [`v1::RestoreJobRequest`].
    #[prost(bool, tag = "112")]
    pub temporary: bool,
    /// See [`v1::JobCheckpoints`].
    #[prost(string, tag = "113")]
    pub current_at_restore: String,
    /// See [`v1::JobCheckpoints`]. An operator's restore starts without one.
    #[prost(string, tag = "114")]
    pub resume_uri: String,
}

/// Validated form of [`RestoreJob`].
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub struct JobRestore {
    pub spec: JobSpec,
    pub variables: Vec<Variable>,
    pub initialized: Vec<VariableId>,
    pub properties: BTreeMap<String, String>,
    pub high_water: u64,
    pub request: RestoreSpec,
    pub replace: bool,
    pub if_version: Option<u64>,
    pub claims: Claims,
    pub task_queue: Option<TaskQueue>,
    pub consistency: Consistency,
    pub life: String,
    pub temporary: bool,
    pub current_at_restore: String,
    pub resume_uri: String,
}

impl TryFrom<RestoreJob> for JobRestore {
    type Error = Invalid;

    fn try_from(restore: RestoreJob) -> Result<Self, Invalid> {
        let missing = |field| move || Invalid::new(field, "is required");
        let RestoreJob {
            spec,
            variables,
            initialized,
            properties,
            high_water,
            request,
            replace,
            if_version,
            claims,
            task_queue,
            consistency,
            life,
            temporary,
            current_at_restore,
            resume_uri,
        } = restore;
        bounded("life", &life, TEXT_BYTES_MAX)?;
        bounded("current_at_restore", &current_at_restore, TEXT_BYTES_MAX)?;
        let request: RestoreSpec = request.ok_or_else(missing("request"))?.into();
        check_uri(&request.uri)?;
        check_name("request.job", &request.job)?;
        check_checkpoint(&request.checkpoint)?;
        // These values come from an untrusted file, so they must leave the counters space to grow.
        check_range("request.epoch", request.epoch.0, 1, Lsn::EPOCH_MAX.0 / 2)?;
        check_range("high_water", high_water, 0, SESSION_MAX)?;
        let variables = variables.into_iter().map(Variable::try_from);
        let variables = variables.collect::<Result<Vec<_>, _>>()?;
        for (variable, id) in variables.iter().zip(1..) {
            check_range("variables.id", variable.id.0.into(), id, id)?;
        }
        Ok(JobRestore {
            spec: spec.ok_or_else(missing("spec"))?.try_into()?,
            variables,
            initialized: initialized.into_iter().map(VariableId).collect(),
            properties,
            high_water,
            request,
            replace,
            if_version: nonzero(if_version),
            claims: convert::lifecycle::claims(&claims)?,
            task_queue: task_queue.map(TaskQueue::try_from).transpose()?,
            consistency: consistency.unwrap_or_default().try_into()?,
            life,
            temporary,
            current_at_restore,
            resume_uri,
        })
    }
}
