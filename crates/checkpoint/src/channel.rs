//! Channels, which say what the model servers of a job serve (docs/internals/protocol.md 8.12).
//!
//! Each change of a channel is a new file beside the job's checkpoints, with a higher revision in
//! its name. Files are create-only, so only one of two concurrent changes succeeds. A job's
//! writer sets [`LIVE`] once, and only an operator changes a channel after that.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::history::History;
use crate::manifest::Manifest;
use crate::migration::{self, Document, Versioned};
use crate::name::CheckpointName;
use crate::repository::Repository;

/// The main channel. Any other one serves the same until it is set.
pub const LIVE: &str = "live";

const PREFIX: &str = "downpour-channel-";
const NAME_BYTES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// What a channel serves.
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
        let files = self.store().list_sizes(&self.job_dir(job)?).await?;
        let mut channels = self.channels_among(job, &files).await?;
        if !channels.contains_key(LIVE) {
            let implied = Box::pin(self.implied_live_channel(job, &files)).await?;
            channels.extend(implied.map(|channel| (LIVE.into(), channel)));
        }
        Ok(channels)
    }

    /// Returns the channels that have a file in a listing of the job's directory.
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
            let choice = migration::read(Document::Channel, &json).map_err(|mut bad| {
                if !bad.is_intact {
                    let cause = bad.problem;
                    bad.problem =
                        format!("is damaged ({cause}); delete this file, and set it again");
                }
                bad.in_object(self.store().full_name(&object))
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
        let json = serde_json::to_vec(&Versioned::new(&channel.choice))
            .expect("a choice always serializes to JSON");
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

    /// Returns the value of the channel `name`, or else that of [`LIVE`]. `None` means that no
    /// checkpoint is served.
    ///
    /// # Errors
    /// See [`Repository::channels`].
    pub async fn choice(&self, job: &str, name: &str) -> Result<Option<Choice>, Error> {
        let mut channels = self.channels(job).await?;
        let channel = channels.remove(name).or_else(|| channels.remove(LIVE));
        Ok(channel.map(|channel| channel.choice))
    }

    /// Sets [`LIVE`], unless it is set, to the first life with a checkpoint that may be served.
    ///
    /// That need not be the caller's life, because an earlier writer may have died after its
    /// manifest, or the checkpoints may have been copied here without their channels.
    ///
    /// # Errors
    /// Fails if the store does, or if an ownership record is damaged.
    pub async fn initialize_live(&self, job: &str) -> Result<(), Error> {
        let files = self.store().list_sizes(&self.job_dir(job)?).await?;
        if files.keys().any(|file| parse_file(file).is_some_and(|(name, _)| name == LIVE)) {
            return Ok(());
        }
        let implied = Box::pin(self.implied_live_channel(job, &files)).await?;
        let saved = self.list(job).await?.into_iter().filter_map(|(_, manifest)| manifest.ok());
        let implied = implied.into_iter().map(|channel| channel.choice.life);
        let lives = Vec::from_iter(implied.chain(saved.map(|manifest| manifest.life)));
        let mut tried = BTreeSet::new();
        for life in lives {
            if tried.insert(life.clone())
                && self.servable(job, &life, Manifest::is_whole).await?.is_some()
            {
                let channel = Channel { revision: 1, choice: Choice { life, ..Choice::default() } };
                return match self.set_channel(job, LIVE, &channel).await {
                    Err(Error::Exists(_)) => Ok(()),
                    stored => stored,
                };
            }
        }
        Ok(())
    }

    /// Returns the checkpoints, without their bases, from which a model server that starts now gets
    /// its version. Each comes with the name of a channel that needs it.
    ///
    /// Retention passes its `life`. It runs after every save, so this then skips the channels of
    /// other lives and does not look for lost files.
    pub(crate) async fn needed_by_channels(
        &self,
        job: &str,
        life: Option<&str>,
    ) -> Result<BTreeMap<CheckpointName, String>, Error> {
        let mut needed = BTreeMap::new();
        for (channel, Channel { choice, .. }) in self.channels(job).await? {
            let names = match choice.pin() {
                Some(pinned) => vec![pinned],
                None if life.is_some_and(|life| life != choice.life) => continue,
                None => self.needed_to_follow(job, &choice.life, life.is_none()).await?,
            };
            needed.extend(names.into_iter().map(|name| (name, channel.clone())));
        }
        Ok(needed)
    }

    async fn needed_to_follow(
        &self,
        job: &str,
        life: &str,
        checks_files: bool,
    ) -> Result<Vec<CheckpointName>, Error> {
        let mut history = self.history_of(job, life).await?;
        let mut needed = Vec::new();
        while let Some((name, manifest)) = history.next_servable().await? {
            let Some(manifest) = manifest.ok().filter(|manifest| manifest.life == life) else {
                continue;
            };
            // A server with the network of an export takes the newest one. Others go further back.
            let can_score = manifest.can_score();
            if !can_score && !needed.is_empty() {
                continue;
            }
            if checks_files {
                match self.check_files(&manifest).await {
                    Err(error) if error.is_damage() => continue,
                    checked => checked?,
                }
            }
            needed.push(name);
            needed.extend_from_slice(history.approvers());
            if can_score {
                break;
            }
        }
        Ok(needed)
    }

    async fn history_of<'a>(&'a self, job: &'a str, life: &str) -> Result<History<'a>, Error> {
        let newest = self.newest_ownership(job).await?;
        let ownership =
            self.find_ownership(job, newest, |ownership| ownership.life == life).await?;
        History::new(self, job, ownership).await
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
        let mut history = self.history_of(job, life).await?;
        while let Some((_, manifest)) = history.next_servable().await? {
            let found = manifest.ok().filter(|manifest| manifest.life == life && accept(manifest));
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}
