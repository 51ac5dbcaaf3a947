//! Evaluates and compares the lists that recommenders serve.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::setting::Setting;
use downpour_engine::metrics::{CatalogCoverage, Code, Metrics, Ranking};
use downpour_predict::recommend::{Index, Request};
use serde_json::{Map, Value, json};

use crate::comparison::Findings;
use crate::events::{Event, Events, Query, Stages};
use crate::{CUTOFF_DEFAULT, Comparison, Error, Options, Progress, Result, unit};

/// What each request has besides its user.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    /// The paths of data with the items that users have already seen.
    pub exclude: Option<Vec<String>>,
    /// The fields `filter`, `retrieve` and `output`. The last two apply only to a ranking model.
    pub fields: Map<String, Value>,
}

/// Returns the metrics of the lists that the events' users get, beside those of the first stage
/// alone and of the most popular items.
///
/// # Errors
/// Fails if the data or a request is invalid.
pub fn evaluate(
    stages: Stages<'_>,
    options: &Options,
    requests: &Requests,
    progress: Progress<'_>,
) -> Result<Value> {
    let events =
        Events::read(&indexes(&[stages]), options, requests.exclude.as_deref(), (&[], None))?;
    Ok(findings(stages, &events, options, requests.fields.clone(), progress)?.into_report())
}

/// Compares two recommenders on the same requests. The schema of `model` decides which rows count,
/// and its tables decide which keys are unseen.
///
/// # Errors
/// Fails as [`evaluate`] does, or if the catalogs have different items.
pub fn compare(
    model: Stages<'_>,
    baseline: Stages<'_>,
    options: &Options,
    requests: &Requests,
    progress: Progress<'_>,
) -> Result<Comparison> {
    if !model.0.catalog().has_items_of(baseline.0.catalog()) {
        let problem = "the recommenders have different items; give both the same catalog";
        return Err(Error::Usage(problem.into()));
    }
    let indexes = indexes(&[model, baseline]);
    let models = Vec::from_iter(indexes.iter().map(|index| &**index.model()));
    // The lists of a ranker's training data are not those of the events.
    let by = unit::column(&models, options, None);
    let events =
        Events::read(&indexes, options, requests.exclude.as_deref(), (&[], by.as_deref()))?;
    let of = |stages: Stages<'_>, other: Stages<'_>| {
        let mut fields = requests.fields.clone();
        if stages.1.is_none() && other.1.is_some() {
            fields.retain(|name, _| name == "filter");
        }
        findings(stages, &events, options, fields, progress)
    };
    Ok(Comparison::new([of(model, baseline)?, of(baseline, model)?], by))
}

fn indexes<'a>(all: &[Stages<'a>]) -> Vec<&'a Index> {
    all.iter().flat_map(|&(model, ranker)| [model].into_iter().chain(ranker)).collect()
}

fn findings(
    stages: Stages<'_>,
    events: &Events,
    options: &Options,
    mut fields: Map<String, Value>,
    progress: Progress<'_>,
) -> Result<Findings> {
    let cutoffs = options.k.clone().unwrap_or_else(|| vec![CUTOFF_DEFAULT]);
    let no_cutoff =
        || Error::Usage(format!("{} must have at least one cutoff", Setting::Named("k")));
    let k = cutoffs.iter().copied().max().ok_or_else(no_cutoff)?;
    let items = stages.0.catalog().items().num_rows();
    let filter = fields.get("filter").cloned();
    fields.insert("k".into(), k.into());
    fields.insert("ranker".into(), stages.1.map(|ranker| ranker.model().job()).into());
    let tally = |stages: Stages<'_>, fields: Value| -> Result<Tally<'_>> {
        let mut tally = Tally::new(&cutoffs, items);
        let request = Request::parse(fields)?;
        events.for_each_list(stages, &request, progress, |query, list| tally.add(query, list))?;
        Ok(tally)
    };
    let served = tally(stages, fields.into())?;
    let metrics = served.metrics();
    let mut report = json!(metrics);
    report["samples"] = events.all().count().into();
    report["items"] = items.into();
    report["seen_targets"] = events.seen_targets.into();
    report["absent_targets"] = events.all().filter(|event| event.item.is_none()).count().into();
    report["version"] = stages.0.model().version().into();
    if let Some(ranker) = stages.1 {
        report["ranker_version"] = ranker.model().version().into();
        let alone = tally((stages.0, None), json!({"k": k, "filter": filter}))?;
        report["retriever"] = json!(alone.metrics());
    }
    if let Some(order) = stages.0.popular().filter(|_| filter.is_none()) {
        let mut popular = Tally::new(&cutoffs, items);
        for query in &events.queries {
            let excluded = events.excluded(query);
            let list = order.iter().copied().filter(|item| !excluded.contains(item));
            popular.add(query, &Vec::from_iter(list.take(k)));
        }
        report["popularity"] = json!(popular.metrics());
    }
    let name = format!("recall@{}", cutoffs[0]);
    let warning = |baseline: &str| {
        let (own, other) = (report[&name].as_f64()?, report[baseline][&name].as_f64()?);
        (other > own).then(|| {
            format!(
                "the lists have a {name} of {own:.4}, but {other:.4} by {baseline} alone; do not \
                 serve this model"
            )
        })
    };
    let warnings = ["retriever", "popularity"].into_iter().filter_map(warning).collect();
    let mut slices = events.slicer.slices();
    for slice in &mut slices {
        slice.add_ranking(&served.groups[&Some(slice.place)].0, "");
    }
    let replicates = served.groups.into_iter().map(|(place, (_, parts))| {
        (place, Ranking::without_each(&Vec::from_iter(parts.into_values())))
    });
    Ok(Findings { report, metrics, slices, warnings, replicates: replicates.collect() })
}

/// The metrics of some queries, and those of each part of them.
type Group = (Ranking, BTreeMap<Code, Ranking>);

/// The metrics of one way to choose the lists.
struct Tally<'a> {
    cutoffs: &'a [usize],
    coverage: CatalogCoverage,
    /// All events (`None`), and those of each slice.
    groups: BTreeMap<Option<(usize, Code)>, Group>,
}

impl<'a> Tally<'a> {
    fn new(cutoffs: &'a [usize], items: usize) -> Self {
        Self { cutoffs, coverage: CatalogCoverage::new(items), groups: BTreeMap::new() }
    }

    fn add(&mut self, query: &Query, list: &[u32]) {
        self.coverage.add(list.iter().map(|&item| item as usize));
        let mut members = BTreeMap::<_, Vec<&Event>>::new();
        for event in &query.events {
            let places = event.codes.iter().copied().enumerate().map(Some);
            places.chain([None]).for_each(|place| members.entry(place).or_default().push(event));
        }
        let blank = || Ranking::at(self.cutoffs);
        for (place, events) in members {
            let relevant = BTreeSet::from_iter(events.iter().filter_map(|event| event.item));
            let hits = list.iter().enumerate().filter(|(_, item)| relevant.contains(item));
            let mut ranks = Vec::from_iter(hits.map(|(rank, _)| rank));
            // Each item that the catalog lacks is a miss of its own.
            let absent = events.iter().filter(|event| event.item.is_none()).count();
            ranks.resize(relevant.len() + absent, usize::MAX);
            let (whole, parts) =
                self.groups.entry(place).or_insert_with(|| (blank(), BTreeMap::new()));
            whole.add(&ranks, 1.0);
            parts.entry(query.part).or_insert_with(blank).add(&ranks, 1.0);
        }
    }

    fn metrics(&self) -> Metrics {
        let mut metrics = self.groups[&None].0.by_name();
        metrics.extend(self.coverage.by_name(self.cutoffs));
        metrics
    }
}
