//! Gets the rows of one version from the peers that hold them.
//!
//! Each peer gets one message for all slices that it is asked for. After an error or a short delay,
//! another copy is asked too, as in "The Tail at Scale" (Dean and Barroso, 2013).

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use downpour_node::metrics::IntCounter;
use downpour_predict::{Error, Placement, Result, RowSource, TableKeys, TableLayout, TableRows};
use prost::Message;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::link::{Failure, Link};
use super::messages::{
    CALL_BYTES_MAX, Caller, Identity, Keys, ROWS_ROUTE, RowsRequest, RowsResponse, call_bytes,
};

/// How long a peer may take before another copy is asked, besides [`HEDGE_DELAY_PER_KEY`].
const HEDGE_DELAY: Duration = Duration::from_millis(50);
/// About the time of a read from disk.
const HEDGE_DELAY_PER_KEY: Duration = Duration::from_micros(10);
/// How long the last copies may take. It is shorter than the time for which peers keep a version.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The other servers of the group.
pub(super) struct Peers {
    pub(super) placement: Placement,
    pub(super) identity: Identity,
    /// One for each server. That of this server is never called.
    pub(super) links: Vec<Link>,
    /// Runs the calls, so that any thread can wait for them.
    pub(super) runtime: Handle,
    pub(super) retries: IntCounter,
}

impl Peers {
    pub(super) fn caller(&self, to: u32) -> Caller {
        Caller { group: self.identity.clone(), from: self.placement.member(), to }
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.member != self.placement.member())
    }
}

#[derive(Clone)]
pub(super) struct Source {
    pub(super) peers: Arc<Peers>,
    pub(super) model: usize,
    pub(super) version: Arc<str>,
    pub(super) layouts: Arc<[TableLayout]>,
}

impl RowSource for Source {
    fn fetch<'a>(
        &'a self,
        wanted: &'a [TableKeys],
    ) -> Pin<Box<dyn Future<Output = Result<Vec<TableRows>>> + Send + 'a>> {
        Box::pin(async move {
            let mut answers = vec![TableRows::default(); wanted.len()];
            for round in rounds(wanted, &self.layouts, self.peers.placement) {
                let gathered = self.peers.runtime.spawn(self.clone().gather(round)).await;
                let stopping = |_| Error::Unavailable("the server is shutting down".into());
                for lookup in gathered.map_err(stopping)?? {
                    lookup.append_to(&mut answers);
                }
            }
            Ok(answers)
        })
    }

    fn is_reachable(&self) -> bool {
        let Peers { placement, links, .. } = &*self.peers;
        let holds = |member: u32| links[member as usize].holds(self.model, &self.version);
        let is_held = |slice| placement.holders(slice).any(|member| holds(member) == Some(true));
        placement.other_slices().all(is_held)
    }
}

impl Source {
    /// Fills in all of `lookups`, or fails.
    async fn gather(self, mut lookups: Vec<Lookup>) -> Result<Vec<Lookup>> {
        let keys: usize = lookups.iter().map(|lookup| lookup.keys.len()).sum();
        let call = Call {
            route: ROWS_ROUTE,
            model: self.model,
            version: &self.version,
            slices: lookups.iter().flat_map(|lookup| &lookup.slices).copied().collect(),
            work: HEDGE_DELAY_PER_KEY * keys as u32,
        };
        let request = |lookups: &Vec<Lookup>, member: u32, slices: &Slices| {
            self.request(member, slices, lookups)
        };
        let accept = |lookups: &mut Vec<Lookup>, slices: &Slices, response: RowsResponse| {
            fill(lookups, slices, &response)
        };
        self.peers.ask(call, &mut lookups, request, accept).await?;
        Ok(lookups)
    }

    fn request(&self, member: u32, slices: &Slices, lookups: &[Lookup]) -> RowsRequest {
        let keys_of = |lookup: &Lookup| Keys {
            table: lookup.table as u32,
            keys: lookup.positions(slices).map(|position| lookup.keys[position]).collect(),
        };
        RowsRequest {
            caller: self.peers.caller(member),
            model: self.model as u32,
            version: self.version.to_string(),
            tables: lookups.iter().map(keys_of).collect(),
        }
    }
}

/// A question to one holder of each of `slices`.
pub(super) struct Call<'a> {
    pub(super) route: &'static str,
    pub(super) model: usize,
    pub(super) version: &'a str,
    pub(super) slices: Slices,
    /// How long the holders may need for their answers, besides [`HEDGE_DELAY`].
    pub(super) work: Duration,
}

impl Peers {
    /// Sends `request` for some slices to their holders, until `accept` has added an answer for
    /// every slice to `state`. It may get several answers for a slice.
    pub(super) async fn ask<State, Request: Message, Response: Message + Default + 'static>(
        self: &Arc<Self>,
        call: Call<'_>,
        state: &mut State,
        request: impl Fn(&State, u32, &Slices) -> Request,
        accept: impl Fn(&mut State, &Slices, Response) -> std::result::Result<(), Failure>,
    ) -> Result<()> {
        let Call { route, model, version, slices, work } = call;
        let links = &self.links;
        let delay = HEDGE_DELAY + work;
        let mut attempts = Attempts::new(self.placement, slices);
        let mut failures = BTreeMap::<u32, Failure>::new();
        let mut calls = JoinSet::new();
        let mut deadline = Instant::now() + TIMEOUT;
        let mut hedge_at = None;
        let mut unasked = attempts.pending.clone();
        let mut is_retry = false;
        while !attempts.pending.is_empty() {
            let rank = |member: u32| links[member as usize].rank(model, version);
            for (member, slices) in attempts.assign(std::mem::take(&mut unasked), rank) {
                self.retries.inc_by(is_retry.into());
                let body = request(&*state, member, &slices).encode_to_vec();
                let peers = self.clone();
                calls.spawn(async move {
                    let link = &peers.links[member as usize];
                    (member, slices, link.call::<Response>(route, body.into()).await)
                });
                deadline = Instant::now() + delay + TIMEOUT;
                hedge_at = Some(Instant::now() + delay);
            }
            is_retry = true;
            let finished = timeout_at(hedge_at.unwrap_or(deadline), calls.join_next()).await;
            match finished {
                Ok(Some(Ok((member, slices, response)))) => {
                    match response.and_then(|response| accept(&mut *state, &slices, response)) {
                        Ok(()) => attempts.finish(&slices),
                        Err(failure) => {
                            links[member as usize].suspect();
                            failures.insert(member, failure);
                            unasked = slices;
                        }
                    }
                }
                Err(_) if hedge_at.is_some() => {
                    hedge_at = None;
                    for member in attempts.awaited() {
                        links[member as usize].suspect();
                    }
                    unasked.clone_from(&attempts.pending);
                }
                _ => return Err(self.unavailable(&attempts.pending, &failures)),
            }
        }
        Ok(())
    }

    fn unavailable(&self, pending: &Slices, failures: &BTreeMap<u32, Failure>) -> Error {
        let slice = pending.first().copied().unwrap_or_default();
        let causes = self.placement.holders(slice).map(|member| {
            let cause = failures.get(&member).map_or("timed out", |failure| &failure.message);
            format!("{}: {cause}", self.links[member as usize])
        });
        let causes = Vec::from_iter(causes).join("; ");
        Error::Unavailable(format!("no copy of slice {slice} answers ({causes})"))
    }
}

pub(super) type Slices = BTreeSet<u32>;

/// Chooses whom to ask for which slices. No peer is asked twice for the same slice.
struct Attempts {
    placement: Placement,
    /// The slices whose rows have not arrived.
    pending: Slices,
    /// Each (slice, peer) that has been asked.
    asked: BTreeSet<(u32, u32)>,
}

impl Attempts {
    fn new(placement: Placement, pending: Slices) -> Self {
        Self { placement, pending, asked: BTreeSet::new() }
    }

    /// Assigns each pending one of `slices` to its untried holder of the lowest `rank`, if any.
    fn assign(&mut self, slices: Slices, rank: impl Fn(u32) -> u8) -> BTreeMap<u32, Slices> {
        let mut calls = BTreeMap::<u32, Slices>::new();
        // Each server starts elsewhere in the ring, so all peers get the same load.
        for slice in self.placement.other_slices() {
            if !slices.contains(&slice) || !self.pending.contains(&slice) {
                continue;
            }
            let holders = self.placement.holders(slice);
            let untried = holders.filter(|&member| !self.asked.contains(&(slice, member)));
            let best = untried.min_by_key(|member| (rank(*member), !calls.contains_key(member)));
            if let Some(member) = best {
                self.asked.insert((slice, member));
                calls.entry(member).or_default().insert(slice);
            }
        }
        calls
    }

    fn finish(&mut self, slices: &Slices) {
        self.pending.retain(|slice| !slices.contains(slice));
    }

    /// Returns the peers that were asked for a slice that is still pending.
    fn awaited(&self) -> impl Iterator<Item = u32> {
        let awaited = self.asked.iter().filter(|(slice, _)| self.pending.contains(slice));
        awaited.map(|&(_, member)| member)
    }
}

/// Some keys of one table, and room for their rows.
struct Lookup {
    /// The position among the wanted tables.
    entry: usize,
    table: usize,
    dim: usize,
    keys: Vec<u64>,
    /// The slice of each key.
    slices: Vec<u32>,
    found: Vec<bool>,
    /// `dim` floats for each key.
    values: Vec<f32>,
}

impl Lookup {
    fn positions<'a>(&'a self, slices: &'a Slices) -> impl Iterator<Item = usize> + 'a {
        (0..self.keys.len()).filter(|&position| slices.contains(&self.slices[position]))
    }

    fn append_to(self, answers: &mut [TableRows]) {
        let answer = &mut answers[self.entry];
        for (row, &is_found) in self.values.chunks_exact(self.dim).zip(&self.found) {
            if is_found {
                answer.values.extend_from_slice(row);
            }
        }
        answer.found.extend(self.found);
    }
}

/// Divides `wanted`, in order, into rounds of which each fits one call.
fn rounds(wanted: &[TableKeys], layouts: &[TableLayout], placement: Placement) -> Vec<Vec<Lookup>> {
    let mut rounds = Vec::new();
    let mut round = Vec::new();
    let mut bytes = 0;
    for (entry, TableKeys { table, keys }) in wanted.iter().enumerate() {
        let TableLayout { salt, dim } = layouts[*table];
        for keys in keys.chunks((CALL_BYTES_MAX / call_bytes(dim)).max(1)) {
            let size = keys.len() * call_bytes(dim);
            if bytes + size > CALL_BYTES_MAX {
                rounds.push(std::mem::take(&mut round));
                bytes = 0;
            }
            bytes += size;
            round.push(Lookup {
                entry,
                table: *table,
                dim,
                keys: keys.to_vec(),
                slices: keys.iter().map(|&key| placement.slice_of(key, salt)).collect(),
                found: vec![false; keys.len()],
                values: vec![0.0; keys.len() * dim],
            });
        }
    }
    rounds.push(round);
    rounds
}

/// Copies a peer's answer for `slices` into `lookups`. A malformed answer changes nothing.
fn fill(
    lookups: &mut [Lookup],
    slices: &Slices,
    response: &RowsResponse,
) -> std::result::Result<(), Failure> {
    let positions = lookups.iter().map(|lookup| Vec::from_iter(lookup.positions(slices)));
    let positions = Vec::from_iter(positions);
    let mut tables = lookups.iter().zip(&positions).zip(&response.tables);
    let fits = tables.all(|((lookup, positions), rows)| {
        let found = rows.found.iter().filter(|is_found| **is_found).count();
        rows.found.len() == positions.len()
            && rows.values.len() == found * lookup.dim * size_of::<f32>()
    });
    if !fits || response.tables.len() != lookups.len() {
        return Err(Failure::new("its answer does not match the keys"));
    }
    for ((lookup, positions), rows) in lookups.iter_mut().zip(positions).zip(&response.tables) {
        let (floats, _) = rows.values.as_chunks::<4>();
        let found = positions.into_iter().zip(&rows.found).filter(|(_, is_found)| **is_found);
        for ((position, _), row) in found.zip(floats.chunks_exact(lookup.dim)) {
            lookup.found[position] = true;
            for (value, bytes) in lookup.values[position * lookup.dim..].iter_mut().zip(row) {
                *value = f32::from_le_bytes(*bytes);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::messages::Rows;
    use super::*;

    #[test]
    fn fewest_peers_are_asked_and_each_copy_once() {
        let slices = Slices::from([0, 1, 2, 5]);
        let mut attempts = Attempts::new(Placement::new(6, 2, 3).unwrap(), slices.clone());
        let calls = attempts.assign(slices.clone(), |_| 0);
        assert_eq!(calls, BTreeMap::from([(5, Slices::from([5, 0])), (1, Slices::from([1, 2]))]));
        attempts.finish(&calls[&5]);
        assert!(attempts.awaited().all(|member| member == 1));
        let calls = attempts.assign(slices.clone(), |_| 0);
        assert_eq!(calls, BTreeMap::from([(0, Slices::from([1])), (2, Slices::from([2]))]));
        assert!(attempts.assign(slices, |_| 0).is_empty());
    }

    #[test]
    fn suspect_peer_is_asked_last() {
        let mut attempts = Attempts::new(Placement::new(3, 2, 0).unwrap(), Slices::from([2]));
        let calls = attempts.assign(Slices::from([2]), |member| u8::from(member == 2));
        assert_eq!(Vec::from_iter(calls.into_keys()), [1]);
    }

    #[test]
    fn rows_return_in_order_from_several_rounds_and_peers() {
        let placement = Placement::new(3, 1, 0).unwrap();
        let dim = 1 << 14;
        let wanted = [TableKeys { table: 0, keys: (0..100).collect() }];
        let rounds = rounds(&wanted, &[TableLayout { salt: 7, dim }], placement);
        assert_eq!(rounds.len(), 2);
        let mut answers = [TableRows::default()];
        for mut lookups in rounds {
            for slices in [Slices::from([2]), Slices::from([0, 1])] {
                let mut rows = TableRows::default();
                for key in lookups[0].positions(&slices).map(|position| lookups[0].keys[position]) {
                    rows.found.push(key < 90);
                    rows.values.extend(vec![key as f32; if key < 90 { dim } else { 0 }]);
                }
                let short = RowsResponse { tables: vec![Rows::default()] };
                assert!(fill(&mut lookups, &slices, &short).is_err());
                fill(&mut lookups, &slices, &RowsResponse { tables: vec![rows.into()] }).unwrap();
            }
            lookups.into_iter().for_each(|lookup| lookup.append_to(&mut answers));
        }
        assert!(answers[0].found.iter().copied().eq((0..100).map(|key| key < 90)));
        assert!(answers[0].values.iter().step_by(dim).copied().eq((0..90_u8).map(f32::from)));
    }
}
