//! A cache of recent responses that makes retried requests idempotent.

use std::collections::{BTreeMap, VecDeque};

use downpour_core::id::{ServerRef, SessionId};

/// Number of responses kept. A retry arrives within seconds of the first attempt.
const CACHED_MAX: usize = 4096;

/// The cached response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CachedResponse {
    /// The incarnation assigned by `RegisterServer`.
    Server(ServerRef),
    /// The session opened by `OpenSession`.
    Session(SessionId),
}

/// The most recent responses, keyed by request type, subject and ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseCache {
    responses: BTreeMap<String, CachedResponse>,
    order: VecDeque<String>,
}

impl ResponseCache {
    pub(super) fn find(&self, request: &str) -> Option<&CachedResponse> {
        self.responses.get(request)
    }

    pub(super) fn insert(&mut self, request: String, response: CachedResponse) {
        if self.order.len() == CACHED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.responses.remove(&oldest);
        }
        self.order.push_back(request.clone());
        self.responses.insert(request, response);
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns the cached responses, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, CachedResponse)> {
        self.order.iter().map(|request| (request, self.responses[request]))
    }
}
