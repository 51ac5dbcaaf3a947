//! `psctl model`

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::channel::{self, Channel, Choice, LIVE};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Location;
use downpour_model::claims::require_finished;
use downpour_model::properties::DESCRIPTION;
use downpour_predict::export::stored_graph;
use serde::Serialize;

use super::checkpoint::find;
use crate::cli::{Confirm, unix_ms};
use crate::output::{self, Format, Row};

const NOT_SET: &str = "the job has no channel yet, so no checkpoint is served; the first approved \
    checkpoint sets `live`, and so does `psctl model promote`";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the version that each channel serves
    #[command(after_help = "\
Examples:
  psctl model status s3://models/ctr ctr

A model server with --follow obeys one channel, by default `live`. The first checkpoint that may \
be served sets `live`, and after that only `psctl model` changes it. Another channel serves what \
`live` does until it is set.")]
    Status(Place),
    /// Serve the job's current model, and each of its checkpoints once it is approved
    #[command(after_help = "\
Examples:
  psctl model promote s3://models/ctr ctr --channel canary
  psctl model promote s3://models/ctr ctr

Run this to release a model that has started fresh or was restored in place of another, or to \
end a pin.")]
    Promote(Target),
    /// Serve one checkpoint, and keep it from retention
    #[command(after_help = "\
Examples:
  psctl model pin s3://models/ctr ctr
  psctl model pin s3://models/ctr ctr --checkpoint 20261121T201500-123-0badcafe

The quality limit does not apply to a checkpoint that you name.")]
    Pin {
        #[command(flatten)]
        target: Target,
        /// Checkpoint name, or `best` [default: the one that the channel serves]
        #[arg(long, value_name = "NAME")]
        checkpoint: Option<String>,
    },
    /// Pin an earlier checkpoint
    #[command(after_help = "\
Examples:
  psctl model rollback s3://models/ctr ctr
  psctl model rollback s3://models/ctr ctr --before 2h
  psctl model rollback s3://models/ctr ctr --release

Training goes on. To return the job itself to a checkpoint, use `psctl checkpoint restore`.")]
    Rollback {
        #[command(flatten)]
        target: Target,
        /// Take the last checkpoint before this UTC time or age [default: before the served one]
        #[arg(long, value_name = "TIME", value_parser = unix_ms)]
        before: Option<u64>,
        /// Return to the model that the channel had before its current one
        #[arg(long)]
        release: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Place {
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix
    location: Location,
    /// Name of the job
    job: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    #[command(flatten)]
    place: Place,
    /// The channel to change
    #[arg(long, value_name = "NAME", default_value = LIVE, value_parser = channel::parse_name)]
    channel: String,
    #[command(flatten)]
    confirm: Confirm,
}

/// What a channel serves.
#[derive(Serialize)]
struct Status {
    channel: String,
    version: Option<String>,
    life: String,
    pinned: bool,
    /// Whether the life is the one that the job last saved or restored.
    current: bool,
}

impl Row for Status {
    const TITLES: &'static [&'static str] = &["CHANNEL", "VERSION", "LIFE", "STATE"];

    fn cells(&self) -> Vec<String> {
        let state = match (self.pinned, self.current) {
            (true, _) => "pinned",
            (false, true) => "following",
            (false, false) => "the job has another model, which is not promoted",
        };
        let version = self.version.clone().unwrap_or_else(|| "none".into());
        vec![self.channel.clone(), version, self.life.chars().take(8).collect(), state.into()]
    }
}

/// The channels of a job.
struct Channels {
    repository: Repository,
    job: String,
    current_life: String,
    all: BTreeMap<String, Channel>,
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        let (target, rows) = match &self {
            Self::Status(place) => {
                return output::list(format, &Channels::read(place).await?.list().await?);
            }
            Self::Promote(target) | Self::Pin { target, .. } | Self::Rollback { target, .. } => {
                let channels = Channels::read(&target.place).await?;
                let manifest = Box::pin(self.choose(&channels, target)).await?;
                (target, [Box::pin(channels.set(target, manifest, &self)).await?])
            }
        };
        if target.confirm.dry_run {
            print_status!("channel {} was not changed, because of --dry-run", target.channel);
        }
        output::list(format, &rows)
    }

    /// Returns the checkpoint that the channel serves after this command.
    async fn choose(&self, channels: &Channels, target: &Target) -> anyhow::Result<Manifest> {
        let Channels { repository, job, current_life, .. } = channels;
        let choice = || channels.choice(&target.channel).context(NOT_SET);
        let served = async || {
            repository.served(job, choice()?).await?.context("the channel serves no checkpoint")
        };
        match self {
            Self::Status(_) | Self::Pin { checkpoint: None, .. } => served().await,
            Self::Pin { checkpoint: Some(name), .. } => {
                Ok(find(&target.place.location, job, Some(name)).await?.1.manifest)
            }
            Self::Promote(_) => repository.servable(job, current_life, |_| true).await?.context(
                "no checkpoint of the job's current model has passed its quality limit; wait for \
                 that, or run `psctl checkpoint accept`",
            ),
            Self::Rollback { before, release, .. } => {
                let choice = choice()?;
                let (life, end) = if *release {
                    let life = choice.previous_life.as_ref();
                    (life.context("the channel has no earlier model; omit --release")?, None)
                } else {
                    (&choice.life, Some(served().await?.checkpoint))
                };
                let is_earlier = |manifest: &Manifest| match before {
                    Some(before) => manifest.created_ms < *before,
                    None => end.as_ref().is_none_or(|end| manifest.checkpoint < *end),
                };
                repository.servable(job, life, is_earlier).await?.context(
                    "the model has no such earlier checkpoint; choose one of `psctl checkpoint \
                     list`, and pin it",
                )
            }
        }
    }
}

impl Channels {
    async fn read(Place { location, job }: &Place) -> anyhow::Result<Self> {
        let (repository, latest) = Box::pin(find(location, job, None)).await?;
        let current_life = latest.manifest.life;
        let all = repository.channels(job).await?;
        Ok(Self { repository, job: job.clone(), current_life, all })
    }

    fn choice(&self, name: &str) -> Option<&Choice> {
        self.all.get(name).or_else(|| self.all.get(LIVE)).map(|channel| &channel.choice)
    }

    fn status(&self, name: &str, choice: &Choice, served: Option<Manifest>) -> Status {
        Status {
            channel: name.into(),
            version: served.map(|manifest| manifest.checkpoint.to_string()),
            life: choice.life.clone(),
            pinned: choice.pinned.is_some(),
            current: choice.life == self.current_life,
        }
    }

    async fn list(&self) -> anyhow::Result<Vec<Status>> {
        ensure!(!self.all.is_empty(), NOT_SET);
        let mut rows = Vec::new();
        for (name, Channel { choice, .. }) in &self.all {
            rows.push(self.status(name, choice, self.repository.served(&self.job, choice).await?));
        }
        Ok(rows)
    }

    async fn set(
        &self,
        target: &Target,
        manifest: Manifest,
        command: &Command,
    ) -> anyhow::Result<Status> {
        let name = &target.channel;
        let before = self.choice(name);
        self.check(&manifest, before).await?;
        let replaced = before.map(|before| &before.life).filter(|life| **life != manifest.life);
        let is_pinned = !matches!(command, Command::Promote(_));
        // A repeated rollback must not bring the bad release back.
        let is_taken_back = matches!(command, Command::Rollback { release: true, .. });
        let choice = Choice {
            life: manifest.life.clone(),
            pinned: is_pinned.then(|| manifest.checkpoint.to_string()),
            previous_life: replaced
                .or_else(|| before?.previous_life.as_ref())
                .filter(|_| !is_taken_back)
                .cloned(),
        };
        let revision = self.all.get(name).map_or(0, |channel| channel.revision) + 1;
        let channel = Channel { revision, choice };
        if !target.confirm.dry_run {
            let reference = self.repository.protect(&manifest).await?;
            let stored = self.repository.set_channel(&self.job, name, &channel).await;
            reference.release().await;
            if let Err(StoreError::Exists(_)) = stored {
                bail!("channel {name} was changed in the meantime; see `psctl model status`");
            }
            stored?;
        }
        Ok(self.status(name, &channel.choice, Some(manifest)))
    }

    /// Fails if servers could not load `manifest`, and says how its inputs differ from `before`.
    async fn check(&self, manifest: &Manifest, before: Option<&Choice>) -> anyhow::Result<()> {
        let Self { repository, job, .. } = self;
        let object = format!("checkpoint {}", manifest.checkpoint);
        require_finished(&object, &manifest.claims)?;
        repository.check_files(manifest).await?;
        let Some(before) = before else { return Ok(()) };
        // A damaged version must not keep an operator from leaving it.
        let Ok(Some(served)) = repository.served(job, before).await else { return Ok(()) };
        // Servers may have the network from an export.
        let needs_network = matches!(stored_graph(repository, &served).await, Ok(Some(_)));
        ensure!(
            !needs_network || stored_graph(repository, manifest).await?.is_some(),
            "{object} has no network; call job.export, or job.fit on a stream, and wait for the \
             next checkpoint"
        );
        let models =
            DESCRIPTION.get(&served.properties)?.zip(DESCRIPTION.get(&manifest.properties)?);
        for difference in models.iter().flat_map(|(old, new)| old.differences(new)) {
            print_status!("compared with the served model, {difference}");
        }
        Ok(())
    }
}
