//! Evaluates and compares models that predict the labels of rows.

use downpour_core::setting::Setting;
use downpour_data::Dataset as _;
use downpour_engine::metrics::{
    Breakdown, Code, Jackknife, Scorer, Slicer, metrics_of_labels, poor_labels,
};
use downpour_features::{Encoded, Label, LabelSpec, Objective, Schema, Spec};
use downpour_model::signature::OutputKind;
use downpour_predict::Predictor;
use serde_json::Value;

use crate::comparison::Findings;
use crate::scored::{LabelOutput, ScoredRows};
use crate::unit::{self, Units};
use crate::{CUTOFF_DEFAULT, Comparison, Error, Options, Progress, Result, advance, no_data};

/// Returns the report that an evaluation of the model's job has (docs/reference/evaluation.md).
///
/// # Errors
/// Fails if no output predicts a label, if the data or the options do not fit the model, or beyond
/// a limit.
pub fn evaluate(model: &Predictor, options: &Options, progress: Progress<'_>) -> Result<Value> {
    let [findings] = run([model], options, None, progress)?;
    Ok(findings.into_report())
}

/// Compares two models on the labels that both predict. The schema of `model` decides which rows
/// count and with which weights, and its tables decide which keys are unseen.
///
/// # Errors
/// Fails as [`evaluate`] does, or if the models have no label in common.
pub fn compare(
    model: &Predictor,
    baseline: &Predictor,
    options: &Options,
    progress: Progress<'_>,
) -> Result<Comparison> {
    let group =
        [model, baseline].into_iter().find_map(|own| own.training_schema().spec().group.as_ref());
    let by = unit::column(&[model, baseline], options, group);
    Ok(Comparison::new(run([model, baseline], options, by.as_deref(), progress)?, by))
}

fn run<const N: usize>(
    models: [&Predictor; N],
    options: &Options,
    by: Option<&str>,
    progress: Progress<'_>,
) -> Result<[Findings; N]> {
    let labels = common_labels(&models, options)?;
    let schema = leading_schema(&models, &labels, options, by)?;
    let mut slicer = Slicer::new(&schema, &options.slicing)?;
    let mut units = Units::new(&schema, by);
    let ranks = |model: &&Predictor| labels.iter().any(|name| label(model, name).ranks());
    let default = || Vec::from_iter(models.iter().any(ranks).then_some(CUTOFF_DEFAULT));
    let cutoffs = options.k.clone().unwrap_or_else(default);
    let files = downpour_data::open(&options.data, &schema)?;
    let mut tallies = Vec::new();
    let mut readers = Vec::new();
    for model in models {
        let outputs = Vec::from_iter(labels.iter().filter_map(|name| output_of(model, name)));
        let scored = with_labels(schema.spec(), model, &labels)?;
        let mut scorer = Scorer::new(&scored, None);
        scorer.follow(model.signature());
        scorer.expect(&Vec::from_iter(outputs.iter().map(|output| output.kind)));
        if options.sampled {
            scorer.expect_sampled_data()?;
        }
        if schema.spec().user.is_some() {
            scorer.expect_user_rows(files.estimated_rows().unwrap_or(0));
        }
        let columns = slicer.columns();
        let jackknife = || Jackknife::new(&scored, &cutoffs, by.unwrap_or("row"), &columns);
        tallies.push(Tally {
            scorer,
            breakdown: Breakdown::new(&scored, &cutoffs, &columns)?,
            jackknife: (N > 1).then(jackknife).transpose()?,
        });
        let own = if readers.is_empty() { &schema } else { &following_schema(model, &schema)? };
        readers.push(ScoredRows::open(model, outputs, &files, own, options.batch_size)?);
    }
    while let Some((batch, results)) = readers[0].next()? {
        let missing_keys = |table: &str, keys: &[u64]| Ok(models[0].missing_keys(table, keys)?);
        let codes = slicer.add::<Error>(&batch, missing_keys)?;
        let parts = units.parts(&batch);
        tallies[0].add(&batch, &results, &codes, &parts)?;
        for (tally, reader) in tallies.iter_mut().zip(&mut readers).skip(1) {
            tally.add(&batch, &reader.results_for(Some(&batch))?, &codes, &parts)?;
        }
        advance(progress, batch.rows())?;
    }
    readers[1..].iter_mut().try_for_each(|reader| reader.results_for(None).map(drop))?;
    let mut all = Vec::new();
    for ((tally, reader), model) in tallies.into_iter().zip(readers).zip(models) {
        let mut findings = tally.finish(model, &labels, &slicer)?;
        if findings.report["samples"] == 0 {
            return Err(no_data(&options.data, "no row meets the schema's `where`"));
        }
        findings.warnings.extend(files.summary().warnings.iter().cloned());
        findings.warnings.extend(reader.check.warnings()?);
        findings.warnings.extend(poor_labels(&findings.report, &labels[0]));
        // The parts have whole users only if those are the units.
        if schema.spec().user.as_deref() != by {
            let replicates = findings.replicates.values_mut().flatten();
            replicates.for_each(|metrics| metrics.retain(|name, _| !name.ends_with("user_auc")));
        }
        all.push(findings);
    }
    Ok(all.try_into().unwrap_or_else(|_| unreachable!("each model has its findings")))
}

/// The metrics of one model so far.
struct Tally {
    scorer: Scorer,
    breakdown: Breakdown,
    jackknife: Option<Jackknife>,
}

impl Tally {
    fn add(
        &mut self,
        batch: &Encoded,
        results: &[f32],
        codes: &[Vec<Code>],
        parts: &[Code],
    ) -> Result<()> {
        self.scorer.add(batch, results)?;
        self.breakdown.add(&self.scorer, batch, results, codes)?;
        if let Some(jackknife) = &mut self.jackknife {
            jackknife.add(&self.scorer, batch, results, parts, codes)?;
        }
        Ok(())
    }

    fn finish(self, model: &Predictor, labels: &[String], slicer: &Slicer) -> Result<Findings> {
        let mut report = self.scorer.report();
        report.version = Some(model.version().into());
        let warnings = std::mem::take(&mut report.warnings);
        let mut report = report.to_json();
        let mut slices = slicer.slices();
        self.breakdown.finish(&mut report, &mut slices)?;
        let replicates = self.jackknife.map(Jackknife::finish).transpose()?.unwrap_or_default();
        Ok(Findings {
            metrics: metrics_of_labels(&report, labels),
            report,
            slices,
            warnings,
            replicates,
        })
    }
}

/// Returns a label that the model is known to have.
fn label<'a>(model: &'a Predictor, name: &str) -> &'a Label {
    let found = model.training_schema().labels().iter().find(|label| label.name == name);
    found.expect("only common labels are evaluated")
}

fn output_of(model: &Predictor, name: &str) -> Option<LabelOutput> {
    let label = model.training_schema().labels().iter().find(|label| label.name == name)?;
    let width = label.classes().len().max(1);
    let index = model.outputs().iter().position(|own| own.name == name && own.width == width)?;
    let output = &model.outputs()[index];
    let objective = label.objective.or_else(|| model.signature().objectives.get(name).copied());
    let kind = match objective.unwrap_or_default() {
        _ if output.sigmoid || output.softmax => OutputKind::Logits,
        Objective::Binary | Objective::Multiclass => OutputKind::Probabilities,
        Objective::Regression | Objective::Pairwise | Objective::Listwise => OutputKind::Values,
    };
    Some(LabelOutput { index, kind })
}

/// Returns the labels that all models predict, in the order of the first.
fn common_labels(models: &[&Predictor], options: &Options) -> Result<Vec<String>> {
    let mut predicted = Vec::new();
    for model in models {
        let labels = Vec::from_iter(model.training_schema().labels().iter().map(|own| &own.name));
        let own =
            Vec::from_iter(labels.iter().copied().filter(|own| output_of(model, own).is_some()));
        if own.is_empty() {
            let outputs = Vec::from_iter(model.outputs().iter().map(|output| &output.name));
            return Err(Error::Usage(format!(
                "model {:?} has no output that is named after a label: its labels are {labels:?}, \
                 and its outputs {outputs:?}. A retriever needs a catalog; pass one to \
                 downpour.Recommender, or use `psctl evaluate --items`",
                model.job()
            )));
        }
        predicted.push(own);
    }
    let common = predicted[0].iter().filter(|name| predicted.iter().all(|own| own.contains(name)));
    let common = Vec::from_iter(common.map(|&name| name.clone()));
    if common.is_empty() {
        return Err(Error::Usage(format!("the models predict different labels: {predicted:?}")));
    }
    for (name, other) in common.iter().flat_map(|name| models.iter().map(move |own| (name, own))) {
        let (first, other) = (label(models[0], name), label(other, name));
        if (&first.column, &first.rule) != (&other.column, &other.rule) {
            return Err(Error::Usage(format!(
                "the models define the label {name:?} differently, so their metrics cannot be \
                 compared; evaluate each of them"
            )));
        }
        if options.sampled && first.negative_sampling_rate != other.negative_sampling_rate {
            return Err(Error::Usage(format!(
                "the models differ in their `negative_sampling_rate`; compare them on complete \
                 data, without {}",
                Setting::Named("sampled")
            )));
        }
    }
    Ok(common)
}

/// Returns the sections of these labels in a model's schema.
fn sections(model: &Predictor, labels: &[String]) -> Vec<LabelSpec> {
    let schema = model.training_schema();
    let is_all = labels.len() == schema.labels().len();
    let section = |name: &String| {
        let (_, own) =
            schema.labels().iter().zip(&schema.spec().labels).find(|own| own.0.name == *name)?;
        // A row may have only a label that is left out, and the weights are those of training.
        let optional = own.optional.or_else(|| (!is_all).then_some(true));
        Some(LabelSpec { optional, loss_weight: None, ..own.clone() })
    };
    labels.iter().filter_map(section).collect()
}

/// Returns the schema by which the metrics read a model's results.
fn with_labels(rows: &Spec, model: &Predictor, labels: &[String]) -> Result<Schema> {
    let (user, group) = (rows.user.clone(), rows.group.clone());
    Ok(Schema::new(Spec { user, group, labels: sections(model, labels), ..Spec::default() })?)
}

/// Returns the schema that reads the first model's inputs, and all that the metrics need.
fn leading_schema(
    models: &[&Predictor],
    labels: &[String],
    options: &Options,
    by: Option<&str>,
) -> Result<Schema> {
    let specs = models.iter().map(|model| model.training_schema().spec());
    let own = models[0].training_schema().spec();
    let mut spec = Spec {
        labels: sections(models[0], labels),
        user: specs.clone().find_map(|spec| spec.user.clone()),
        group: specs.clone().find_map(|spec| spec.group.clone()),
        file: options.file.clone().unwrap_or_else(|| own.file.clone()),
        passthrough: Vec::new(),
        ..own.clone()
    };
    options.slicing.extend(&mut spec)?;
    by.into_iter().try_for_each(|column| spec.pass_through(column))?;
    Ok(models[0].schema().with_spec(spec)?)
}

/// Returns the schema that reads a model's inputs from the rows of `leading`. The labels and the
/// other settings decide whether a line of bare delimiters is a row.
fn following_schema(model: &Predictor, leading: &Schema) -> Result<Schema> {
    let Spec { condition, file, labels, weight, user, group, .. } = leading.spec().clone();
    let own = model.training_schema().spec().clone();
    let passthrough = Vec::new();
    let spec = Spec { condition, file, labels, weight, user, group, passthrough, ..own };
    Ok(model.schema().with_spec(spec)?)
}
