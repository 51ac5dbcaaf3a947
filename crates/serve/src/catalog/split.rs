//! Builds the editions of one server of a group, which then decides when to serve them.
//!
//! The vectors need the peers' rows. The server therefore listens, and puts its models in service,
//! before it has any vector.

use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_predict::recommend::{Catalog, Index, checksum};
use downpour_predict::{Error, Predictor, Result};

use super::{Updater, invalid, read_again};
use crate::group::{Edition, Group};
use crate::server::Indexes;

/// How long a peer may have another catalog before that counts as an error.
const DIFFERENCE_TIME_MAX: Duration = Duration::from_secs(5);

/// The version in service of each model.
type Models = [Option<Arc<Predictor>>];

/// What the updater of a group's server remembers besides the catalog.
#[derive(Default)]
pub(super) struct Split {
    /// What the peers call the catalog.
    name: String,
    /// The indexes that were built last.
    indexes: Indexes,
    /// Since when a peer has had another catalog.
    differs_since: Option<Instant>,
}

impl Split {
    pub(super) fn new(catalog: &Catalog, models: usize) -> Self {
        Self { name: name_of(catalog), indexes: vec![None; models], differs_since: None }
    }
}

impl Updater {
    /// Applies the changes of the files and the models. A result is true if it has done any work.
    pub(super) fn update_in_group(&mut self, group: &Group) -> Vec<Result<bool>> {
        let models =
            self.server.models.iter().map(|served| Some(served.current()?.predictor.clone()));
        let models = Vec::from_iter(models);
        let catalog_result = self.build_new_catalog(group, &models);
        let models_result =
            self.build(group, &models, self.catalog.clone(), self.split.name.clone());
        group.finish_attempt(versions(&models), &self.split.name);
        vec![catalog_result, models_result, self.compare_with_peers(group)]
    }

    fn build_new_catalog(&mut self, group: &Group, models: &Models) -> Result<bool> {
        let attempt = (self.catalog.latest_revision()?, versions(models));
        if attempt.0 == self.catalog.revision() || self.refused.as_ref() == Some(&attempt) {
            return Ok(false);
        }
        let catalog = read_again(&self.server)?;
        let name = name_of(&catalog);
        let result = self.build(group, models, catalog, name);
        if result.as_ref().is_err_and(|error| !matches!(error, Error::Unavailable(_))) {
            self.refused = Some(attempt);
        }
        result
    }

    /// Offers the group an edition of `models` and `catalog`, unless it was the last one.
    fn build(
        &mut self,
        group: &Group,
        models: &Models,
        catalog: Arc<Catalog>,
        name: String,
    ) -> Result<bool> {
        let mut indexes = self.split.indexes.clone();
        let mut has_changed = false;
        for (position, (model, index)) in models.iter().zip(&mut indexes).enumerate() {
            let Some(model) = model else { continue };
            let is_current = |index: &Index| {
                Arc::ptr_eq(index.model(), model) && Arc::ptr_eq(index.catalog(), &catalog)
            };
            if !index.as_ref().is_some_and(is_current) {
                let share = group.share(position, model, &catalog, &name);
                let built = Index::in_group(model.clone(), catalog.clone(), index.as_ref(), share);
                *index = Some(built?);
                has_changed = true;
            }
        }
        if has_changed {
            let edition = Edition { catalog: name.clone(), indexes: indexes.clone() };
            group.add_edition(&self.server, edition);
        }
        self.catalog = catalog;
        self.split.name = name;
        self.split.indexes = indexes;
        Ok(has_changed)
    }

    /// Fails if a peer has had another catalog for longer than an update should take.
    fn compare_with_peers(&mut self, group: &Group) -> Result<bool> {
        let Some(difference) = group.other_catalog() else {
            self.split.differs_since = None;
            return Ok(false);
        };
        let since = self.split.differs_since.get_or_insert_with(Instant::now);
        match since.elapsed() < DIFFERENCE_TIME_MAX {
            true => Ok(false),
            false => Err(invalid(difference)),
        }
    }
}

fn name_of(catalog: &Catalog) -> String {
    format!("catalog {:016x} of {} items", checksum(catalog), catalog.items().num_rows())
}

fn versions(models: &Models) -> Vec<Option<String>> {
    models.iter().map(|model| Some(model.as_ref()?.qualified_version())).collect()
}
