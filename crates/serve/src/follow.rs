//! Puts new checkpoints of a job in service, unless an operator has pinned a version.

use std::sync::Arc;
use std::time::Duration;

use downpour_predict::{Follower, Predictor};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use crate::error::{Error, Result, quote};
use crate::server::{Served, Server};

pub(crate) enum Command {
    List,
    /// Pins a version, or else the one that is being served.
    Pin(Option<String>),
    RollBack,
    Unpin,
}

/// A command, and the channel for the state after it.
pub(crate) type Order = (Command, oneshot::Sender<Result<Value>>);

pub(crate) struct Versions {
    server: Arc<Server>,
    /// The position among the server's models.
    position: usize,
    follower: Follower,
    /// The export of `--model`, which can be pinned even after its checkpoint is deleted.
    base: Option<Arc<Predictor>>,
    /// The version from which the follower continues.
    followed: Option<Arc<Predictor>>,
    pinned: bool,
    /// The previous error of a poll, which is not logged again.
    last_error: Option<String>,
}

impl Versions {
    pub(crate) fn new(
        server: Arc<Server>,
        position: usize,
        follower: Follower,
        base: Option<Arc<Predictor>>,
    ) -> Self {
        let followed = base.clone();
        Self { server, position, follower, followed, base, pinned: false, last_error: None }
    }

    fn served(&self) -> &Served {
        &self.server.models[self.position]
    }

    /// Polls for checkpoints, and executes `orders` between the polls.
    pub(crate) async fn run(mut self, mut orders: mpsc::Receiver<Order>) {
        let interval = Duration::from_millis(self.server.config.poll_ms);
        loop {
            if !self.pinned {
                self.served().metrics.following.set(1);
                self.poll().await;
            }
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                Some((command, reply)) = orders.recv() => drop(reply.send(self.execute(command).await)),
            }
        }
    }

    async fn poll(&mut self) {
        match self.follower.poll().await {
            Ok(newer) => {
                self.last_error = None;
                if let Some(predictor) = newer {
                    self.followed = Some(predictor.clone());
                    self.server.publish(self.position, predictor);
                }
            }
            Err(error) => {
                self.served().metrics.follow_errors.inc();
                let error = error.to_string();
                if self.last_error.as_ref() != Some(&error) {
                    warn!(
                        model = self.served().name,
                        error, "cannot update the model; the current version stays in service"
                    );
                }
                self.last_error = Some(error);
            }
        }
    }

    async fn execute(&mut self, command: Command) -> Result<Value> {
        let serving = |served: &Served| served.current().map(|model| model.version().to_owned());
        let current =
            serving(self.served()).ok_or_else(|| conflict("no version is in service yet"));
        let mut versions = None;
        match command {
            Command::List => versions = Some(self.list().await?),
            Command::Pin(Some(version)) => self.pin(&version).await?,
            Command::Pin(None) => self.pin(&current?).await?,
            Command::RollBack => {
                let current = current?;
                let previous = match self.follower.previous(&current).await.map_err(unreadable)? {
                    Some(previous) => Some(previous),
                    // This leaves the export and the earlier lives of the job.
                    None => self.list().await?.into_iter().rfind(|version| *version < current),
                };
                let none =
                    || conflict(format!("there is no checkpoint before {}", quote(&current)));
                self.pin(&previous.ok_or_else(none)?).await?;
            }
            Command::Unpin => {
                self.pinned = false;
                info!("unpinned");
                let is_other = |predictor: &Arc<Predictor>| {
                    current.ok().as_deref() != Some(predictor.version())
                };
                if let Some(predictor) = self.followed.clone().filter(is_other) {
                    self.server.publish(self.position, predictor);
                }
                self.poll().await;
            }
        }
        let mut state = json!({"serving": serving(self.served()), "pinned": self.pinned});
        if let Some(versions) = versions {
            state["versions"] = versions.into();
        }
        Ok(state)
    }

    /// Returns the versions that can be pinned, oldest first.
    async fn list(&mut self) -> Result<Vec<String>> {
        let mut versions = self.follower.versions().await.map_err(unreadable)?;
        versions.extend(self.base.as_ref().map(|base| base.version().to_owned()));
        // The names of checkpoints sort by time.
        versions.sort();
        versions.dedup();
        Ok(versions)
    }

    /// Puts `version` in service and stops following. After an error, nothing has changed.
    pub(crate) async fn pin(&mut self, version: &str) -> Result<()> {
        if self.served().current().is_none_or(|model| model.version() != version) {
            let predictor = match self.base.clone().filter(|base| base.version() == version) {
                Some(base) => base,
                None => self.load(version).await?,
            };
            self.server.publish(self.position, predictor);
        }
        self.pinned = true;
        self.served().metrics.following.set(0);
        info!(version, "pinned");
        Ok(())
    }

    async fn load(&mut self, version: &str) -> Result<Arc<Predictor>> {
        let name = quote(version);
        let versions = self.list().await?;
        if !versions.iter().any(|known| known == version) {
            let newest = versions[versions.len().saturating_sub(10)..].join(", ");
            return Err(Error::not_found(format!("there is no version {name} among [{newest}]")));
        }
        let loaded = self.follower.go_to(version).await;
        let predictor =
            loaded.map_err(|error| conflict(format!("cannot load version {name}: {error}")))?;
        Ok(self.followed.insert(predictor).clone())
    }
}

fn unreadable(error: downpour_predict::Error) -> Error {
    Error::new(StatusCode::BAD_GATEWAY, error.to_string())
}

fn conflict(message: impl Into<String>) -> Error {
    Error::new(StatusCode::CONFLICT, message)
}
