//! Deletes and inspects the rows of keys that a client names.

use std::sync::atomic::Ordering;

use downpour_core::id::{PrimaryEpoch, ShardId, VariableId};
use downpour_proto::convert::validate;
use downpour_proto::v1;
use tonic::Status;

use crate::host::eviction::unix_seconds;
use crate::host::membership::Current;
use crate::rpc::service::{find, not_served};
use crate::shard::state::ShardState;
use crate::shard::{DeleteContext, DeleteRefused};
use crate::storage::deletions;

pub(super) async fn delete(
    current: &Current,
    request: v1::DeleteRowsRequest,
) -> Result<v1::DeleteRowsResponse, Status> {
    let v1::DeleteRowsRequest { session, variable, keys, view_version, holds_model, .. } = request;
    let seconds = unix_seconds();
    let deletion = v1::Deletion { variable, keys, session, seconds, ..Default::default() };
    deletions::validate(&deletion)?;
    let (server, hosted) = find(current, request.job, request.incarnation, ShardId(request.shard))?;
    if server.log_is_full() {
        return Err(not_served());
    }
    let context = DeleteContext { epoch: PrimaryEpoch(request.epoch), view_version, holds_model };
    let contact = || server.lease.contact();
    let deleted = server.with(&hosted, |shard| match hosted.frozen.load(Ordering::Relaxed) {
        true => Err(DeleteRefused::NotServed),
        false => shard.delete(context, deletion, contact()),
    });
    let (ticket, rows) = deleted.map_err(|refused| match refused {
        DeleteRefused::NotServed => not_served(),
        DeleteRefused::SessionClosed => Status::failed_precondition(format!(
            "session {session} has ended before the deletion was complete; repeat the deletion"
        )),
        DeleteRefused::Mismatch => Status::invalid_argument(format!(
            "variable {variable} is not a table, or a key belongs to another shard"
        )),
    })?;
    hosted.settled(&ticket, contact).await.map_err(|_| not_served())?;
    Ok(v1::DeleteRowsResponse { rows })
}

pub(super) fn inspect(
    current: &Current,
    request: &v1::InspectRowsRequest,
) -> Result<v1::InspectRowsResponse, Status> {
    let keys = validate::lookup_keys("keys", &request.keys)?;
    let (server, hosted) = find(current, request.job, request.incarnation, ShardId(request.shard))?;
    let seconds = unix_seconds();
    let inspect = |state: &ShardState| {
        let table = state.table_with(VariableId(request.variable), keys)?;
        Some(keys.iter().map(|key| table.inspect(key, seconds)).collect())
    };
    let epoch = PrimaryEpoch(request.epoch);
    let rows = hosted.shard.lock().read_rows(epoch, server.lease.contact(), inspect);
    Ok(v1::InspectRowsResponse { rows: rows.ok().flatten().ok_or_else(not_served)? })
}
