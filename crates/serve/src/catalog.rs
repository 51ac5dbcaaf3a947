//! Keeps the indexes of all models up to date with the catalog's files and with new checkpoints.

mod split;

use std::sync::Arc;
use std::time::Duration;

use downpour_predict::recommend::{Catalog, Index};
use downpour_predict::{Error, Result};
use tracing::warn;

use self::split::Split;
use crate::indexes::{announce, store};
use crate::server::{Indexes, Served, Server};

/// Time spent on older vectors before the files and the models are checked again.
const REFRESH_SLICE: Duration = Duration::from_millis(500);

pub(crate) struct Updater {
    server: Arc<Server>,
    catalog: Arc<Catalog>,
    /// The revision of the files and the versions of the models that did not fit each other.
    refused: Option<(u64, Vec<Option<String>>)>,
    /// The errors of the previous round, which are not logged again.
    errors: Vec<String>,
    /// Empty outside of a group.
    split: Split,
}

impl Updater {
    /// Reads the catalog and puts its indexes in service, which a group does later. It blocks.
    pub(crate) fn new(server: Arc<Server>) -> Result<Self> {
        let catalog = read(&server)?;
        if server.group.is_some() {
            let split = Split::new(&catalog, server.models.len());
            store(&server, vec![None; server.models.len()]);
            return Ok(Self { server, catalog, refused: None, errors: Vec::new(), split });
        }
        let models = server.models.iter().map(Served::current);
        let indexes = models.map(|model| {
            model
                .map(|model| Index::new(model.predictor.clone(), catalog.clone(), None))
                .transpose()
        });
        let indexes = indexes.collect::<Result<_>>()?;
        let split = Split::default();
        let mut updater =
            Self { server, catalog: catalog.clone(), refused: None, errors: Vec::new(), split };
        updater.publish(catalog, indexes);
        Ok(updater)
    }

    /// Applies changes until the server stops. It blocks.
    pub(crate) fn run(mut self) {
        let server = self.server.clone();
        while !server.node.shutdown.token().is_cancelled() {
            let results = match &server.group {
                Some(group) => self.update_in_group(group),
                None => self.update_alone(),
            };
            let is_busy = results.iter().any(|result| matches!(result, Ok(true)));
            let errors = results.into_iter().filter_map(|result| Some(result.err()?.to_string()));
            let errors = Vec::from_iter(errors);
            server.metrics.catalog_errors.inc_by(errors.len() as u64);
            for error in errors.iter().filter(|error| !self.errors.contains(error)) {
                warn!(error, "cannot update the items; the current ones stay in service");
            }
            self.errors = errors;
            if !is_busy {
                std::thread::sleep(Duration::from_millis(server.config.poll_ms));
            }
        }
    }

    fn update_alone(&mut self) -> Vec<Result<bool>> {
        let mut results = vec![self.update_catalog()];
        results.extend((0..self.server.models.len()).map(|model| self.update_model(model)));
        results
    }

    /// Returns true if the catalog has changed. All models must accept it.
    fn update_catalog(&mut self) -> Result<bool> {
        let indexes = self.server.indexes.load_full();
        let versions = indexes.iter().map(|index| Some(index.as_ref()?.model().version().into()));
        let attempt = (self.catalog.latest_revision()?, versions.collect());
        if attempt.0 == self.catalog.revision() || self.refused.as_ref() == Some(&attempt) {
            return Ok(false);
        }
        let catalog = read_again(&self.server)?;
        let update =
            |index: &Index| Index::new(index.model().clone(), catalog.clone(), Some(index));
        let updated = indexes.iter().map(|index| index.as_ref().map(update).transpose());
        let updated =
            updated.collect::<Result<_>>().inspect_err(|_| self.refused = Some(attempt))?;
        self.publish(catalog, updated);
        Ok(true)
    }

    /// Moves a model's index to its current version, or refreshes it. Returns true if it did.
    fn update_model(&self, model: usize) -> Result<bool> {
        let Some(current) = self.server.models[model].current() else { return Ok(false) };
        let mut indexes = Indexes::clone(&self.server.indexes.load());
        let mut index = match indexes[model].take() {
            Some(index) if !Arc::ptr_eq(index.model(), &current.predictor) => {
                Index::new(current.predictor.clone(), self.catalog.clone(), Some(&index))?
            }
            None => Index::new(current.predictor.clone(), self.catalog.clone(), None)?,
            Some(index) if index.is_fresh() => return Ok(false),
            Some(index) => index,
        };
        // A small catalog is thus entirely fresh when a version enters service.
        index.refresh(REFRESH_SLICE)?;
        indexes[model] = Some(index);
        store(&self.server, indexes);
        Ok(true)
    }

    fn publish(&mut self, catalog: Arc<Catalog>, indexes: Indexes) {
        store(&self.server, indexes);
        announce(&self.server, &catalog);
        self.catalog = catalog;
    }
}

/// Reads files that have changed.
fn read_again(server: &Server) -> Result<Arc<Catalog>> {
    let catalog = read(server)?;
    if catalog.items().num_rows() == 0 {
        return Err(invalid("it has no items; write it again".into()));
    }
    Ok(catalog)
}

fn read(server: &Server) -> Result<Arc<Catalog>> {
    let catalog = Catalog::read(&server.config.catalog, server.config.catalog_id.as_deref())?;
    for column in &server.config.attribute {
        catalog
            .column(column)
            .map_err(|problem| invalid(format!("{problem}; check --attribute")))?;
    }
    Ok(catalog.into())
}

fn invalid(problem: String) -> Error {
    Error::Model { object: "--catalog".into(), problem }
}
