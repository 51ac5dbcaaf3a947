//! What the servers of a group send each other, as Protocol Buffers in the bodies of HTTP requests.

use bytes::Bytes;
use downpour_predict::recommend::{Hit, Search};
use downpour_predict::{TableKeys, TableRows};
use prost::Message;

/// The route of a [`StatusRequest`].
pub const STATUS_ROUTE: &str = "/peer/status";
/// The route of a [`RowsRequest`].
pub const ROWS_ROUTE: &str = "/peer/rows";
/// The route of a [`SearchRequest`].
pub const SEARCH_ROUTE: &str = "/peer/search";
/// The most that the keys and rows of one call may take, by [`call_bytes`].
pub(crate) const CALL_BYTES_MAX: usize = 4 << 20;
/// The largest message.
pub(crate) const MESSAGE_BYTES_MAX: usize = CALL_BYTES_MAX + (1 << 20);

/// Returns the size of one key and its row in a call.
pub(crate) fn call_bytes(dim: usize) -> usize {
    size_of::<u64>() + dim * size_of::<f32>()
}

/// What all servers of a group must agree on.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Identity {
    /// The number of servers.
    #[prost(uint32, tag = "1")]
    pub servers: u32,
    /// The number of copies of each slice.
    #[prost(uint32, tag = "2")]
    pub copies: u32,
    /// A description of each model, in the words of an error.
    #[prost(string, repeated, tag = "3")]
    pub models: Vec<String>,
}

/// The sender of a request, and whom it means to reach.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Caller {
    /// The caller's group.
    #[prost(message, required, tag = "1")]
    pub group: Identity,
    /// The caller's number.
    #[prost(uint32, tag = "2")]
    pub from: u32,
    /// The number of the server that it calls.
    #[prost(uint32, tag = "3")]
    pub to: u32,
}

impl Caller {
    /// Explains why server `member` of `group` must refuse this caller, if it must.
    pub(crate) fn mismatch(&self, group: &Identity, member: u32) -> Option<String> {
        let Self { group: theirs, from, to } = self;
        let size = |group: &Identity| {
            format!("a group of {} servers with {} copies", group.servers, group.copies)
        };
        if (theirs.servers, theirs.copies) != (group.servers, group.copies) {
            return Some(format!(
                "server {from} is in {}, but server {member} is in {}; give all servers the same \
                 --peers and --copies",
                size(theirs),
                size(group)
            ));
        }
        if theirs.models != group.models {
            return Some(format!(
                "server {from} has {}, but server {member} has {}; start a new group for another \
                 model",
                theirs.models.join(" and "),
                group.models.join(" and ")
            ));
        }
        (*to != member || *from == member || *from >= group.servers).then(|| {
            format!(
                "server {from} has called server {to}, but reached server {member}; give all \
                 servers the same --peers, and each its own position as --member"
            )
        })
    }
}

/// Asks a peer which versions it has.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StatusRequest {
    /// The sender.
    #[prost(message, required, tag = "1")]
    pub caller: Caller,
}

/// The answer to a [`StatusRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Status {
    #[prost(message, repeated, tag = "1")]
    pub(crate) models: Vec<Report>,
    /// Whether the peer's own calls reach the caller.
    #[prost(bool, tag = "2")]
    pub(crate) reaches_caller: bool,
    /// `None` if the peer has no catalog.
    #[prost(message, optional, tag = "8")]
    pub(crate) catalog: Option<CatalogStatus>,
}

/// The catalog of one server, and the vectors that it has.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct CatalogStatus {
    #[prost(message, required, tag = "1")]
    pub(crate) editions: Report,
    /// The name of the catalog that it has read last, or nothing at first.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// Whether it has yet to compute the vectors of a version that it serves.
    #[prost(bool, tag = "3")]
    pub(crate) is_computing: bool,
}

/// The versions of one model at one server.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Report {
    /// All versions whose rows it can send.
    #[prost(string, repeated, tag = "1")]
    pub(crate) held: Vec<String>,
    /// The version that its new requests use.
    #[prost(string, optional, tag = "2")]
    pub(crate) serving: Option<String>,
    /// The version that it has loaded last.
    #[prost(string, optional, tag = "3")]
    pub(crate) latest: Option<String>,
}

/// Asks a peer for rows of one version.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RowsRequest {
    /// The sender.
    #[prost(message, required, tag = "1")]
    pub caller: Caller,
    /// The model's position in [`Identity::models`].
    #[prost(uint32, tag = "2")]
    pub model: u32,
    /// The [qualified version](downpour_predict::Predictor::qualified_version).
    #[prost(string, tag = "3")]
    pub version: String,
    /// The keys, all of which the peer must hold.
    #[prost(message, repeated, tag = "4")]
    pub tables: Vec<Keys>,
}

/// Some keys of one table.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keys {
    /// The table's position in the order of the names.
    #[prost(uint32, tag = "1")]
    pub table: u32,
    /// The keys.
    #[prost(fixed64, repeated, tag = "2")]
    pub keys: Vec<u64>,
}

impl From<Keys> for TableKeys {
    fn from(keys: Keys) -> Self {
        Self { table: keys.table as usize, keys: keys.keys }
    }
}

/// The answer to a [`RowsRequest`], with one entry for each of its tables.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct RowsResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) tables: Vec<Rows>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Rows {
    #[prost(bool, repeated, tag = "1")]
    pub(crate) found: Vec<bool>,
    /// The rows that were found, as little-endian 32-bit floats.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) values: Bytes,
}

impl From<TableRows> for Rows {
    fn from(rows: TableRows) -> Self {
        let values = Vec::from_iter(rows.values.iter().flat_map(|value| value.to_le_bytes()));
        Self { found: rows.found, values: values.into() }
    }
}

/// Asks a peer for the best items of some slices, by one version of a model and of the catalog.
#[derive(Clone, PartialEq, Message)]
pub struct SearchRequest {
    /// The sender.
    #[prost(message, required, tag = "1")]
    pub caller: Caller,
    /// The model's position in [`Identity::models`].
    #[prost(uint32, tag = "2")]
    pub model: u32,
    /// The [qualified version](downpour_predict::Predictor::qualified_version).
    #[prost(string, tag = "3")]
    pub version: String,
    /// The name of the catalog, which has its checksum.
    #[prost(string, tag = "4")]
    pub catalog: String,
    /// The slices, all of which the peer must hold.
    #[prost(uint32, repeated, tag = "5")]
    pub slices: Vec<u32>,
    /// The searches, which share one pass over the vectors.
    #[prost(message, repeated, tag = "6")]
    pub searches: Vec<Query>,
}

/// A [`Search`] on the wire.
#[derive(Clone, PartialEq, Message)]
pub struct Query {
    #[prost(float, repeated, tag = "1")]
    vector: Vec<f32>,
    #[prost(bool, tag = "2")]
    normalizes: bool,
    #[prost(uint32, tag = "3")]
    k: u32,
    #[prost(string, optional, tag = "4")]
    filter: Option<String>,
    #[prost(fixed32, repeated, tag = "5")]
    excluded: Vec<u32>,
    /// An empty list of candidates allows no item.
    #[prost(bool, tag = "6")]
    has_candidates: bool,
    #[prost(fixed32, repeated, tag = "7")]
    candidates: Vec<u32>,
}

impl From<Search> for Query {
    fn from(search: Search) -> Self {
        let Search { vector, normalizes, k, filter, excluded, candidates } = search;
        let has_candidates = candidates.is_some();
        let candidates = candidates.unwrap_or_default();
        Self { vector, normalizes, k: k as u32, filter, excluded, has_candidates, candidates }
    }
}

impl From<Query> for Search {
    fn from(query: Query) -> Self {
        let Query { vector, normalizes, k, filter, excluded, has_candidates, candidates } = query;
        let candidates = has_candidates.then_some(candidates);
        Self { vector, normalizes, k: k as usize, filter, excluded, candidates }
    }
}

/// The answer to a [`SearchRequest`], with one entry for each of its searches. The largest one, of
/// 64 times 10,000 items, is just below [`MESSAGE_BYTES_MAX`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SearchResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) found: Vec<Hits>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Hits {
    /// Rows of the catalog.
    #[prost(fixed32, repeated, tag = "1")]
    pub(crate) items: Vec<u32>,
    #[prost(float, repeated, tag = "2")]
    pub(crate) scores: Vec<f32>,
}

impl From<Vec<Hit>> for Hits {
    fn from(hits: Vec<Hit>) -> Self {
        let (items, scores) = hits.into_iter().map(|hit| (hit.item, hit.score)).unzip();
        Self { items, scores }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_names_both_sides() {
        let group = Identity { servers: 3, copies: 2, models: vec!["model a".into()] };
        let caller = Caller { group: group.clone(), from: 0, to: 1 };
        assert_eq!(caller.mismatch(&group, 1), None);
        let cases = [
            (Identity { servers: 4, ..group.clone() }, 1, ["of 3 servers", "of 4 servers"]),
            (Identity { copies: 1, ..group.clone() }, 1, ["2 copies", "1 copies"]),
            (Identity { models: vec!["model b".into()], ..group }, 1, ["model a", "model b"]),
            (group, 2, ["called server 1", "reached server 2"]),
        ];
        for (own, member, words) in cases {
            let error = caller.mismatch(&own, member).unwrap();
            assert!(words.iter().all(|word| error.contains(word)), "{error}");
        }
    }
}
