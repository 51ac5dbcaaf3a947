//! Writes checkpoints of a running job and reads them back for a restore
//! (docs/internals/protocol.md 8).
//!
//! To write a checkpoint, a [`write::ShardWriter`] turns each shard into one safetensors file.
//! [`store::Store`] saves the file in a directory or bucket, under a [`name`] unique to the
//! attempt. The [`manifest`] lists all files with their sizes and checksums and is written last. A
//! checkpoint does not exist until it has a manifest.
//!
//! To restore, [`repository::Repository`] finds the manifest and its chain of base checkpoints.
//! A [`read::ShardReader`] streams the rows of each file, validates every tensor, and fails at the
//! end unless the file's checksum matches the manifest. Neither direction makes a temporary copy.
//! Exports and warm starts use a [`chain::ChainReader`], which yields each row only once.
//!
//! An [`ownership`] names the one job that may write to a location, and records its restore or
//! fresh start. The ownership records define the [`history`] from which a resume or a model server
//! takes its model.
//!
//! A [`purge`] removes the checkpoints that have deleted rows.
//!
//! [`migration`] lifts the files of earlier releases to today's format.
//!
//! This crate does not depend on servers or coordinators, which decide when to take a checkpoint
//! and from which snapshot.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod amend;
mod attachment;
pub mod chain;
pub mod channel;
mod checksum;
pub mod export;
pub mod head;
pub mod history;
pub mod layout;
pub mod manifest;
pub mod migration;
pub mod name;
pub mod ownership;
mod progress;
pub mod purge;
pub mod read;
pub mod reference;
pub mod repository;
pub mod requested;
pub mod reshard;
pub mod schedule;
pub mod store;
pub mod write;

use std::io;

use downpour_core::model::spec::InvalidSpec;
use downpour_proto::Invalid;
use downpour_proto::transport::threads;
use thiserror::Error;

/// An error in a checkpoint or its store. Every variant names the affected object.
#[derive(Debug, Error)]
pub enum Error {
    /// The store URI is invalid.
    #[error(transparent)]
    Uri(#[from] downpour_store::InvalidLocation),
    /// The checkpoint or object does not exist.
    #[error("{0}: not found")]
    Missing(String),
    /// The object already exists and was left unchanged.
    #[error("{0}: already exists; checkpoint files are never overwritten")]
    Exists(String),
    /// The file's size does not match the manifest.
    #[error("{object}: size is {bytes} bytes, but the manifest says {expected}")]
    Size {
        /// The file's name.
        object: String,
        /// The actual size in bytes.
        bytes: u64,
        /// The expected size in bytes.
        expected: u64,
    },
    /// The file's checksum does not match the manifest.
    #[error("{object}: file is corrupt: checksum is {crc32:08x}, expected {expected:08x}")]
    Checksum {
        /// The file's name.
        object: String,
        /// The actual checksum.
        crc32: u32,
        /// The expected checksum.
        expected: u32,
    },
    /// The file is malformed.
    #[error("{object}: {field}: {problem}")]
    Structure {
        /// The file's name.
        object: String,
        /// The invalid field.
        field: String,
        /// The reason it is invalid.
        problem: String,
    },
    /// An attachment of the checkpoint is missing or damaged. Older checkpoints share that file, so
    /// this is no reason to fall back to one of them.
    #[error("the checkpoint's {property:?} is damaged: {problem}")]
    Attachment {
        /// The property that names the attachment.
        property: String,
        /// What is wrong with its file, and the fix.
        problem: String,
    },
    /// The file is intact, but this release cannot use it, as if a newer one has written it.
    #[error("{object}: {field}: {problem}")]
    Unsupported {
        /// The file's name.
        object: String,
        /// The field that this release does not know.
        field: String,
        /// The cause and the fix.
        problem: String,
    },
    /// The checkpoint cannot be deleted because another one is based on it.
    #[error("{object} is needed by {by}; delete that checkpoint first")]
    Needed {
        /// The checkpoint that was to be deleted.
        object: String,
        /// The checkpoint that is based on it.
        by: String,
    },
    /// The checkpoint cannot be deleted because model servers need it.
    #[error(
        "{object} is needed by the channel {channel}; change that first with `psctl model`, or \
         delete the files downpour-channel-{channel}.* if no server follows the job any more"
    )]
    Served {
        /// The checkpoint's name.
        object: String,
        /// The channel's name.
        channel: String,
    },
    /// A reference protects the checkpoint.
    #[error(
        "{object} is in use, as by an export or a state dict; if that has ended, delete {reference}"
    )]
    Referenced {
        /// The checkpoint's name.
        object: String,
        /// The URI of the reference's file.
        reference: String,
    },
    /// Another writer took the location while a saved job was being changed.
    #[error(
        "a run or another command has just taken over job {job:?} in {uri}, and may lack the \
         change; repeat it in that run, or after its end"
    )]
    Overtaken {
        /// The job's name.
        job: String,
        /// The location.
        uri: String,
    },
    /// An operation on the directory or bucket failed.
    #[error("{object}: {problem}")]
    Store {
        /// The requested object, or the store if the problem concerns all of its objects.
        object: String,
        /// The cause and the fix.
        problem: downpour_store::Problem,
    },
    /// An operation on a local file failed.
    #[error("{object}: {source}")]
    Io {
        /// The file that was being read or written.
        object: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    /// Returns true if a file is missing or corrupt, as opposed to inaccessible.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        use Error::{Checksum, Missing, Size, Structure};
        matches!(self, Missing(_) | Size { .. } | Checksum { .. } | Structure { .. })
    }

    /// Returns true if the store has no space left.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Error::Store { problem, .. } if problem.kind == downpour_store::Kind::Full)
    }

    /// Returns true if the store refuses this process or its release, so that retrying will not
    /// help.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Error::Store { problem, .. } if problem.is_permanent())
            || matches!(self, Error::Unsupported { .. })
    }
}

/// Runs `work` on a blocking thread. A panic becomes an error about `object`.
async fn blocking<T: Send + 'static>(
    object: String,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = threads::blocking(work).await;
    done.map_err(|error| Error::Io { object, source: io::Error::other(error) })?
}

/// An invalid field in a file. [`Malformed::in_object`] adds the file's name.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {problem}")]
pub struct Malformed {
    /// The invalid field.
    pub field: String,
    /// The reason it is invalid.
    pub problem: String,
    /// Whether the file is as its writer meant it. Such a file is never passed over or deleted.
    pub is_intact: bool,
}

impl Malformed {
    /// Creates an error for `field`.
    pub fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Malformed { field: field.into(), problem: problem.into(), is_intact: false }
    }

    fn intact(self) -> Self {
        Malformed { is_intact: true, ..self }
    }

    /// Converts this into an [`Error::Structure`] or [`Error::Unsupported`] for the file `object`.
    pub fn in_object(self, object: impl Into<String>) -> Error {
        let Malformed { field, problem, is_intact } = self;
        let object = object.into();
        if is_intact {
            return Error::Unsupported { object, field, problem };
        }
        Error::Structure { object, field, problem }
    }
}

impl From<Invalid> for Malformed {
    fn from(invalid: Invalid) -> Self {
        Malformed::new(invalid.field, invalid.problem)
    }
}

impl From<InvalidSpec> for Malformed {
    fn from(invalid: InvalidSpec) -> Self {
        Malformed::new(invalid.field, invalid.problem)
    }
}
