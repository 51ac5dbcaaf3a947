//! Reads the dense variables of an earlier release in the layout of today's model.

use std::collections::BTreeMap;

use downpour_checkpoint::migration::DenseChange;
use downpour_core::model::optimizer::{OptimizerSpec, Rule};

use super::{Piece, SavedModel, SavedVariable, Storage, VariableShape};
use crate::{Error, Result};

/// The shape of each dense variable, and whether it is stored as the buffers of format version 1
/// were, which the servers averaged. A buffer of an export that does not show its version also has
/// its values, from which the model may tell.
pub type DenseLayout = BTreeMap<String, (Vec<u64>, bool, Option<Vec<f32>>)>;

/// A change of a [`SavedModel`]'s variable, and the number of weights that are stored for it.
pub(super) struct Lift {
    change: DenseChange,
    stored_floats: Option<usize>,
}

pub(crate) fn is_averaged(optimizer: &OptimizerSpec) -> bool {
    matches!(optimizer.rule, Rule::Average(_))
}

impl SavedModel {
    pub(in crate::lifecycle) fn dense_layout(&self) -> Result<DenseLayout> {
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

    /// Makes [`SavedModel::variables`] and every read show the model with `changes`.
    pub(in crate::lifecycle) fn lift(&mut self, changes: &[DenseChange]) {
        for change in changes {
            let shape = VariableShape::Dense(change.shape.clone());
            let old = self.variables.remove(&change.name);
            let stored_floats = old.as_ref().and_then(|old| match &old.shape {
                VariableShape::Dense(shape) => Some(shape.iter().product::<u64>() as usize),
                VariableShape::Table(_) => None,
            });
            let saved = match old {
                Some(old) => SavedVariable { shape, ..old },
                None => SavedVariable { shape, optimizer: None, frozen: None, init: None },
            };
            self.variables.insert(change.name.clone(), saved);
            self.lifts.insert(change.name.clone(), Lift { change: change.clone(), stored_floats });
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
        let mut lifted = |name: &str, mut piece: Piece| {
            if let Some(Lift { change, stored_floats }) = self.lifts.get(name) {
                let old = Vec::from_iter(piece.values.chunks(stored_floats.unwrap_or(1)));
                let optimizer = self.variables[name].optimizer.filter(|_| piece.steps.is_some());
                let columns = change.columns(&old, optimizer.as_ref());
                let unfit = |bad| Error::usage(format!("{}: {bad}", self.name));
                piece.values = columns.map_err(unfit)?.concat();
            }
            each(name, piece)
        };
        for (name, lift) in &self.lifts {
            if lift.stored_floats.is_none() && part == 0 && wanted(name) {
                lifted(name, Piece { keys: vec![0], ..Piece::default() })?;
            }
        }
        self.read_stored_part((part, parts), wanted, lifted)
    }
}
