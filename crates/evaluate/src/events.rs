//! Turns logged events into requests for recommendations.

mod keys;

use std::collections::BTreeSet;

use arrow_array::{RecordBatch, UInt32Array};
use arrow_schema::ArrowError;
use downpour_core::setting::Setting;
use downpour_data::json_value;
use downpour_engine::metrics::{Code, Slicer};
use downpour_predict::recommend::{Index, RETRIEVAL_COLUMNS, Request, Response};
use foldhash::{HashMap, HashSet};

use self::keys::{EventKeys, EventRows};
use crate::unit::Units;
use crate::{Error, Options, Progress, Result, SCORING, advance, no_data};

/// The requests of one call, which share their passes over the items.
const BATCH_QUERIES: usize = 256;
/// The most memory for the events, which are kept because a later one may join their request.
const BYTES_MAX: u64 = 8 << 30;
/// About the memory of an event with a request of its own, apart from its user's values.
const EVENT_BYTES: usize = 256;

/// A model with its catalog, and any ranker that orders the items that it retrieves.
pub type Stages<'a> = (&'a Index, Option<&'a Index>);

/// A row in which a user chose an item.
#[derive(Clone, Debug)]
pub struct Event {
    /// The number of the row among all of the data, from 0.
    pub row: usize,
    /// The item's position in the catalog, if it has one.
    pub item: Option<u32>,
    /// The slice in each column.
    pub(crate) codes: Vec<Code>,
}

/// The events that make the same request.
#[derive(Clone, Debug)]
pub struct Query {
    /// They are never empty, and no item of theirs is excluded.
    pub events: Vec<Event>,
    /// The chunk and the row with the user's values.
    source: (usize, u32),
    user: Option<u64>,
    /// The items of the row's histories, if they are excluded.
    history: Vec<u32>,
    pub(crate) part: Code,
}

/// The rows of some data in which a user chose an item, as requests to a recommender.
pub struct Events {
    /// The requests, in the order of their first rows.
    pub queries: Vec<Query>,
    /// The columns that a request sends.
    pub user_columns: Vec<String>,
    /// The columns that were asked to be kept, for all rows of the data.
    pub kept: Vec<RecordBatch>,
    /// The number of events that were left out because their item is excluded.
    pub(crate) seen_targets: u64,
    pub(crate) slicer: Slicer,
    /// The `user_columns` of all rows.
    chunks: Vec<RecordBatch>,
    /// The items that each user has in the excluded data.
    seen: HashMap<u64, HashSet<u32>>,
}

/// Returns the columns that the models read and their catalog lacks.
#[must_use]
pub fn user_columns(models: &[&Index]) -> Vec<String> {
    let mut columns = Vec::new();
    for model in models {
        for name in model.model().columns().iter().map(|column| &column.name) {
            let is_given =
                model.catalog().column(name).is_ok() || RETRIEVAL_COLUMNS.contains(&&**name);
            if !is_given && !columns.contains(name) {
                columns.push(name.clone());
            }
        }
    }
    columns
}

impl Events {
    /// Reads the events for `models`, which have the same catalog. The schema of the first says
    /// which rows count. With `exclude`, the items that a user has there or in the row's history
    /// are left out. `keep` names further columns to read, and `by` that of the independent units.
    ///
    /// # Errors
    /// Fails if a column is absent or a value is invalid, or if no event is left.
    pub fn read(
        models: &[&Index],
        options: &Options,
        exclude: Option<&[String]>,
        (keep, by): (&[&str], Option<&str>),
    ) -> Result<Self> {
        let user_columns = user_columns(models);
        let keys = EventKeys::new(models[0], &user_columns, options)?;
        let seen = exclude.map(|paths| read_seen(&keys, paths)).transpose()?;
        let reader = keys.open(&options.data, &user_columns, keep, Some((&options.slicing, by)))?;
        let mut units = Units::new(reader.schema(), by);
        let mut events = Self {
            queries: Vec::new(),
            user_columns,
            kept: Vec::new(),
            seen_targets: 0,
            slicer: Slicer::new(reader.schema(), &options.slicing)?,
            chunks: Vec::new(),
            seen: seen.unwrap_or_default(),
        };
        let mut known = HashMap::default();
        let mut first_row = 0;
        let mut bytes = 0;
        let bytes_max = options.event_bytes_max.unwrap_or(BYTES_MAX);
        reader.for_each(|rows| {
            let count = rows.chunk.num_rows();
            let sizes =
                rows.chunk.columns().iter().map(|own| own.to_data().get_slice_memory_size());
            // The values are also kept as text, to find the equal requests.
            bytes += (2 * sizes.flatten().sum::<usize>() + count * EVENT_BYTES) as u64;
            if bytes > bytes_max {
                return Err(Error::Usage(format!(
                    "the first {} events exceed the limit of {} GiB; pass a sample of the users",
                    first_row + count,
                    bytes_max as f64 / f64::from(1 << 30)
                )));
            }
            events.add(models[0], rows, first_row, exclude.is_some(), &mut known, &mut units)?;
            first_row += count;
            Ok(())
        })?;
        if events.queries.is_empty() {
            let (seen, exclude) = (events.seen_targets, Setting::Named("exclude"));
            return Err(no_data(
                &options.data,
                format!(
                    "there is no event to predict, after leaving out {seen} whose item is excluded; \
                 pass events that are later than those of `{exclude}`"
                ),
            ));
        }
        if events.all().all(|event| event.item.is_none()) {
            let id = models[0].catalog().id_column();
            let problem =
                format!("the catalog has none of the items; write the IDs in {id:?} alike");
            return Err(no_data(&options.data, problem));
        }
        Ok(events)
    }

    /// `known` has the query of each user and their values.
    fn add(
        &mut self,
        model: &Index,
        rows: EventRows<'_>,
        first_row: usize,
        excludes: bool,
        known: &mut HashMap<(u64, String), usize>,
        units: &mut Units,
    ) -> Result<()> {
        let chunk = self.user_columns.iter().map(|name| rows.chunk.schema_ref().index_of(name));
        let chunk = chunk.collect::<std::result::Result<Vec<_>, _>>();
        let chunk = chunk.and_then(|columns| rows.chunk.project(&columns)).map_err(failed)?;
        let mut counted = rows.encoded.empty_like();
        let mut added = Vec::new();
        for index in (0..rows.encoded.rows()).filter(|&index| rows.is_chosen(index)) {
            let history = if excludes { rows.history(index) } else { Vec::new() };
            let (user, item) = (rows.user(index), rows.item(index));
            let seen = self.seen_by(user);
            let is_seen =
                |item| history.contains(&item) || seen.is_some_and(|all| all.contains(&item));
            if item.is_some_and(is_seen) {
                self.seen_targets += 1;
            } else {
                counted.extend(&rows.encoded, index..index + 1);
                added.push((rows.places[index], user, item, history));
            }
        }
        let missing_keys =
            |table: &str, keys: &[u64]| Ok(model.model().missing_keys(table, keys)?);
        let codes = self.slicer.add::<Error>(&counted, missing_keys)?;
        let parts = units.parts(&counted);
        for (at, (place, user, item, history)) in added.into_iter().enumerate() {
            let values = (0..chunk.num_columns()).map(|column| json_value(&chunk, column, place));
            let identity =
                user.map(|user| (user, serde_json::Value::from_iter(values).to_string()));
            let next = self.queries.len();
            let query = identity.map_or(next, |identity| *known.entry(identity).or_insert(next));
            if query == next {
                let source = (self.chunks.len(), place as u32);
                self.queries.push(Query {
                    events: Vec::new(),
                    source,
                    user,
                    history,
                    part: parts[at],
                });
            }
            let codes = codes.iter().map(|codes| codes[at]).collect();
            self.queries[query].events.push(Event { row: first_row + place, item, codes });
        }
        self.chunks.push(chunk);
        self.kept.extend(rows.kept);
        Ok(())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Event> {
        self.queries.iter().flat_map(|query| &query.events)
    }

    fn seen_by(&self, user: Option<u64>) -> Option<&HashSet<u32>> {
        self.seen.get(&user?)
    }

    /// Returns the positions of the items that a query must not get.
    pub(crate) fn excluded(&self, query: &Query) -> BTreeSet<u32> {
        self.seen_by(query.user).into_iter().flatten().chain(&query.history).copied().collect()
    }

    /// Answers `request` for the users of `queries`, which are some of these events'.
    ///
    /// # Errors
    /// Fails if the request or a user's value is invalid.
    pub fn answer(
        &self,
        stages: Stages<'_>,
        request: &Request,
        queries: &[Query],
    ) -> Result<Vec<Response>> {
        let with_user = |query: &Query| {
            let (chunk, row) = query.source;
            let chunk = &self.chunks[chunk];
            // A mere slice of a list would keep the values of all rows.
            let row = match chunk.num_columns() {
                0 => Ok(chunk.clone()),
                _ => arrow_select::take::take_record_batch(chunk, &UInt32Array::from(vec![row])),
            };
            let excluded = self.excluded(query).into_iter().collect();
            Ok((request.for_row(row.map_err(failed)?, excluded), stages.1))
        };
        let answer = |queries: &[Query]| -> Result<_> {
            Ok(stages.0.recommend(&queries.iter().map(with_user).collect::<Result<Vec<_>>>()?)?)
        };
        let answers = SCORING.map(usize::MAX, queries.chunks(BATCH_QUERIES), answer);
        Ok(answers.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }

    /// Calls `each` with every query and the positions of the items that it gets, best first.
    pub(crate) fn for_each_list(
        &self,
        stages: Stages<'_>,
        request: &Request,
        progress: Progress<'_>,
        mut each: impl FnMut(&Query, &[u32]),
    ) -> Result<()> {
        for queries in self.queries.chunks(BATCH_QUERIES * SCORING.threads()) {
            for (query, response) in queries.iter().zip(self.answer(stages, request, queries)?) {
                each(query, &Vec::from_iter(response.items.iter().map(|item| item.position)));
            }
            advance(progress, queries.iter().map(|query| query.events.len()).sum())?;
        }
        Ok(())
    }
}

fn read_seen(keys: &EventKeys<'_>, paths: &[String]) -> Result<HashMap<u64, HashSet<u32>>> {
    let Some(user) = keys.user_column() else {
        let exclude = Setting::Named("exclude");
        return Err(Error::Usage(format!(
            "{exclude} needs the column of user IDs; set `user` in the schema"
        )));
    };
    let mut seen = HashMap::<u64, HashSet<u32>>::default();
    keys.open(paths, &[user.into()], &[], None)?.for_each(|rows| {
        for index in 0..rows.encoded.rows() {
            if let Some(user) = rows.user(index) {
                let chosen = rows.item(index).filter(|_| rows.is_chosen(index));
                seen.entry(user).or_default().extend(rows.history(index).into_iter().chain(chosen));
            }
        }
        Ok(())
    })?;
    Ok(seen)
}

fn failed(error: ArrowError) -> Error {
    downpour_features::Error::file("the events", error).into()
}
