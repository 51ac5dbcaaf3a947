//! Job views as changes to an earlier view, which keep watch events small
//! (docs/internals/protocol.md 12.8).

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::view::JobView;
use downpour_core::id::{SessionId, ShardId};

use super::job_view;
use crate::{Invalid, v1};

/// Returns the delta for a watcher that has version `base_version` of the view. Only the routes
/// are abbreviated, to those of `shards`.
#[must_use]
pub fn with_routes(
    view: &JobView,
    base_version: u64,
    shards: impl IntoIterator<Item = ShardId>,
) -> v1::JobDelta {
    let routes = shards.into_iter().filter_map(|shard| Some((shard, view.route(shard)?)));
    v1::JobDelta { view: Some(job_view(view, routes)), base_version, ..Default::default() }
}

/// Returns the smallest delta that turns `base` into `view`, a later version of the same job.
#[must_use]
pub fn between(base: &JobView, view: &JobView) -> v1::JobDelta {
    let routes = (0..).map(ShardId).zip(&view.shards);
    let mut changed =
        job_view(view, routes.filter(|(shard, route)| base.route(*shard) != Some(route)));
    let same_variables = base.variables == view.variables;
    if same_variables {
        changed.variables = Vec::new();
    }
    let same_checkpoints = (&base.requests.checkpoint, &base.requests.rollbacks)
        == (&view.requests.checkpoint, &view.requests.rollbacks);
    if same_checkpoints {
        (changed.checkpoint, changed.rollbacks) = (None, Vec::new());
    }
    let only_in = |one: &JobView, other: &JobView| {
        let ids = one.sessions.open.difference(&other.sessions.open);
        ids.map(|SessionId(id)| *id).collect()
    };
    changed.sessions.get_or_insert_default().open = only_in(view, base);
    v1::JobDelta {
        view: Some(changed),
        base_version: base.version,
        same_variables,
        same_checkpoints,
        partial_sessions: true,
        closed_sessions: only_in(base, view),
    }
}

/// The job views that one watch stream has delivered, which are the bases of its deltas.
#[derive(Debug, Default)]
pub struct WatchedViews(BTreeMap<u64, v1::JobView>);

impl WatchedViews {
    /// Creates the state of a stream whose request named the version of `view`.
    #[must_use]
    pub fn starting_from(view: &JobView) -> Self {
        WatchedViews([(view.job.0, view.into())].into())
    }

    /// Replaces the deltas of `event` with complete views in `event.jobs`. Every event of the
    /// stream must be passed, in order, even one that the caller then ignores.
    ///
    /// # Errors
    /// Fails if a delta does not fit the view that it is based on. The stream is then unusable.
    pub fn expand(&mut self, event: &mut v1::WatchEvent) -> Result<(), Invalid> {
        for delta in std::mem::take(&mut event.deltas) {
            let base = delta.view.as_ref().and_then(|view| self.0.remove(&view.job));
            let base = base.ok_or_else(|| Invalid::new("deltas.view", "is of an unknown job"))?;
            event.jobs.push(apply(base, delta)?);
        }
        for job in &event.deleted_jobs {
            self.0.remove(job);
        }
        self.0.extend(event.jobs.iter().map(|view| (view.job, view.clone())));
        Ok(())
    }
}

fn apply(base: v1::JobView, delta: v1::JobDelta) -> Result<v1::JobView, Invalid> {
    let mut view = delta.view.unwrap_or_default();
    // Another number of shards changes every route.
    let is_resharded = view.resharded_by != base.resharded_by;
    if delta.base_version != base.version || (view.spec != base.spec && !is_resharded) {
        return Err(Invalid::new("deltas.base_version", "does not name the previous view"));
    }
    if !is_resharded {
        let unknown = || Invalid::new("deltas.view.shards", "names an unknown shard");
        for route in std::mem::replace(&mut view.shards, base.shards) {
            let known = view.shards.get_mut(route.shard as usize);
            *known.ok_or_else(unknown)? = route;
        }
    }
    if delta.same_variables {
        view.variables = base.variables;
    }
    if delta.same_checkpoints {
        (view.checkpoint, view.rollbacks) = (base.checkpoint, base.rollbacks);
    }
    if delta.partial_sessions {
        let closed = BTreeSet::from_iter(delta.closed_sessions);
        let open = &mut view.sessions.get_or_insert_default().open;
        open.extend(base.sessions.unwrap_or_default().open);
        open.retain(|session| !closed.contains(session));
        open.sort_unstable();
    }
    Ok(view)
}
