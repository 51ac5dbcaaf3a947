//! Has the peers search the slices of a catalog that this server does not hold.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use downpour_predict::recommend::{Hit, OtherSlices, Search};
use downpour_predict::{Error, Result};
use prost::Message as _;

use super::link::Failure;
use super::messages::{CALL_BYTES_MAX, Query, SEARCH_ROUTE, SearchRequest, SearchResponse};
use super::source::{Call, Peers, Slices};

/// A generous time for one search to filter and scan one item.
const TIME_PER_ITEM: Duration = Duration::from_nanos(20);

#[derive(Clone)]
pub(super) struct Searcher {
    pub(super) peers: Arc<Peers>,
    pub(super) model: usize,
    pub(super) version: Arc<str>,
    /// The name of the catalog.
    pub(super) catalog: Arc<str>,
    pub(super) items: usize,
}

impl OtherSlices for Searcher {
    fn start(
        &self,
        searches: Vec<Search>,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<Vec<Hit>>>> + Send>> {
        let searcher = self.clone();
        let task = self.peers.runtime.spawn(async move {
            let mut found = Vec::new();
            for round in rounds(searches)? {
                found.extend(searcher.gather(&round).await?);
            }
            Ok::<_, Error>(found)
        });
        let stopping = |_| Error::Unavailable("the server is shutting down".into());
        Box::pin(async move { task.await.map_err(stopping)? })
    }
}

impl Searcher {
    /// Returns the hits of each query in all other slices, or fails.
    async fn gather(&self, queries: &[Query]) -> Result<Vec<Vec<Hit>>> {
        let placement = self.peers.placement;
        // A slice without items is asked too, so that the size of a catalog changes no rule.
        let slices = placement.other_slices().collect();
        let work = TIME_PER_ITEM.mul_f64((self.items * queries.len()) as f64);
        let mut found = vec![Vec::new(); queries.len()];
        let request = |_: &Vec<Vec<Hit>>, member: u32, slices: &Slices| SearchRequest {
            caller: self.peers.caller(member),
            model: self.model as u32,
            version: self.version.to_string(),
            catalog: self.catalog.to_string(),
            slices: slices.iter().copied().collect(),
            searches: queries.to_vec(),
        };
        let accept = |found: &mut Vec<Vec<Hit>>, _: &Slices, response: SearchResponse| {
            append(found, &response)
        };
        let call =
            Call { route: SEARCH_ROUTE, model: self.model, version: &self.version, slices, work };
        self.peers.ask(call, &mut found, request, accept).await?;
        Ok(found)
    }
}

/// Divides `searches`, in order, into rounds of which each fits one call.
fn rounds(searches: Vec<Search>) -> Result<Vec<Vec<Query>>> {
    let mut rounds = Vec::new();
    let mut round = Vec::new();
    let mut bytes = 0;
    for query in searches.into_iter().map(Query::from) {
        let size = query.encoded_len();
        if size > CALL_BYTES_MAX {
            let problem = format!(
                "a group takes at most {} MiB for both, at 4 bytes per item; shorten them",
                CALL_BYTES_MAX >> 20
            );
            return Err(Error::Request { field: "filter and exclude".into(), problem });
        }
        if bytes + size > CALL_BYTES_MAX {
            rounds.push(std::mem::take(&mut round));
            bytes = 0;
        }
        bytes += size;
        round.push(query);
    }
    rounds.push(round);
    Ok(rounds)
}

/// Adds a peer's hits to those of each query. A malformed answer changes nothing.
fn append(found: &mut [Vec<Hit>], response: &SearchResponse) -> std::result::Result<(), Failure> {
    let has_scores = response.found.iter().all(|hits| hits.items.len() == hits.scores.len());
    if !has_scores || response.found.len() != found.len() {
        return Err(Failure::new("its answer does not match the searches"));
    }
    for (all, hits) in found.iter_mut().zip(&response.found) {
        all.extend(hits.items.iter().zip(&hits.scores).map(|(&item, &score)| Hit { item, score }));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::messages::Hits;
    use super::*;

    #[test]
    fn long_exclusions_take_several_calls_or_are_refused() {
        let search = |items: usize| Search { excluded: vec![7; items], ..Search::default() };
        let third = CALL_BYTES_MAX / 12;
        let divided = rounds(vec![search(third), search(third), search(2 * third)]).unwrap();
        assert_eq!(Vec::from_iter(divided.iter().map(Vec::len)), [2, 1]);
        assert!(rounds(vec![search(4 * third)]).unwrap_err().is_bad_input());
    }

    #[test]
    fn empty_candidates_differ_from_none() {
        for candidates in [None, Some(Vec::new()), Some(vec![3])] {
            let search = Search { candidates, k: 5, ..Search::default() };
            let sent = Query::from(search.clone()).encode_to_vec();
            assert_eq!(Search::from(Query::decode(sent.as_slice()).unwrap()), search);
        }
    }

    #[test]
    fn malformed_answer_adds_no_hits() {
        let good = Hits { items: vec![1], scores: vec![0.5] };
        let bad = Hits { items: vec![1], scores: Vec::new() };
        let mut found = vec![Vec::new(); 2];
        for answer in [vec![good.clone()], vec![good, bad]] {
            assert!(append(&mut found, &SearchResponse { found: answer }).is_err());
        }
        assert!(found.iter().all(Vec::is_empty));
    }
}
