//! Attachments in a shard's log and snapshots (docs/internals/protocol.md 8.14).

use bytes::Bytes;
use downpour_core::cluster::attachment::{AttachmentName, CHUNK_BYTES};
use downpour_core::id::PrimaryEpoch;
use downpour_proto::convert::attachment::{AttachmentChunk, name_of};

use super::fixture::*;
use super::rollback::snapshot_state;
use crate::shard::{Contact, Shard, Ticket, WriteRefused};

fn begin_upload(shard: &mut Shard, name: AttachmentName) {
    shard.on_view(changed(&shard.view, |view| {
        view.version = 2;
        view.requests.attachments.uploads.insert((SESSION, name), 2);
    }));
}

/// Writes a chunk to a server that is at its memory limit.
fn write(shard: &mut Shard, chunk: AttachmentChunk) -> Result<(Ticket, u64), WriteRefused> {
    shard.write_attachment((PrimaryEpoch(1), 2), chunk, Contact::Leased, 0)
}

#[test]
fn attachment_reaches_every_replica_and_is_freed_on_all() {
    let content: Bytes = (0..CHUNK_BYTES + 5).map(|index| (index % 251) as u8).collect();
    let name = name_of(&content);
    let chunk = |index| AttachmentChunk::of(name, &content, index);
    let [mut primary, mut backup] = cluster();
    assert_eq!(write(&mut primary, chunk(0)), Err(WriteRefused::NotServed), "the view is old");
    begin_upload(&mut primary, name);
    let written = [1, 0, 0, 1].map(|index| write(&mut primary, chunk(index)).unwrap());
    assert_eq!(written.map(|(_, chunks)| chunks), [0, 1, 1, 2]);
    assert!(!acknowledged(&primary, &written[2].0), "a repeated chunk waits for the backup too");
    replicate(&mut primary, &mut backup);
    assert!(acknowledged(&primary, &written[3].0));
    assert_eq!(backup.state().attachments.get(name).concat(), content);
    assert_eq!(snapshot_state(&mut primary).digest(), backup.state().digest());

    primary.on_view(view(3, route(1, 1, 1, &[1, 2])));
    replicate(&mut primary, &mut backup);
    assert_eq!(backup.state().attachments.bytes(), 0);
    assert_eq!(write(&mut primary, chunk(0)), Err(WriteRefused::Unused));
}

#[test]
fn large_attachment_is_refused_at_the_memory_limit() {
    let name = AttachmentName { sha256: [0; 32], bytes: 1 << 30 };
    let [mut primary] = cluster();
    begin_upload(&mut primary, name);
    let chunk = AttachmentChunk { name, index: 0, data: vec![0; CHUNK_BYTES as usize].into() };
    assert_eq!(write(&mut primary, chunk), Err(WriteRefused::MemoryLimit));
}
