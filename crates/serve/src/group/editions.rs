//! Decides which edition one server of a group recommends from, and searches it for the peers.
//!
//! An edition is one catalog with one version of each model. Editions enter service and expire by
//! the rules of [`Versions`]. They lag behind the versions that score, because their vectors can be
//! computed only once the group serves a version's rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use downpour_predict::recommend::{Catalog, Index, Share};
use downpour_predict::{Placement, Predictor};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Group;
use super::link::Health;
use super::messages::{CatalogStatus, SearchRequest, SearchResponse};
use super::search::Searcher;
use super::versions::{Peer, Versions};
use crate::config::Config;
use crate::error::{Error, Result, quote};
use crate::server::{Indexes, Server};

/// The indexes of all models for one catalog.
pub(crate) struct Edition {
    /// The name of the catalog, which depends only on its contents.
    pub(crate) catalog: String,
    pub(crate) indexes: Indexes,
}

impl Edition {
    fn name(&self) -> String {
        let models = self.indexes.iter().flatten().map(|index| index.model().qualified_version());
        format!("{} with {}", self.catalog, Vec::from_iter(models).join(" and "))
    }

    fn index(&self, position: usize, version: &str) -> Option<&Index> {
        let index = self.indexes.get(position)?.as_ref()?;
        (index.model().qualified_version() == version).then_some(index)
    }
}

/// What the catalog's thread has worked on last.
struct Attempt {
    versions: Vec<Option<String>>,
    /// Empty before the first attempt.
    catalog: String,
}

pub(super) struct Editions {
    has_catalog: bool,
    held: Mutex<Versions<Arc<Edition>>>,
    attempt: Mutex<Attempt>,
    /// The peers' searches have threads of their own, because those of requests wait for peers.
    threads: Arc<Semaphore>,
    has_joined: AtomicBool,
}

impl Editions {
    pub(super) fn new(config: &Config, placement: Placement, models: usize) -> Self {
        Self {
            has_catalog: !config.catalog.is_empty(),
            held: Versions::new(placement).into(),
            attempt: Attempt { versions: vec![None; models], catalog: String::new() }.into(),
            threads: Semaphore::new(config.threads).into(),
            has_joined: AtomicBool::new(false),
        }
    }

    fn all(&self) -> Vec<Arc<Edition>> {
        let held = self.held.lock();
        held.report().held.iter().filter_map(|name| held.get(name).cloned()).collect()
    }

    /// Returns a version that an edition still uses, although it may no longer score requests.
    pub(super) fn model(&self, position: usize, version: &str) -> Option<Arc<Predictor>> {
        self.all()
            .iter()
            .find_map(|edition| Some(edition.index(position, version)?.model().clone()))
    }
}

impl Group {
    /// Returns this server's share of a catalog that has `name`, for the model at `position`.
    pub(crate) fn share(
        &self,
        position: usize,
        model: &Predictor,
        catalog: &Catalog,
        name: &str,
    ) -> Share {
        let searcher = Searcher {
            peers: self.peers.clone(),
            model: position,
            version: model.qualified_version().into(),
            catalog: name.into(),
            items: catalog.items().num_rows(),
        };
        Share { placement: self.placement(), others: Arc::new(searcher) }
    }

    /// Runs `action` on the editions, with what the live peers have reported of theirs.
    fn with_editions<R>(
        &self,
        action: impl FnOnce(&mut Versions<Arc<Edition>>, &[Peer]) -> R,
    ) -> R {
        let mut editions = self.editions.held.lock();
        self.with_peers(
            |status| status.catalog.as_ref().map(|catalog| &catalog.editions),
            |peers| action(&mut editions, peers),
        )
    }

    /// Offers an edition to the peers, and serves it once they have it too.
    pub(crate) fn add_edition(&self, server: &Server, edition: Edition) {
        let name = edition.name();
        let replaced = self.editions.held.lock().add(name, edition.into(), Instant::now());
        drop(replaced);
        self.step_editions(server);
    }

    pub(super) fn step_editions(&self, server: &Server) {
        let dropped = self.with_editions(|editions, peers| {
            let step = editions.step(peers, Instant::now());
            // The lock keeps two editions from being published in the wrong order.
            if let Some(edition) = step.entered {
                crate::indexes::publish(server, edition.indexes.clone());
            }
            step.dropped
        });
        if !dropped.is_empty() {
            self.peers.runtime.spawn_blocking(move || drop(dropped));
        }
    }

    /// Records that the vectors of `versions` are computed, or cannot be.
    pub(crate) fn finish_attempt(&self, versions: Vec<Option<String>>, catalog: &str) {
        *self.editions.attempt.lock() = Attempt { versions, catalog: catalog.into() };
    }

    pub(super) fn catalog_status(&self) -> Option<CatalogStatus> {
        if !self.editions.has_catalog {
            return None;
        }
        let serving = self.versions.iter().map(|versions| versions.lock().report().serving);
        let serving = Vec::from_iter(serving);
        let attempt = self.editions.attempt.lock();
        let is_computing = attempt.versions != serving;
        let name = attempt.catalog.clone();
        drop(attempt);
        Some(CatalogStatus { editions: self.editions.held.lock().report(), name, is_computing })
    }

    /// Returns true while this server or a live peer computes the vectors of a new version. If the
    /// others moved on meanwhile, the group might never have all vectors of one version.
    pub(crate) fn is_computing_vectors(&self) -> bool {
        let is_computing = |status: &CatalogStatus| status.is_computing;
        self.catalog_status().as_ref().is_some_and(is_computing)
            || self.peers.others().any(|link| match &**link.health.load() {
                Health::Live(status) => status.catalog.as_ref().is_some_and(is_computing),
                _ => false,
            })
    }

    /// Describes a live peer whose catalog differs from this server's, if there is one.
    pub(crate) fn other_catalog(&self) -> Option<String> {
        let own = self.editions.attempt.lock().catalog.clone();
        self.peers.others().find_map(|link| {
            let health = link.health.load_full();
            let Health::Live(status) = &*health else { return None };
            let theirs = &status.catalog.as_ref()?.name;
            (*theirs != own && !theirs.is_empty() && !own.is_empty()).then(|| {
                format!(
                    "{link} has {theirs}, but server {} has {own}; give all servers the same \
                     --catalog",
                    self.placement().member()
                )
            })
        })
    }

    /// Explains why no edition is in service.
    pub(crate) fn catalog_obstacle(&self) -> String {
        let missing = self.with_editions(|editions, peers| editions.missing_slices(peers));
        match (self.other_catalog(), missing.first()) {
            (Some(difference), _) => format!("waiting for the same catalog: {difference}"),
            (None, Some(slice)) => format!("waiting for the vectors of slice {slice}"),
            (None, None) => "waiting for the vectors of the catalog; the log has any errors".into(),
        }
    }

    /// Checks that this server has its vectors of the editions that the group serves.
    pub(crate) fn check_vectors(&self, server: &Server) -> std::result::Result<(), String> {
        // Without the peers' rows, a server has done all that it can.
        let lacks_rows = server.models.iter().any(|served| served.current().is_none());
        let Editions { has_catalog, has_joined, .. } = &self.editions;
        if !has_catalog || lacks_rows || has_joined.load(Ordering::Relaxed) {
            return Ok(());
        }
        if !self.with_editions(|editions, peers| editions.has_joined(peers, Instant::now())) {
            return Err(self.catalog_obstacle());
        }
        has_joined.store(server.has_all_models(), Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn search(&self, request: SearchRequest) -> Result<SearchResponse> {
        self.check_caller(&request.caller)?;
        let SearchRequest { model, version, catalog, slices, searches, .. } = request;
        let mut editions = self.editions.all();
        editions.retain(|edition| edition.catalog == catalog);
        let has_catalog = !editions.is_empty();
        editions.retain(|edition| edition.index(model as usize, &version).is_some());
        let Some(edition) = editions.pop() else {
            let own = self.editions.attempt.lock().catalog.clone();
            let message = match has_catalog || own == catalog || own.is_empty() {
                true => format!("it does not have the vectors of version {}", quote(&version)),
                false => format!("it has {own}, not {}", quote(&catalog)),
            };
            return Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, message));
        };
        let thread = self.editions.threads.clone().acquire_owned().await;
        let search = move || -> Result<SearchResponse> {
            let _thread = thread;
            let index = edition.index(model as usize, &version);
            let index = index.ok_or_else(|| Error::internal("the edition has lost its index"))?;
            let found =
                index.search_slices(&slices, searches.into_iter().map(Into::into).collect())?;
            Ok(SearchResponse { found: found.into_iter().map(Into::into).collect() })
        };
        tokio::task::spawn_blocking(search).await.map_err(Error::internal)?
    }
}
