//! Answers requests: finds the eligible items, retrieves the best of them, and ranks those.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::{ArrayRef, Float32Array, RecordBatch};
use arrow_schema::Field;
use serde_json::Value;

use super::Index;
use super::request::{
    Fallback, ITEMS_MAX, Item, Order, Request, Response, id_text, invalid, to_column,
};
use super::search::{self, Eligible, Hit, Query};
use super::{known, rescore};
use crate::{Error, Result, batch_of};

/// The number of items that a ranker gets by default.
const RETRIEVED_DEFAULT: usize = 200;

/// The columns in which a ranker gets each item's place among the retrieved ones, from 1, and the
/// score that has retrieved it.
pub const RETRIEVAL_COLUMNS: [&str; 2] = ["retrieval_rank", "retrieval_score"];

/// The number of requests that scan the vectors together.
pub(super) const BATCH_REQUESTS: usize = 64;

/// How a request gets its items, before any ranker.
enum Retrieval {
    Search(Query),
    Scored(Ranked),
    Fallback(Fallback, Vec<u32>),
}

/// Items in their order, best first.
struct Ranked {
    hits: Vec<Hit>,
    /// For a weighted sum, the value of each of its outputs, by item.
    outputs: Vec<(String, BTreeMap<u32, f32>)>,
}

struct Plan {
    retrieval: Retrieval,
    count: usize,
    unknown: Vec<Value>,
}

impl Index {
    /// Answers requests on the calling thread. Each comes with the index of its
    /// [ranker](Request::ranker), which must have the same catalog.
    ///
    /// # Errors
    /// Fails if any request is invalid. With several, the error gives its position. In a group, it
    /// also fails if no copy of a slice answers.
    pub fn recommend(&self, requests: &[(Request, Option<&Self>)]) -> Result<Vec<Response>> {
        let numbered = |index: usize| {
            move |error: Error| if requests.len() > 1 { error.in_request(index) } else { error }
        };
        let mut responses = Vec::new();
        for batch in requests.chunks(BATCH_REQUESTS) {
            let plans = batch.iter().zip(responses.len()..);
            let plans =
                plans.map(|((request, _), index)| self.plan(request).map_err(numbered(index)));
            let plans = plans.collect::<Result<Vec<_>>>()?;
            let queries =
                Vec::from_iter(batch.iter().zip(&plans).filter_map(|((request, _), plan)| {
                    match &plan.retrieval {
                        Retrieval::Search(query) => Some((request, query)),
                        _ => None,
                    }
                }));
            let mut found = self.search_all(&queries)?.into_iter();
            for ((request, ranker), plan) in batch.iter().zip(plans) {
                let response = self.respond(request, *ranker, plan, &mut found);
                responses.push(response.map_err(numbered(responses.len()))?);
            }
        }
        Ok(responses)
    }

    fn plan(&self, request: &Request) -> Result<Plan> {
        let count = match request.ranker {
            None => request.k(),
            Some(_) => request.retrieve.unwrap_or_else(|| request.k().max(RETRIEVED_DEFAULT)),
        };
        let (mut eligible, unknown) = self.eligible(request)?;
        // Older vectors only choose the candidates, which the current model then scores.
        let k = if self.is_fresh() { count } else { rescore::candidates(count) };
        let retrieval = match (self.towers, &request.similar_to) {
            (None, Some(_)) => {
                return Err(invalid(
                    "similar_to",
                    "a ranking model has no vectors; ask a retriever",
                ));
            }
            (None, None) => {
                let items = (0..self.len() as u32).filter(|&item| eligible.contains(item));
                let items = Vec::from_iter(items.take(ITEMS_MAX + 1));
                let output = request.output.as_ref().filter(|_| request.ranker.is_none());
                Retrieval::Scored(self.rank(request, &items, None, output)?)
            }
            (Some(_), _) if request.output.is_some() && request.ranker.is_none() => {
                return Err(invalid("output", "only a ranking model has outputs to choose from"));
            }
            (Some(_), Some(id)) => {
                let item = self.find("similar_to", std::slice::from_ref(id))?[0];
                let unknown = || invalid("similar_to", format!("the catalog has no item {id}"));
                let item = item.ok_or_else(unknown)?;
                eligible.excluded.push(item);
                eligible.excluded.sort_unstable();
                let mut vector = self.vectors(&[item])?;
                let norm = search::norm(&vector);
                vector.iter_mut().for_each(|x| *x /= norm);
                Retrieval::Search(Query { vector, normalizes: true, eligible, k })
            }
            (Some(outputs), None) => match self.user_vector(request, outputs)? {
                Some(vector) => Retrieval::Search(Query { vector, normalizes: false, eligible, k }),
                None => self.fall_back(&eligible, count),
            },
        };
        Ok(Plan { retrieval, count, unknown })
    }

    /// Returns the items that the request allows, and the candidates that the catalog lacks.
    fn eligible(&self, request: &Request) -> Result<(Eligible, Vec<Value>)> {
        let allowed = request.filter.as_ref().map(|filter| self.catalog.select(filter)).transpose();
        let mut eligible = Eligible {
            allowed: allowed.map_err(|problem| invalid("filter", problem))?,
            excluded: self.find("exclude", &request.exclude)?.into_iter().flatten().collect(),
        };
        eligible.excluded.extend(&request.excluded);
        eligible.excluded.sort_unstable();
        let mut unknown = Vec::new();
        if let Some(ids) = &request.candidates {
            let mut named = vec![false; self.len()];
            for (id, item) in ids.iter().zip(self.find("candidates", ids)?) {
                match item {
                    Some(item) => named[item as usize] = eligible.contains(item),
                    None => unknown.push(id.clone()),
                }
            }
            eligible.allowed = Some(named);
        }
        Ok((eligible, unknown))
    }

    fn find(&self, field: &str, ids: &[Value]) -> Result<Vec<Option<u32>>> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let texts = ids.iter().map(|id| id_text(field, id)).collect::<Result<Vec<_>>>()?;
        Ok(self.catalog.find(field, &texts)?)
    }

    /// Returns one row with the user's values, and missing values for the item's and for those
    /// that are `retrieved`.
    fn user_row(&self, request: &Request, retrieved: Option<&RecordBatch>) -> Result<RecordBatch> {
        let is_given = |name: &str| {
            self.is_of_item(name) || retrieved.is_some_and(|own| own.column_by_name(name).is_some())
        };
        let column = |name: &str| match (request.user.get(name), is_given(name)) {
            (Some(_), true) => Err(format!("{name:?} comes from the catalog; leave it out")),
            (None, false) => Err(format!(
                "model {:?} reads {name:?}, but the fields are {:?}; send its value or null under \
                 that name, or add it to the catalog if it describes items",
                self.model.job(),
                Vec::from_iter(request.user.keys())
            )),
            (value, _) => to_column(value.unwrap_or(&Value::Null)).ok_or_else(|| {
                format!("{name:?} must be a value, a list of values, or weights by key")
            }),
        };
        let with_field = |name: &str| -> std::result::Result<(Field, ArrayRef), String> {
            if let Some(row) = &request.row
                && let Some((at, field)) = row.schema_ref().fields().find(name)
            {
                return Ok((Field::clone(field), row.column(at).clone()));
            }
            let array = column(name)?;
            Ok((Field::new(name, array.data_type().clone(), true), array))
        };
        let columns = self.model.columns().iter().map(|column| with_field(&column.name));
        let columns = columns.collect::<std::result::Result<Vec<_>, String>>();
        batch_of(columns.map_err(|problem| invalid("user", problem))?)
    }

    /// Returns `None` if the model can use none of the user's values.
    fn user_vector(&self, request: &Request, [user, item]: [usize; 2]) -> Result<Option<Vec<f32>>> {
        let mut encoded =
            self.model.encode_side(self.user_row(request, None)?, |name| !self.is_of_item(name))?;
        known::skip_unknown_items(&self.model, &mut encoded)?;
        let mut predictions = self.model.run(&[&encoded])?;
        if self.has_moved(item, &predictions) {
            let problem =
                "the item's vector depends on one of its columns; add that to the catalog";
            return Err(invalid("user", problem));
        }
        if self.is_unknown(&encoded)? {
            return Ok(None);
        }
        let vector = predictions.values.swap_remove(user);
        if !vector.iter().all(|x| x.is_finite()) {
            return Err(invalid("user", "its vector is not finite; check its numbers and weights"));
        }
        Ok(Some(vector))
    }

    fn fall_back(&self, eligible: &Eligible, count: usize) -> Retrieval {
        let popular = self.popular.as_ref();
        let order = (0..self.len()).map(|rank| popular.map_or(rank as u32, |items| items[rank]));
        let items = order.filter(|&item| eligible.contains(item)).take(count).collect();
        Retrieval::Fallback(popular.map_or(Fallback::CatalogOrder, |_| Fallback::Popularity), items)
    }

    /// Scores `items` for the request's user, with any columns that their retrieval has added.
    fn rank(
        &self,
        request: &Request,
        items: &[u32],
        retrieved: Option<&RecordBatch>,
        order: Option<&Order>,
    ) -> Result<Ranked> {
        if items.len() > ITEMS_MAX {
            let problem = format!(
                "a ranking model scores at most {ITEMS_MAX} items; name them, or ask a retriever \
                 with this model as its ranker"
            );
            return Err(invalid("candidates", problem));
        }
        let terms = match order {
            None => vec![(self.score_output(None)?, 1.0)],
            Some(Order::Output(name)) => vec![(self.score_output(Some(name))?, 1.0)],
            Some(Order::WeightedSum(weights)) => weights
                .iter()
                .map(|(name, weight)| Ok((self.score_output(Some(name))?, *weight)))
                .collect::<Result<_>>()?,
        };
        let values = self.predict(&self.user_row(request, retrieved)?, items, retrieved)?.values;
        let score = |at| terms.iter().map(|&(output, weight)| weight * values[output][at]).sum();
        let scores: Vec<f32> = (0..items.len()).map(|at: usize| score(at)).collect();
        if let Some(at) = scores.iter().position(|score| !score.is_finite()) {
            return Err(invalid("user", self.not_finite(items[at])));
        }
        let shown = terms.iter().filter(|_| matches!(order, Some(Order::WeightedSum(_))));
        let outputs = shown.map(|&(output, _)| {
            let by_item = items.iter().copied().zip(values[output].iter().copied());
            (self.model.outputs()[output].name.clone(), by_item.collect())
        });
        Ok(Ranked { outputs: outputs.collect(), hits: sorted(items, scores) })
    }

    /// Returns the columns that tell this ranker how `hits` were retrieved, if it reads any. Those
    /// of the request and of the catalog come first.
    fn retrieval_columns(&self, request: &Request, hits: &[Hit]) -> Option<RecordBatch> {
        let ranks = Float32Array::from_iter_values((1..=hits.len()).map(|rank| rank as f32));
        let scores = hits.iter().map(|hit| hit.score.is_finite().then_some(hit.score));
        let columns = RETRIEVAL_COLUMNS.into_iter().zip([ranks, scores.collect()]);
        let columns = columns.filter(|(name, _)| {
            let is_read = self.model.columns().iter().any(|column| column.name == *name);
            is_read && !self.is_of_item(name) && !request.user.contains_key(*name)
        });
        let columns = columns.map(|(name, values)| (name, Arc::new(values) as ArrayRef));
        RecordBatch::try_from_iter(columns).ok()
    }

    /// Returns the index of the output `output`, or else of the first that has one value per item.
    fn score_output(&self, output: Option<&str>) -> Result<usize> {
        let scalars = self.model.outputs().iter().enumerate().filter(|(_, one)| one.width == 1);
        let chosen = scalars.clone().find(|(_, one)| output.is_none_or(|name| one.name == name));
        let (output, _) = chosen.ok_or_else(|| {
            let names = Vec::from_iter(scalars.map(|(_, one)| &one.name));
            let mut problem = format!("it must be one of the model's scores, which are {names:?}");
            if self.model.outputs().iter().any(|one| !one.classes.is_empty()) {
                problem += "; the probabilities of several classes give no order, so export the \
                            model with a `predict` function that returns one score";
            }
            invalid("output", problem)
        })?;
        Ok(output)
    }

    /// Returns the best `count` items by the current model, from those that older vectors `found`.
    fn rescore(&self, query: &Query, found: Vec<Hit>, count: usize) -> Result<Vec<Hit>> {
        let search = |k| self.search(&[&Query { k, ..query.clone() }], |_| true).concat();
        let score = |items: &[u32]| {
            let vectors = items.chunks(search::BLOCK_ITEMS).map(|items| self.vectors(items));
            let vectors = vectors.collect::<Result<Vec<_>>>()?.concat();
            Ok(vectors.chunks(self.dim()).map(|item| query.score(item)).collect())
        };
        rescore::best(count, found, search, score)
    }

    /// `found` yields the result of the plan's search, if it has one.
    fn respond(
        &self,
        request: &Request,
        ranker: Option<&Self>,
        Plan { retrieval, count, unknown }: Plan,
        found: &mut impl Iterator<Item = Vec<Hit>>,
    ) -> Result<Response> {
        let mut fallback = None;
        let mut outputs = Vec::new();
        let mut hits = match retrieval {
            Retrieval::Search(_) if self.is_fresh() => found.next().unwrap_or_default(),
            Retrieval::Search(query) => {
                self.rescore(&query, found.next().unwrap_or_default(), count)?
            }
            Retrieval::Scored(ranked) => {
                outputs = ranked.outputs;
                ranked.hits
            }
            Retrieval::Fallback(order, items) => {
                fallback = Some(order);
                items.into_iter().map(|item| Hit { item, score: f32::NAN }).collect()
            }
        };
        hits.truncate(count);
        if let Some(ranker) = ranker {
            let items = Vec::from_iter(hits.iter().map(|hit| hit.item));
            let retrieved = ranker.retrieval_columns(request, &hits);
            Ranked { hits, outputs } =
                ranker.rank(request, &items, retrieved.as_ref(), request.output.as_ref())?;
        }
        let columns = request.attributes.iter().map(|name| Ok((name, self.catalog.column(name)?)));
        let columns = columns.collect::<std::result::Result<BTreeMap<_, _>, String>>();
        let columns = columns.map_err(|problem| invalid("attributes", problem))?;
        let describe = |&Hit { item, score }: &Hit| {
            let value =
                |(&name, &column): (&&String, _)| (name.clone(), self.catalog.value(column, item));
            let score = score.is_finite().then_some(score);
            Item {
                id: self.id(item),
                score,
                outputs: outputs.iter().map(|(name, all)| (name.clone(), all[&item])).collect(),
                position: item,
                attributes: columns.iter().map(value).collect(),
            }
        };
        Ok(Response {
            model_version: self.model.version().into(),
            ranker_version: ranker.map(|ranker| ranker.model.version().into()),
            items: hits.iter().take(request.k()).map(describe).collect(),
            unknown,
            fallback,
        })
    }
}

fn sorted(items: &[u32], scores: impl IntoIterator<Item = f32>) -> Vec<Hit> {
    let mut hits =
        Vec::from_iter(items.iter().zip(scores).map(|(&item, score)| Hit { item, score }));
    hits.sort_unstable();
    hits
}
