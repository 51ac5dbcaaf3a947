//! Puts in service the versions that a job's channel names.

use std::sync::Arc;
use std::time::Duration;

use downpour_predict::Follower;
use tracing::warn;

use crate::server::Server;

/// Keeps the model at `position` up to date.
pub(crate) async fn run(server: Arc<Server>, position: usize, mut follower: Follower) {
    let served = &server.models[position];
    let mut last_error = None;
    loop {
        if let Some(group) = &server.group {
            let mut pace = group.pace(position).await;
            pace.waits |= served.current().is_some() && group.is_computing_vectors();
            follower.set_pace(pace);
        }
        let error = follower.poll().await.err().map(|error| error.to_string());
        publish(&server, position, &follower);
        if error.is_some() {
            served.metrics.follow_errors.inc();
            if error != last_error {
                let model = &served.name;
                warn!(
                    model,
                    error, "cannot update the model; the current version stays in service"
                );
            }
        }
        last_error = error;
        served.metrics.following.set((!follower.is_pinned()).into());
        served.metrics.polls.inc();
        tokio::time::sleep(Duration::from_millis(server.config.poll_ms)).await;
    }
}

/// Puts the follower's version in service, unless it is already.
pub(crate) fn publish(server: &Server, position: usize, follower: &Follower) {
    if let Some(wanted) = follower.served() {
        server.offer(position, wanted);
    }
}
