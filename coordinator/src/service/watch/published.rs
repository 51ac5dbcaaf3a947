//! The state that watchers are sent, with a record of what changed when.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, ShardId};
use downpour_proto::convert::delta;
use downpour_proto::v1;

use crate::state::Cluster;

/// An applied state in which a view or the membership has changed.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) cluster: Arc<Cluster>,
    pub(super) jobs: BTreeMap<JobId, Arc<PublishedJob>>,
    /// Log index of the last change to any node.
    pub(super) nodes_version: u64,
}

impl Published {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self::after(&BTreeMap::new(), cluster)
    }

    /// Returns the successor of this state, or `None` if watchers would see no difference.
    pub(super) fn advance(&self, cluster: Arc<Cluster>) -> Option<Self> {
        let before = &self.cluster;
        let same = before.members.version == cluster.members.version
            && node_versions(before).eq(node_versions(&cluster))
            && view_versions(before).eq(view_versions(&cluster));
        (!same).then(|| Self::after(&self.jobs, cluster))
    }

    fn after(before: &BTreeMap<JobId, Arc<PublishedJob>>, cluster: Arc<Cluster>) -> Self {
        let jobs = cluster.jobs.iter().map(|(&id, job)| match before.get(&id) {
            Some(known) if known.view.version == job.view.version => (id, known.clone()),
            Some(known) => (id, Arc::new(known.advance(job.view.clone()))),
            None => (id, Arc::new(PublishedJob::new(job.view.clone()))),
        });
        let jobs = jobs.collect();
        let nodes_version = node_versions(&cluster).max().unwrap_or(0);
        Published { cluster, jobs, nodes_version }
    }
}

fn node_versions(cluster: &Cluster) -> impl Iterator<Item = u64> {
    cluster.nodes.values().map(|node| node.version)
}

fn view_versions(cluster: &Cluster) -> impl Iterator<Item = (JobId, u64)> {
    cluster.jobs.iter().map(|(&id, job)| (id, job.view.version))
}

/// A job's view and its history.
#[derive(Debug)]
pub(super) struct PublishedJob {
    pub(super) view: Arc<JobView>,
    /// The changes since the previous published view, which is what most watchers need.
    step: Option<v1::JobDelta>,
    /// For each shard, the version of the first published view that had its current route.
    route_versions: Vec<u64>,
}

impl PublishedJob {
    fn new(view: Arc<JobView>) -> Self {
        PublishedJob { step: None, route_versions: vec![view.version; view.shards.len()], view }
    }

    fn advance(&self, view: Arc<JobView>) -> Self {
        let step = delta::between(&self.view, &view);
        let mut route_versions = self.route_versions.clone();
        route_versions.resize(view.shards.len(), view.version);
        for route in step.view.iter().flat_map(|changed| &changed.shards) {
            route_versions[route.shard as usize] = view.version;
        }
        PublishedJob { view, step: Some(step), route_versions }
    }

    /// Returns the delta for a watcher that has version `known` of the view, or `None` if that
    /// version is newer than this one.
    pub(super) fn delta_from(&self, known: u64) -> Option<v1::JobDelta> {
        if let Some(step) = self.step.as_ref().filter(|step| step.base_version == known) {
            return Some(step.clone());
        }
        // The watcher may have a view that was never published here. That is safe for routes,
        // because their set versions keep them from returning to an earlier value.
        let routes = (0..).map(ShardId).zip(&self.route_versions);
        let changed = routes.filter(|(_, version)| **version > known).map(|(shard, _)| shard);
        (known <= self.view.version).then(|| delta::with_routes(&self.view, known, changed))
    }
}
