//! Reads rows as an evaluation during training does, and scores them with an export.

use std::collections::VecDeque;
use std::sync::Arc;

use downpour_data::{
    CheckOptions, DataCheck, Dataset, EpochBatches, EpochOptions, Files, describe_rows, read_epoch,
};
use downpour_features::{Encoded, Origin, Schema};
use downpour_model::signature::OutputKind;
use downpour_predict::Predictor;

use crate::{Error, Result, SCORING};

const BATCH_SIZE_DEFAULT: usize = 4096;

/// The output of a model that predicts one label.
#[derive(Clone, Copy)]
pub(crate) struct LabelOutput {
    pub(crate) index: usize,
    pub(crate) kind: OutputKind,
}

/// The batches of some files, each with a row-major matrix of one model's results.
pub(crate) struct ScoredRows<'a> {
    model: &'a Predictor,
    outputs: Vec<LabelOutput>,
    pub(crate) check: DataCheck,
    batches: EpochBatches,
    ready: VecDeque<(Encoded, Vec<f32>)>,
    /// The rows that [`ScoredRows::results_for`] has read and not returned.
    rest: (VecDeque<Origin>, VecDeque<f32>),
}

impl<'a> ScoredRows<'a> {
    pub(crate) fn open(
        model: &'a Predictor,
        outputs: Vec<LabelOutput>,
        files: &Files,
        schema: &Schema,
        batch_size: Option<usize>,
    ) -> Result<Self> {
        let open = |schema: &Schema| Ok(Arc::new(files.with_schema(schema)?) as Arc<dyn Dataset>);
        let check = DataCheck::run::<Error>(schema, CheckOptions::EVALUATION, open, |_| Ok(()))?;
        let dataset = check.dataset().clone();
        let splits = dataset.splits()?;
        require_read_target(schema, &dataset.present(&splits[0].file)?)?;
        let batch_size = batch_size.unwrap_or(BATCH_SIZE_DEFAULT);
        let options = EpochOptions { batch_size, seed: None, epoch: 0, row_bytes: 0 };
        let batches = read_epoch(dataset, schema.clone(), splits, options)?;
        Ok(Self {
            model,
            outputs,
            check,
            batches,
            ready: VecDeque::new(),
            rest: Default::default(),
        })
    }

    /// Returns the next batch that has rows.
    pub(crate) fn next(&mut self) -> Result<Option<(Encoded, Vec<f32>)>> {
        if self.ready.is_empty() {
            let observed = self.batches.by_ref().filter(|batch| {
                !batch.as_ref().is_ok_and(|batch| {
                    self.check.observe(batch);
                    batch.rows() == 0
                })
            });
            let batches: Vec<Encoded> =
                observed.take(SCORING.threads()).collect::<downpour_features::Result<_>>()?;
            let (model, outputs) = (self.model, &self.outputs);
            let scored = SCORING.map(usize::MAX, batches, |batch| score(model, outputs, batch));
            self.ready = scored.into_iter().collect::<Result<_>>()?;
        }
        Ok(self.ready.pop_front())
    }

    /// Returns the results for the next rows, which must be those of another model's `batch`. With
    /// `None`, it checks that no row is left.
    pub(crate) fn results_for(&mut self, batch: Option<&Encoded>) -> Result<Vec<f32>> {
        let wanted = batch.map_or(&[][..], |batch| &batch.origins);
        while self.rest.0.len() < wanted.len().max(1) {
            let Some((own, results)) = self.next()? else { break };
            self.rest.0.extend(own.origins);
            self.rest.1.extend(results);
        }
        let (origins, results) = &mut self.rest;
        if !origins.iter().take(wanted.len().max(1)).eq(wanted) {
            return Err(Error::Usage(
                "the two models read different rows of the data, because their schemas have other \
                 `missing` values or aliases for a column of `where`; pass only the rows to compare"
                    .into(),
            ));
        }
        let width = results.len() / origins.len().max(1);
        origins.drain(..wanted.len());
        Ok(results.drain(..wanted.len() * width).collect())
    }
}

fn score(
    model: &Predictor,
    outputs: &[LabelOutput],
    mut batch: Encoded,
) -> Result<(Encoded, Vec<f32>)> {
    // The model applies the defaults itself.
    let numbers = batch.numbers.iter_mut().zip(&batch.missing_numbers);
    numbers.filter(|(_, is_missing)| **is_missing).for_each(|(number, _)| *number = f32::NAN);
    let values = model.run_network(&batch)?.values;
    for output in outputs.iter().filter(|output| output.kind == OutputKind::Probabilities) {
        if let Some(value) =
            values[output.index].iter().find(|&&value| !(0.0..=1.0).contains(&value))
        {
            return Err(Error::Usage(format!(
                "the output {:?} is {value} in {}, which is not a probability; export the model \
                 without outputs='values'",
                model.outputs()[output.index].name,
                describe_rows(&batch)
            )));
        }
    }
    let mut results = Vec::new();
    for row in 0..batch.rows() {
        for output in outputs {
            let width = model.outputs()[output.index].width;
            results.extend(&values[output.index][row * width..][..width]);
        }
    }
    Ok((batch, results))
}

/// Refuses data with a column that serving reads, and that `last_of` would silently replace.
fn require_read_target(schema: &Schema, present: &[String]) -> Result<()> {
    let targets =
        schema.features().iter().enumerate().filter(|(index, _)| schema.is_target(*index));
    let mut columns = targets.flat_map(|(_, feature)| feature.columns());
    match columns
        .find(|&own| !schema.columns().contains(own) && present.iter().any(|name| name == own))
    {
        None => Ok(()),
        Some(column) => Err(Error::Usage(format!(
            "the data has the column {column:?}, but the schema takes each target from the end of a \
             list; append the column's items to the lists unless they end with them, and drop it"
        ))),
    }
}
