//! Channels, which say what the model servers of a job serve (docs/internals/protocol.md 8.12).
//!
//! Each change of a channel is a new file beside the job's checkpoints, with a higher revision in
//! its name. Files are create-only, so only one of two concurrent changes succeeds.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::history::History;
use crate::manifest::Manifest;
use crate::name::CheckpointName;
use crate::ownership::Ownership;
use crate::repository::Repository;
use crate::{Error, Malformed};

/// The default channel. Any other one serves the same until it is set.
pub const LIVE: &str = "live";

const PREFIX: &str = "downpour-channel-";
const NAME_BYTES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// What an operator has chosen to serve.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The [life](Manifest::life) of the job whose approved checkpoints are served.
    pub life: String,
    /// If set, only this checkpoint is served.
    pub pinned: Option<String>,
    /// The life that was served before this one.
    pub previous_life: Option<String>,
}

/// A channel that has been set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Channel {
    /// The number of changes so far.
    pub revision: u64,
    /// The latest of them.
    pub choice: Choice,
}

/// Returns `name` if a channel can have it.
///
/// # Errors
/// Fails for any other name, and says what is allowed.
pub fn parse_name(name: &str) -> Result<String, String> {
    let is_legal = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_legal) {
        return Ok(name.into());
    }
    Err(format!("must have 1 to {NAME_BYTES_MAX} lowercase letters, digits and hyphens"))
}

fn parse_file(file: &str) -> Option<(&str, u64)> {
    let (name, revision) = file.strip_prefix(PREFIX)?.strip_suffix(".json")?.split_once('.')?;
    Some((name, revision.parse().ok()?))
}

impl Choice {
    /// Returns the pinned checkpoint, if any.
    #[must_use]
    pub fn pin(&self) -> Option<CheckpointName> {
        CheckpointName::new(self.pinned.as_ref()?).ok()
    }
}

impl Repository {
    /// Returns the job's channels by name.
    ///
    /// # Errors
    /// Fails if the store cannot be read or a channel's file is damaged.
    pub async fn channels(&self, job: &str) -> Result<BTreeMap<String, Channel>, Error> {
        self.channels_among(job, &self.store().list_sizes(&self.job_dir(job)?).await?).await
    }

    /// Like [`Repository::channels`], given a listing of the job's directory.
    pub(crate) async fn channels_among(
        &self,
        job: &str,
        files: &BTreeMap<String, u64>,
    ) -> Result<BTreeMap<String, Channel>, Error> {
        // The names sort by revision, so the latest one stays.
        let revisions = BTreeMap::from_iter(files.keys().filter_map(|file| parse_file(file)));
        let mut channels = BTreeMap::new();
        for (name, revision) in revisions {
            let object = self.channel_object(job, name, revision)?;
            let json = self.store().read(&object, FILE_BYTES_MAX).await?;
            let choice = serde_json::from_slice(&json).map_err(|error| {
                let problem = format!("is damaged ({error}); delete this file, and set it again");
                Malformed::new("channel", problem).in_object(self.store().full_name(&object))
            })?;
            channels.insert(name.into(), Channel { revision, choice });
        }
        Ok(channels)
    }

    /// Stores the next revision of a channel.
    ///
    /// # Errors
    /// Fails with [`Error::Exists`] if another change was faster, or if the store fails.
    pub async fn set_channel(&self, job: &str, name: &str, channel: &Channel) -> Result<(), Error> {
        let json = serde_json::to_vec(&channel.choice).expect("a choice always serializes to JSON");
        let object = self.channel_object(job, name, channel.revision)?;
        self.store().create(&object, json.len() as u64, io::Cursor::new(json)).await.map(drop)
    }

    pub(crate) fn channel_object(
        &self,
        job: &str,
        name: &str,
        revision: u64,
    ) -> Result<String, Error> {
        Ok(format!("{}/{PREFIX}{name}.{revision:010}.json", self.job_dir(job)?))
    }

    /// Returns the life that is served while no channel is set. `newest` is the newest ownership.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn default_life(&self, job: &str, newest: &Ownership) -> Result<String, Error> {
        match &newest.served_life {
            Some(life) if self.servable(job, life, |_| true).await?.is_some() => Ok(life.clone()),
            _ => Ok(newest.life.clone()),
        }
    }

    /// Returns the checkpoint that `choice` stands for now, if there is one.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or a pinned checkpoint is missing.
    pub async fn served(&self, job: &str, choice: &Choice) -> Result<Option<Manifest>, Error> {
        match choice.pin() {
            Some(name) => self.manifest(job, &name).await.map(Some),
            None => self.servable(job, &choice.life, |_| true).await,
        }
    }

    /// Returns the newest checkpoint of `life` that is not withheld and that `accept` accepts.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn servable(
        &self,
        job: &str,
        life: &str,
        accept: impl Fn(&Manifest) -> bool,
    ) -> Result<Option<Manifest>, Error> {
        let newest = self.newest_ownership(job).await?;
        let ownership =
            self.find_ownership(job, newest, |ownership| ownership.life == life).await?;
        let mut history = History::new(self, job, ownership).await?;
        while let Some((_, manifest)) = history.next_servable().await? {
            let found = manifest.ok().filter(|manifest| manifest.life == life && accept(manifest));
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}
