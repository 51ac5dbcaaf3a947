//! Reads who chose which item of a catalog, by the rules of training.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_array::RecordBatch;
use downpour_data::{Rows, Unlabeled, encode_from_file};
use downpour_engine::metrics::{Slicing, feature_for_unseen};
use downpour_features::{
    Chunk, Encoded, Encoder, Feature, FileSpec, KeySpec, LabelSpec, Schema, Source, Spec, Split,
};
use downpour_predict::recommend::Index;
use foldhash::HashMap;

use super::failed;
use crate::{Options, Result};

/// The names of the features that the IDs of the item and of the user become.
const ITEM: &str = "#item";
const USER: &str = "#user";

/// What identifies users and items in the data of one model.
pub(super) struct EventKeys<'a> {
    /// The schema of training, with one section for each key column.
    schema: Schema,
    id_column: &'a str,
    file: FileSpec,
    /// The features whose keys are items that the user has had.
    histories: Vec<usize>,
    /// The position in the catalog by the key of the ID, and by the key in a history.
    positions: [HashMap<u64, u32>; 2],
}

/// One pass over some data.
pub(super) struct EventReader<'a> {
    keys: &'a EventKeys<'a>,
    data: Unlabeled,
    encoder: Encoder,
    /// The indices of the encoder's features. The item is the first.
    user: Option<usize>,
    histories: Vec<usize>,
}

/// Consecutive rows of an [`EventReader`].
pub(super) struct EventRows<'a> {
    reader: &'a EventReader<'a>,
    pub(super) chunk: RecordBatch,
    pub(super) kept: Option<RecordBatch>,
    /// Those that meet the schema's condition, and the place of each in `chunk`.
    pub(super) encoded: Encoded,
    pub(super) places: Vec<usize>,
}

fn column_of(feature: &Feature) -> Option<&str> {
    matches!(feature.source, Source::Column { .. }).then(|| feature.columns()[0])
}

fn id_section(name: &str, column: &str) -> KeySpec {
    KeySpec { columns: column.into(), name: Some(name.into()), ..KeySpec::default() }
}

impl<'a> EventKeys<'a> {
    pub(super) fn new(
        index: &'a Index,
        user_columns: &[String],
        options: &Options,
    ) -> Result<Self> {
        let trained = index.model().training_schema();
        let schema = Schema::new(trained.spec().clone())?;
        let mut columns = schema.columns();
        columns.extend(schema.features().iter().flat_map(Feature::columns));
        let schema = schema.select(&Vec::from_iter(columns))?;
        let catalog = index.catalog();
        let id_column = catalog.id_column();
        let features = schema.features();
        let find = |wanted: &dyn Fn(&str) -> bool| {
            features.iter().position(|feature| column_of(feature).is_some_and(wanted))
        };
        // The model may know the items by another column than the catalog's IDs.
        let listed =
            find(&|own| own == id_column).or_else(|| find(&|own| catalog.column(own).is_ok()));
        let is_history = |&at: &usize| {
            column_of(&features[at]).is_some_and(|own| user_columns.iter().any(|name| name == own))
                && listed.is_some_and(|listed| features[listed].shares_keys_with(&features[at]))
        };
        let histories = (0..features.len()).filter(is_history).collect();
        let file = options.file.clone().unwrap_or_else(|| trained.spec().file.clone());
        let mut keys = Self { schema, id_column, file, histories, positions: Default::default() };
        let mut spec = keys.spec();
        spec.keys.extend(listed.map(|listed| keys.section(listed)));
        let items = Chunk::new(catalog.items().clone(), 1);
        let items =
            Encoder::new(Schema::new(spec)?).encode(&Split::whole("catalog").into(), &items)?;
        for (positions, own) in keys.positions.iter_mut().zip(&items.features) {
            for item in 0..items.rows() {
                positions.extend(own.row(item).iter().map(|&key| (key, item as u32)));
            }
        }
        Ok(keys)
    }

    pub(super) fn user_column(&self) -> Option<&str> {
        self.schema.spec().user.as_deref()
    }

    /// Returns the schema that reads only the item's ID.
    fn spec(&self) -> Spec {
        let Spec { missing, columns, .. } = self.schema.spec().clone();
        let keys = vec![id_section(ITEM, self.id_column)];
        Spec { dim: Some(1), missing, columns, keys, file: self.file.clone(), ..Spec::default() }
    }

    /// Returns a section with all keys of a feature, however many the model takes.
    fn section(&self, index: usize) -> KeySpec {
        let KeySpec { columns, raw, salt, separator, .. } = self.schema.spec().keys[index].clone();
        let Feature { name, table, .. } = self.schema.features()[index].clone();
        let (name, table) = (Some(name), Some(table));
        KeySpec { columns, name, table, raw, salt, separator, ..KeySpec::default() }
    }

    /// Opens data that must have the item's ID and the columns `required` and `keep`. It may lack
    /// the user, the histories, the label and the weights. `divisions` are the slices, and the
    /// column of the independent units.
    pub(super) fn open(
        &'a self,
        paths: &[String],
        required: &[String],
        keep: &[&str],
        divisions: Option<(&Slicing, Option<&str>)>,
    ) -> Result<EventReader<'a>> {
        let own = self.schema.spec();
        let columns = Vec::from_iter(self.schema.columns());
        let present = Unlabeled::present(paths, &self.schema, &self.file, &columns)?;
        let has = |column: &str| present.contains(&column);
        let mut spec = self.spec();
        spec.condition.clone_from(&own.condition);
        spec.weight = own.weight.clone().filter(|column| has(column));
        let label = own.labels.first().filter(|label| has(&label.column)).cloned();
        // A ranking objective would need the lists.
        let objective = |label: &LabelSpec| label.objective.filter(|objective| !objective.ranks());
        let label = label.map(|label| LabelSpec {
            optional: Some(true),
            loss_weight: None,
            objective: objective(&label),
            ..label
        });
        spec.labels.extend(label);
        spec.keys
            .extend(self.user_column().filter(|own| has(own)).map(|own| id_section(USER, own)));
        let features = self.schema.features();
        let histories = self.histories.iter().copied();
        let histories = Vec::from_iter(histories.filter(|&at| has(features[at].columns()[0])));
        let mut wanted = BTreeSet::from_iter(histories.iter().copied());
        if let Some((slicing, by)) = divisions {
            slicing.extend(&mut spec)?;
            // Without its user, each row is a request and a unit of its own.
            let by = by.filter(|&by| has(by) || Some(by) != self.user_column());
            by.into_iter().try_for_each(|column| spec.pass_through(column))?;
            for name in &slicing.features {
                wanted.insert(feature_for_unseen(&self.schema, name)?);
            }
        }
        wanted.retain(|&at| at < own.keys.len());
        spec.keys.extend(wanted.into_iter().map(|at| self.section(at)));
        let schema = Schema::new(spec)?;
        let find = |name: &str| schema.features().iter().position(|own| own.name == name);
        let user = find(USER);
        let histories = histories.iter().filter_map(|&at| find(&features[at].name)).collect();
        let mut inputs = schema.columns();
        inputs.extend(required.iter().map(String::as_str));
        let data = Unlabeled::open(paths, &self.schema, &self.file, &Vec::from_iter(inputs), keep)?;
        Ok(EventReader { keys: self, data, encoder: Encoder::new(schema), user, histories })
    }
}

impl EventReader<'_> {
    pub(super) fn schema(&self) -> &Schema {
        self.encoder.schema()
    }

    pub(super) fn for_each(&self, mut each: impl FnMut(EventRows<'_>) -> Result<()>) -> Result<()> {
        let fields = Arc::new(arrow_schema::Schema::new(self.data.kept().clone()));
        for rows in self.data.rows()? {
            let Rows { split, chunk, kept } = rows?;
            let encoded = encode_from_file(&self.encoder, &split, &chunk)?;
            let places = chunk.kept_in(&encoded).enumerate().filter(|own| own.1);
            let places = places.map(|(place, _)| place).collect();
            let kept = (!kept.is_empty()).then(|| RecordBatch::try_new(fields.clone(), kept));
            let kept = kept.transpose().map_err(failed)?;
            each(EventRows { reader: self, chunk: chunk.batch, kept, encoded, places })?;
        }
        Ok(())
    }
}

impl EventRows<'_> {
    /// Returns true if a row has an item, and its label and weight are above 0 if it has those.
    pub(super) fn is_chosen(&self, row: usize) -> bool {
        let Encoded { features, labels, weights, .. } = &self.encoded;
        let counts = [labels, weights].iter().all(|own| own.get(row).is_none_or(|&x| x > 0.0));
        counts && !features[0].row(row).is_empty()
    }

    pub(super) fn user(&self, row: usize) -> Option<u64> {
        self.encoded.features[self.reader.user?].row(row).first().copied()
    }

    /// Returns the position of a row's item in the catalog.
    pub(super) fn item(&self, row: usize) -> Option<u32> {
        self.reader.keys.positions[0].get(self.encoded.features[0].row(row).first()?).copied()
    }

    /// Returns the positions of the items in a row's histories.
    pub(super) fn history(&self, row: usize) -> Vec<u32> {
        let keys = self.reader.histories.iter().flat_map(|&at| self.encoded.features[at].row(row));
        keys.filter_map(|key| self.reader.keys.positions[1].get(key).copied()).collect()
    }
}
