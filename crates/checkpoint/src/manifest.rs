//! The manifest, which lists the contents of a checkpoint.
//!
//! ```text
//! {"crc32":"1f3c0a77","manifest":{"format":3,"checkpoint":"20261122T224110-…","job":{…},…}}
//! ```
//!
//! The checksum covers the exact bytes of the `manifest` value.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::model::spec::{JobSpec, Variable, check_range};
use downpour_core::protocol::claims::{Claim, Claims, Work};
use downpour_core::protocol::consistency::Consistency;
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::protocol::task_queue::{StreamState, TaskQueue};
use downpour_proto::convert::lifecycle::{claim_records, claims};
use downpour_proto::v1;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Malformed;
use crate::head::{ShardHeader, check_unique_names};
use crate::migration::{self, Document, FORMAT};
use crate::name::{CheckpointName, shard_object};

/// Maximum number of base checkpoints in a chain. A restore reads every one of them.
pub const CHAIN_MAX: usize = 256;

/// The key of the job property that names the validation whose model has the best score. Retention
/// needs it. `downpour_model::properties` declares all properties.
pub const BEST_PROPERTY: &str = "best-validation";

/// The key of the job property that says what the weights mean. A return to the best model keeps
/// it.
pub const DESCRIPTION_PROPERTY: &str = "features/0";

/// The key of the job property that names the attachment with the network of a Python model.
pub const GRAPH_PROPERTY: &str = "graph";

/// The text of a property whose attachment has become invalid.
pub const WITHDRAWN: &str = "withdrawn";

/// The key of the job property that names the session whose process group has newer dense weights
/// than the servers. No checkpoint has it.
pub const DENSE_HOLDER_PROPERTY: &str = "dense-holder";

/// The key of the job property that changes with every import and deletion of rows.
pub const LAST_IMPORT_PROPERTY: &str = "last-import";

/// Returns the value of [`BEST_PROPERTY`] for a validation phase of the training data `data`.
#[must_use]
pub fn validation_id(data: &str, phase: u64) -> String {
    format!("{data}-{phase}")
}

/// The description of a complete checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// The checkpoint's name.
    pub checkpoint: CheckpointName,
    /// The time the checkpoint started, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The job's specification, including its name, shard count and seed.
    pub job: JobSpec,
    /// The random ID of the job's life. A fresh start draws a new one, and a restore keeps it.
    pub life: String,
    /// The epoch of the [ownership](crate::ownership::Ownership) under which the checkpoint was
    /// written.
    pub writer_epoch: u64,
    /// The job's variables, in order of definition.
    pub variables: Vec<Variable>,
    /// The dense variables that had been initialized.
    pub initialized: Vec<VariableId>,
    /// The job's properties.
    pub properties: BTreeMap<String, String>,
    /// The job's warm start, initial rows and imports. Every finished part is in every shard.
    pub claims: Claims,
    /// The sessions that had ended.
    pub sessions: ClosedSessions,
    /// The base checkpoints, starting with the full one. Empty for a full checkpoint.
    pub chain: Vec<CheckpointName>,
    /// One file per shard, in shard order.
    pub files: Vec<ShardEntry>,
    /// The job's progress through its data, without leases. Every completed task is reflected in
    /// every shard.
    pub task_queue: Option<TaskQueue>,
    /// The job's consistency settings.
    pub consistency: Consistency,
}

/// The manifest entry for one shard file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardEntry {
    /// The LSN of the shard's snapshot.
    pub lsn: Lsn,
    /// The file holds the changes after this LSN; [`Lsn::ZERO`] for a full snapshot.
    pub newer_than: Lsn,
    /// The number of the attempt that wrote the file.
    pub attempt: u32,
    /// The file size in bytes.
    pub bytes: u64,
    /// The file's checksum (CRC-32, IEEE).
    pub crc32: u32,
    /// The number of table rows in the file.
    pub rows: u64,
    /// The number of dense blocks in the file.
    pub blocks: u64,
}

impl ShardEntry {
    /// Returns false for a shard whose server had stopped, and which is as in the base checkpoint.
    #[must_use]
    pub fn has_file(&self) -> bool {
        self.bytes > 0 || self.newer_than == Lsn::ZERO || self.newer_than != self.lsn
    }

    /// Returns the attempt number of the file that a server may write beside a full one. That has
    /// the changes since the previous checkpoint, for model servers that follow the job.
    #[must_use]
    pub fn changes_attempt(attempt: u32) -> u32 {
        attempt | 1 << 31
    }

    /// Returns the file's name within the checkpoint directory.
    #[must_use]
    pub fn object(&self, shard: ShardId) -> String {
        shard_object(shard, self.lsn, self.attempt)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    crc32: String,
    #[serde(borrow)]
    manifest: &'a RawValue,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ManifestJson {
    format: u32,
    checkpoint: String,
    created_ms: u64,
    job: v1::JobSpec,
    life: String,
    writer_epoch: u64,
    variables: Vec<v1::Variable>,
    initialized: Vec<u32>,
    properties: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    claims: Vec<v1::ClaimRecord>,
    sessions: v1::ClosedSessions,
    chain: Vec<String>,
    files: Vec<ShardEntryJson>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_queue: Option<v1::TaskQueueRecord>,
    /// Omitted for the default, fully asynchronous training.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    consistency: Option<v1::Consistency>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardEntryJson {
    shard: u32,
    /// The file name, for people and scripts. It is derived from the other fields.
    object: String,
    epoch: u64,
    lsn: u64,
    newer_than: u64,
    attempt: u32,
    bytes: u64,
    crc32: String,
    rows: u64,
    blocks: u64,
}

impl Manifest {
    /// Returns the checkpoint that had the best validation score when this one started, which may
    /// be this one.
    #[must_use]
    pub fn best(&self) -> Option<CheckpointName> {
        let queue = self.task_queue.as_ref()?;
        let current = validation_id(&queue.plan().data, queue.validation().phase);
        if self.properties.get(BEST_PROPERTY) == Some(&current) {
            return Some(self.checkpoint.clone());
        }
        let best = queue.validation().best.as_ref()?;
        CheckpointName::new(best.checkpoint.as_str()).ok()
    }

    /// Returns the job's progress through its stream, if it read one.
    #[must_use]
    pub fn stream(&self) -> Option<&StreamState> {
        self.task_queue.as_ref()?.stream()
    }

    /// Returns the newest checkpoint that had passed the job's quality limit when this one started.
    #[must_use]
    pub fn approved(&self) -> Option<CheckpointName> {
        CheckpointName::new(self.stream()?.quality.approved.as_ref()?.checkpoint.as_str()).ok()
    }

    /// Returns true unless a warm start or an import is unfinished.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.claims.get(&Work::WarmStart).is_none_or(Claim::is_finished)
            && self.claims.unfinished_imports().next().is_none()
    }

    /// Returns true if the Python model had changed, and no worker has compared it with the stored
    /// network before this checkpoint. That network may compute something else.
    #[must_use]
    pub fn has_unchecked_network(&self) -> bool {
        self.properties.contains_key(NetworkCheck::STALE_PROPERTY)
    }

    /// Returns true if a model server needs nothing but this checkpoint: it is whole, and has a
    /// stored or a built-in network.
    #[must_use]
    pub fn can_score(&self) -> bool {
        let stored = self.properties.get(GRAPH_PROPERTY);
        let is_stored = stored.is_some_and(|name| AttachmentName::parse(name).is_some())
            && !self.has_unchecked_network();
        // Only the description of a built-in network has options.
        let is_built_in = |description: &String| {
            let parsed = serde_json::from_str::<serde_json::Value>(description);
            parsed.is_ok_and(|parsed| parsed["options"].is_object())
        };
        (is_stored || self.properties.get(DESCRIPTION_PROPERTY).is_some_and(is_built_in))
            && self.is_whole()
    }

    /// Returns the attachments that the properties name.
    #[must_use]
    pub fn attachments(&self) -> BTreeSet<AttachmentName> {
        AttachmentName::among(self.properties.values())
    }

    /// Serializes the manifest to its stored form.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let file = |(entry, shard): (&ShardEntry, u32)| ShardEntryJson {
            shard,
            object: entry.object(ShardId(shard)),
            epoch: entry.lsn.epoch().0,
            lsn: entry.lsn.0,
            newer_than: entry.newer_than.0,
            attempt: entry.attempt,
            bytes: entry.bytes,
            crc32: format!("{:08x}", entry.crc32),
            rows: entry.rows,
            blocks: entry.blocks,
        };
        let text = ManifestJson {
            format: FORMAT,
            checkpoint: self.checkpoint.to_string(),
            created_ms: self.created_ms,
            job: (&self.job).into(),
            life: self.life.clone(),
            writer_epoch: self.writer_epoch,
            variables: self.variables.iter().map(Into::into).collect(),
            initialized: self.initialized.iter().map(|variable| variable.0).collect(),
            properties: self.properties.clone(),
            claims: claim_records(&self.claims),
            sessions: (&self.sessions).into(),
            chain: self.chain.iter().map(ToString::to_string).collect(),
            files: self.files.iter().zip(0..).map(file).collect(),
            task_queue: self.task_queue.as_ref().map(Into::into),
            consistency: (self.consistency != Consistency::default())
                .then(|| (&self.consistency).into()),
        };
        let text = serde_json::to_string(&text).expect("a manifest always serializes to JSON");
        let crc32 = crc32fast::hash(text.as_bytes());
        format!("{{\"crc32\":\"{crc32:08x}\",\"manifest\":{text}}}\n").into_bytes()
    }

    /// Parses and validates the output of [`Manifest::to_json`], also that of an earlier release.
    ///
    /// # Errors
    /// Fails if the checksum does not match or a field is invalid.
    pub fn from_json(json: &[u8]) -> Result<Manifest, Malformed> {
        let broken = |error: serde_json::Error| Malformed::new("manifest", error.to_string());
        let envelope: Envelope<'_> = serde_json::from_slice(json).map_err(broken)?;
        let crc32 = format!("{:08x}", crc32fast::hash(envelope.manifest.get().as_bytes()));
        if crc32 != envelope.crc32 {
            let problem = format!(
                "is {}, but the contents hash to {crc32}: the manifest is corrupt",
                envelope.crc32
            );
            return Err(Malformed::new("crc32", problem));
        }
        // The checksum matches, so a manifest that does not parse was written that way.
        let read = migration::read(Document::Manifest, envelope.manifest.get().as_bytes());
        let text: ManifestJson = read.map_err(|bad| {
            if bad.is_intact {
                return bad;
            }
            let problem = format!(
                "was written by another version of Downpour ({}); use the version that wrote it",
                bad.problem
            );
            Malformed::new(bad.field, problem).intact()
        })?;
        let job = JobSpec::try_from(text.job)?;
        let variables = text.variables.into_iter().map(Variable::try_from);
        let variables = variables.collect::<Result<Vec<_>, _>>()?;
        for (variable, id) in variables.iter().zip(1..) {
            check_range("variables.id", variable.id.0.into(), id, id)?;
        }
        check_unique_names(&variables)?;
        check_range("chain", text.chain.len() as u64, 0, CHAIN_MAX as u64)?;
        let chain =
            text.chain.into_iter().map(CheckpointName::new).collect::<Result<Vec<_>, _>>()?;
        check_range("files", text.files.len() as u64, job.shards.into(), job.shards.into())?;
        let files =
            text.files.into_iter().zip(0..).map(|(file, shard)| entry(file, ShardId(shard)));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let checkpoint = CheckpointName::new(text.checkpoint)?;
        if chain.contains(&checkpoint) {
            return Err(Malformed::new("chain", "must not contain the checkpoint itself"));
        }
        if chain.is_empty() && files.iter().any(|file| file.newer_than != Lsn::ZERO) {
            return Err(Malformed::new("chain", "is empty, but a shard file is incremental"));
        }
        Ok(Manifest {
            checkpoint,
            created_ms: text.created_ms,
            job,
            life: text.life,
            writer_epoch: text.writer_epoch,
            variables,
            initialized: text.initialized.into_iter().map(VariableId).collect(),
            properties: text.properties,
            claims: claims(&text.claims)?.without_claimants(),
            sessions: text.sessions.try_into()?,
            chain,
            files,
            task_queue: text.task_queue.map(TaskQueue::try_from).transpose()?,
            consistency: text.consistency.unwrap_or_default().try_into()?,
        })
    }

    /// Returns the total size of the shard files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the total number of rows in the shard files.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.files.iter().map(|file| file.rows).fold(0, u64::saturating_add)
    }

    /// Checks that a shard file's header matches this manifest.
    ///
    /// # Errors
    /// Fails with the first field that does not match.
    pub fn check_header(&self, shard: ShardId, head: &ShardHeader) -> Result<(), Malformed> {
        let entry = self.files.get(shard.0 as usize);
        let entry = entry.ok_or_else(|| Malformed::new("shard", "is not in the manifest"))?;
        let owner = &head.owner;
        let variables = head.variables();
        let same_variables = variables.len() <= self.variables.len()
            && self.variables.iter().zip(variables).all(|(now, saved)| {
                now.is_same_variable(saved)
                    && (saved == now || saved.history.revision < now.history.revision)
            });
        let same = [
            ("job", owner.job == self.job.name),
            ("shards", owner.shards == self.job.shards),
            ("shard", owner.shard == shard),
            ("seed", owner.seed == self.job.seed),
            ("lsn", head.lsn() == entry.lsn),
            ("newer_than", head.newer_than() == entry.newer_than),
            // More variables may have been defined, and optimizers changed, after the shard's
            // snapshot was taken.
            ("variables", same_variables),
        ];
        match same.into_iter().find(|(_, same)| !same) {
            Some((field, _)) => Err(Malformed::new(field, "does not match the manifest")),
            None => Ok(()),
        }
    }
}

fn entry(text: ShardEntryJson, shard: ShardId) -> Result<ShardEntry, Malformed> {
    let bad =
        |field: &str, problem: &str| Malformed::new(format!("files[{}].{field}", shard.0), problem);
    let crc32 = u32::from_str_radix(&text.crc32, 16)
        .ok()
        .filter(|_| text.crc32.len() == 8)
        .ok_or_else(|| bad("crc32", "is not 8 hexadecimal digits"))?;
    let entry = ShardEntry {
        lsn: Lsn(text.lsn),
        newer_than: Lsn(text.newer_than),
        attempt: text.attempt,
        bytes: text.bytes,
        crc32,
        rows: text.rows,
        blocks: text.blocks,
    };
    if text.shard != shard.0 {
        return Err(bad("shard", "expected one file per shard, in shard order"));
    }
    if text.epoch != entry.lsn.epoch().0 || text.object != entry.object(shard) {
        return Err(bad("object", "does not match shard, epoch, lsn and attempt"));
    }
    if entry.newer_than > entry.lsn {
        return Err(bad("newer_than", "must not be greater than lsn"));
    }
    Ok(entry)
}
