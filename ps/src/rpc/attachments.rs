//! Writes and reads the chunks of attachments.

use std::sync::atomic::Ordering;

use downpour_core::cluster::attachment::ATTACHMENT_SHARD;
use downpour_core::id::PrimaryEpoch;
use downpour_proto::convert::attachment::{AttachmentChunk, parse_name};
use downpour_proto::v1;
use tonic::Status;

use crate::host::membership::Current;
use crate::rpc::service::{find, not_served};
use crate::shard::WriteRefused;

pub(super) async fn write(
    current: &Current,
    request: v1::WriteAttachmentRequest,
) -> Result<v1::WriteAttachmentResponse, Status> {
    let chunk = AttachmentChunk::try_from(request.chunk.unwrap_or_default())?;
    let name = chunk.name;
    let (server, hosted) = find(current, request.job, request.incarnation, ATTACHMENT_SHARD)?;
    if server.log_is_full() {
        return Err(not_served());
    }
    let basis = (PrimaryEpoch(request.epoch), request.view_version);
    // Attachments never move to a disk, so rows make room for all chunks at once.
    let headroom = server.make_room(if chunk.index == 0 { name.bytes } else { 0 }).await;
    let contact = server.lease.contact();
    let written = server.with(&hosted, |shard| {
        if hosted.frozen.load(Ordering::Relaxed) {
            return Err(WriteRefused::NotServed);
        }
        let headroom = headroom.min(server.peers.headroom(shard));
        shard.write_attachment(basis, chunk, contact, headroom)
    });
    let (ticket, chunks) = written.map_err(|refused| match refused {
        WriteRefused::NotServed => not_served(),
        WriteRefused::Unused => Status::not_found(format!("the upload of {name} has ended")),
        WriteRefused::MemoryLimit => Status::failed_precondition(format!(
            "a server of shard {ATTACHMENT_SHARD} has no memory for {} bytes; add servers or raise \
             their memory limit",
            name.bytes
        )),
    })?;
    hosted.settled(&ticket, || server.lease.contact()).await.map_err(|_| not_served())?;
    Ok(v1::WriteAttachmentResponse { chunks })
}

pub(super) fn read(
    current: &Current,
    request: &v1::ReadAttachmentRequest,
) -> Result<v1::ReadAttachmentResponse, Status> {
    let name = parse_name(&request.name)?;
    let (server, hosted) = find(current, request.job, request.incarnation, ATTACHMENT_SHARD)?;
    let shard = hosted.shard.lock();
    let state = shard.read(PrimaryEpoch(request.epoch), server.lease.contact());
    let chunks = state.map_err(|_| not_served())?.attachments.get(name);
    let data = chunks.get(request.index as usize).cloned();
    let data =
        data.ok_or_else(|| Status::not_found(format!("the job has no attachment {name}")))?;
    Ok(v1::ReadAttachmentResponse { data })
}
