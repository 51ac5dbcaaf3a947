//! Reads the variables of a saved model in the layout of the model that takes them.

use std::collections::BTreeMap;

use downpour_checkpoint::migration::DenseChange;
use downpour_core::hash::salt;
use downpour_core::model::init::{Init, Initializer, NormalSamples};
use downpour_core::model::optimizer::{OptimizerSpec, Rule};
use downpour_features::Schema;
use downpour_model::ModelSpec;

use super::{Piece, SavedModel, SavedVariable, Storage, VariableShape};
use crate::{Error, Result};

/// The shape of each dense variable, and whether it is stored as the buffers of format version 1
/// were, which the servers averaged. A buffer of an export that does not show its version also has
/// its values, from which the model may tell.
pub type DenseLayout = BTreeMap<String, (Vec<u64>, bool, Option<Vec<f32>>)>;

/// What a model needs to know about the source of its warm start, to derive its [`Alignment`].
#[derive(Debug, Default)]
pub struct SourceLayout {
    /// The dense variables. Only those that the warm start selects have values.
    pub dense: DenseLayout,
    /// The number of floats in a row of each table.
    pub tables: BTreeMap<String, u32>,
    /// The schema and the signature, as far as they are stored.
    pub model: ModelSpec,
}

/// How the variables of a saved model become those of a model with other inputs or layers.
#[derive(Clone, Debug, Default)]
pub struct Alignment {
    /// The dense variables that change, each after the name of the saved one that it reads.
    pub dense: Vec<(String, DenseChange)>,
    /// For the tables that change, the saved column of each column. The others get initial values.
    pub tables: BTreeMap<String, Vec<Option<usize>>>,
    /// The saved variables whose names mean something else in the model.
    pub dropped: Vec<String>,
    /// The model's schema, if all dense variables then have the meaning that it gives them.
    pub schema: Option<Schema>,
}

/// How a variable of a [`SavedModel`] is computed from what is stored.
pub(super) enum Lift {
    /// `stored` has the name and the number of weights of the variable that `change` reads.
    Dense {
        change: Box<DenseChange>,
        stored: Option<(String, usize)>,
    },
    Table {
        sources: Vec<Option<usize>>,
        stored_dim: usize,
    },
}

pub(crate) fn is_averaged(optimizer: &OptimizerSpec) -> bool {
    matches!(optimizer.rule, Rule::Average(_))
}

impl SavedModel {
    pub(in crate::lifecycle) fn layout(&self) -> Result<SourceLayout> {
        let tables = self.variables.iter().filter_map(|(name, saved)| match saved.shape {
            VariableShape::Table(dim) => Some((name.clone(), dim)),
            VariableShape::Dense(_) => None,
        });
        let mut model = self.model.clone();
        if let Some(inherited) = self.inherited.as_ref().filter(|_| model.schema.is_none()) {
            model.schema.clone_from(&inherited.model.schema);
        }
        Ok(SourceLayout { dense: self.dense_layout()?, tables: tables.collect(), model })
    }

    fn dense_layout(&self) -> Result<DenseLayout> {
        if let Storage::Export(export) = &self.storage {
            let dense = export.dense()?.into_iter().map(|(name, tensor)| {
                let undecided = tensor.has_parts_first.is_none().then_some(tensor.values);
                (name, (tensor.shape, tensor.has_parts_first == Some(true), undecided))
            });
            return Ok(dense.collect());
        }
        let dense = self.variables.iter().filter_map(|(name, saved)| {
            let VariableShape::Dense(shape) = &saved.shape else { return None };
            let is_old = saved.optimizer.as_ref().is_some_and(is_averaged);
            Some((name.clone(), (shape.clone(), is_old, None)))
        });
        Ok(dense.collect())
    }

    /// Makes [`SavedModel::variables`] and every read show the model as `alignment` changes it.
    pub(in crate::lifecycle) fn lift(&mut self, alignment: &Alignment) {
        self.variables.retain(|name, _| !alignment.dropped.contains(name));
        self.aligned_to.clone_from(&alignment.schema);
        for (source, change) in &alignment.dense {
            let shape = VariableShape::Dense(change.shape.clone());
            let (saved, stored) = match self.stored.get(source) {
                Some(old @ SavedVariable { shape: VariableShape::Dense(lengths), .. }) => {
                    let floats = lengths.iter().product::<u64>() as usize;
                    (SavedVariable { shape, ..old.clone() }, Some((source.clone(), floats)))
                }
                _ => (SavedVariable { shape, optimizer: None, frozen: None, init: None }, None),
            };
            self.variables.insert(change.name.clone(), saved);
            self.lifts
                .insert(change.name.clone(), Lift::Dense { change: change.clone().into(), stored });
        }
        for (name, sources) in &alignment.tables {
            if let Some(SavedVariable { shape: VariableShape::Table(dim), .. }) =
                self.variables.get_mut(name)
            {
                let stored_dim = std::mem::replace(dim, sources.len() as u32) as usize;
                self.lifts
                    .insert(name.clone(), Lift::Table { sources: sources.clone(), stored_dim });
            }
        }
    }

    /// Like [`SavedModel::read`], for one of the parts of a [pinned](SavedModel::pinned) model. Of
    /// several parts, the first has the dense variables, and the others divide the rows.
    pub(in crate::lifecycle) fn read_part(
        &self,
        (part, parts): (u32, u32),
        wanted: impl Fn(&str) -> bool,
        mut each: impl FnMut(&str, Piece) -> Result<()>,
    ) -> Result<()> {
        let mut readers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for name in self.variables.keys().filter(|name| wanted(name)) {
            match self.lifts.get(name) {
                Some(Lift::Dense { stored: Some((source, _)), .. }) => {
                    readers.entry(source).or_default().push(name);
                }
                Some(Lift::Dense { stored: None, .. }) if part == 0 => {
                    each(name, self.lifted(name, Piece { keys: vec![0], ..Piece::default() })?)?;
                }
                Some(Lift::Dense { .. }) => {}
                _ => readers.entry(name).or_default().push(name),
            }
        }
        self.read_stored_part(
            (part, parts),
            |source| readers.contains_key(source),
            |source, piece| {
                let Some((last, others)) = readers[source].split_last() else { return Ok(()) };
                for name in others {
                    each(name, self.lifted(name, piece.clone())?)?;
                }
                each(last, self.lifted(last, piece)?)
            },
        )
    }

    fn lifted(&self, name: &str, mut piece: Piece) -> Result<Piece> {
        let Some(lift) = self.lifts.get(name) else { return Ok(piece) };
        let saved = &self.variables[name];
        let optimizer = saved.optimizer.filter(|_| piece.steps.is_some());
        piece.values = match lift {
            Lift::Dense { change, stored } => {
                let floats = stored.as_ref().map_or(1, |(_, floats)| *floats);
                let old = Vec::from_iter(piece.values.chunks(floats));
                let columns = change.columns(&old, optimizer.as_ref());
                columns.map_err(|bad| Error::usage(format!("{}: {bad}", self.name)))?.concat()
            }
            Lift::Table { sources, stored_dim } => {
                let init = saved.init.unwrap_or(Init::Zeros);
                let initializer = Initializer::new(init, self.seed(), salt(name));
                lifted_rows(&piece, (sources, *stored_dim), &initializer, optimizer.as_ref())
            }
        };
        Ok(piece)
    }
}

/// Moves the columns of each row, and those of its optimizer state.
fn lifted_rows(
    piece: &Piece,
    (sources, stored_dim): (&[Option<usize>], usize),
    initializer: &Initializer,
    optimizer: Option<&OptimizerSpec>,
) -> Vec<f32> {
    let slots = optimizer.map_or(&[][..], OptimizerSpec::slots);
    let widths = |dim: usize| std::iter::once(dim).chain(slots.iter().map(move |s| s.width(dim)));
    let dim = sources.len();
    let width = widths(dim).sum();
    let mut values = vec![0.0; piece.keys.len() * width];
    let mut samples = NormalSamples::default();
    let rows =
        piece.values.chunks_exact(widths(stored_dim).sum()).zip(values.chunks_exact_mut(width));
    for (key, (mut old, mut new)) in piece.keys.iter().zip(rows) {
        initializer.write(*key, &mut samples, &mut new[..dim]);
        optimizer.inspect(|optimizer| optimizer.init_state(&mut new[dim..]));
        // With two columns, a slot for the whole row differs in width from one for each weight.
        for ((was, is), kind) in widths(stored_dim).zip(widths(dim)).zip(widths(2)) {
            let (before, after);
            (before, old) = old.split_at(was);
            (after, new) = new.split_at_mut(is);
            if kind == 1 {
                after.copy_from_slice(before);
                continue;
            }
            for (value, source) in after.iter_mut().zip(sources) {
                *value = source.and_then(|source| before.get(source).copied()).unwrap_or(*value);
            }
        }
    }
    values
}
