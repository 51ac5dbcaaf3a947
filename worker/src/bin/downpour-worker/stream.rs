//! The options with which `train` reads a stream.

use std::time::Duration;

use anyhow::{bail, ensure};
use clap::ValueEnum;
use downpour::{Paths, Start, StreamOptions, Streaming};
use downpour_data::stream::is_topic;
use serde::{Deserialize, Serialize};

use crate::options::{Options, Usage};

/// What a worker does at the end of a stream.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StreamMode {
    /// Wait for new records
    Follow,
    /// Train what is new since the job's last run, and exit
    CatchUp,
}

impl Options {
    /// Returns the training data if it is a stream.
    pub(crate) fn stream_paths(&self) -> anyhow::Result<Option<Paths>> {
        let paths = self.train.as_deref().unwrap_or_default();
        let options = self.streaming()?;
        if self.stream.is_none() && !paths.iter().any(|path| is_topic(path)) {
            let problem = "the options for streams need --stream, or a Kafka topic in --train";
            ensure!(options == Streaming::default(), Usage(problem.into()));
            return Ok(None);
        }
        let [path] = paths else { bail!(Usage("a stream needs exactly one --train path".into())) };
        Ok(Some(downpour::stream(path, options)))
    }

    fn streaming(&self) -> anyhow::Result<Streaming> {
        let default = Streaming::default();
        let start = match self.start.as_deref() {
            None | Some("earliest") => Start::Earliest,
            Some("latest") => Start::Latest,
            Some(time) => Start::Time(humantime::parse_rfc3339_weak(time).map_err(|_| {
                Usage("--start must be earliest, latest or a time like 2026-12-01T00:00:00Z".into())
            })?),
        };
        let properties = self.kafka_property.iter().flatten().map(|property| {
            let pair = property.split_once('=').map(|(name, value)| (name.into(), value.into()));
            pair.ok_or_else(|| Usage("--kafka-property must have the form NAME=VALUE".into()))
        });
        for (flag, share) in [("--max-malformed", self.max_malformed), ("--min-auc", self.min_auc)]
        {
            let is_valid = share.is_none_or(|share| (0.0..=1.0).contains(&share));
            ensure!(is_valid, Usage(format!("{flag} must be between 0 and 1")));
        }
        Ok(Streaming {
            source: StreamOptions {
                start,
                properties: properties.collect::<Result<_, _>>()?,
                schema_registry: self.schema_registry.clone(),
                skip_rewrites: self.skip_rewrites.unwrap_or(false),
            },
            follow: self.stream != Some(StreamMode::CatchUp),
            max_delay: duration(self.max_delay.as_deref(), "--max-delay", default.max_delay)?,
            max_malformed: self.max_malformed.unwrap_or(default.max_malformed),
            window: duration(self.window.as_deref(), "--window", default.window)?,
            max_log_loss: self.max_log_loss,
            min_auc: self.min_auc,
        })
    }
}

fn duration(text: Option<&str>, flag: &str, default: Duration) -> Result<Duration, Usage> {
    let parsed = text.map_or(Ok(default), humantime::parse_duration).ok();
    let invalid = || Usage(format!("{flag} must be a time such as 500ms or 5m"));
    parsed.filter(|duration| !duration.is_zero()).ok_or_else(invalid)
}
