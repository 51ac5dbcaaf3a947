//! Encodes messages as lists of buffers for vectored writes, without copying their tensors.
//!
//! The output is identical to that of the generated code, which a property test verifies. Only
//! large `bytes` fields are referenced in place.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encoded_len_varint};

use crate::frame::scattered::{self, Scattered};
use crate::frame::{self, Kind};
use crate::tensor::put_keys;
use crate::v1::{self, contribution, pull_part_response, record, update};

/// Size in bytes below which copying a tensor is cheaper than sending it as a separate buffer.
pub const OWN_BUFFER_BYTES: usize = 2048;

/// Size of the reusable buffer for everything but large tensors. A buffer that started empty would
/// be reallocated after each tensor.
const OPEN_BYTES: usize = 64 << 10;

/// Encoded data waiting to be written to a socket.
#[derive(Debug, Default)]
pub struct Segments {
    sealed: Outgoing,
    open: BytesMut,
}

/// A queue of buffers for vectored writes.
#[derive(Debug, Default)]
pub struct Outgoing {
    buffers: VecDeque<Bytes>,
    remaining: usize,
}

impl Outgoing {
    /// Returns the unwritten buffers, in order.
    pub(crate) fn buffers(&self) -> impl Iterator<Item = &[u8]> {
        self.buffers.iter().map(|buffer| &buffer[..])
    }

    fn push(&mut self, buffer: Bytes) {
        self.remaining += buffer.len();
        self.buffers.push_back(buffer);
    }
}

impl Buf for Outgoing {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.buffers.front().map_or(&[], |buffer| buffer)
    }

    fn advance(&mut self, mut count: usize) {
        assert!(
            count <= self.remaining,
            "cannot advance by {count} bytes: only {} remain",
            self.remaining
        );
        self.remaining -= count;
        while count > 0
            && let Some(front) = self.buffers.front_mut()
        {
            let step = count.min(front.len());
            front.advance(step);
            count -= step;
            if front.is_empty() {
                self.buffers.pop_front();
            }
        }
    }
}

impl Segments {
    /// Appends a complete frame.
    ///
    /// # Panics
    /// Panics if the message exceeds the frame size limit. Callers must check this first.
    pub fn frame(&mut self, kind: Kind, request: u64, message: &impl Gather) {
        let len = message.encoded_len();
        if !self.open.try_reclaim(OPEN_BYTES) {
            self.ensure_capacity();
        }
        frame::put_header(&mut self.open, kind, request, len);
        message.gather(self);
    }

    /// Appends raw bytes without a frame header.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.open.put_slice(bytes);
    }

    /// Returns everything appended so far, as a buffer to write from.
    pub fn outgoing(&mut self) -> &mut Outgoing {
        self.seal();
        &mut self.sealed
    }

    /// Ensures capacity for a copied tensor and the fields after it. Letting the buffer grow would
    /// move its contents.
    fn ensure_capacity(&mut self) {
        if self.open.capacity() - self.open.len() < 2 * OWN_BUFFER_BYTES {
            self.seal();
            self.open = BytesMut::with_capacity(OPEN_BYTES);
        }
    }

    fn seal(&mut self) {
        if !self.open.is_empty() {
            self.sealed.push(self.open.split().freeze());
        }
    }

    /// Appends a varint. Prost's encoder makes a call and a copy for each byte of a `BytesMut`.
    #[inline(always)]
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.open.extend_from_slice(&[value as u8 | 0x80]);
            value >>= 7;
        }
        self.open.extend_from_slice(&[value as u8]);
    }

    #[inline(always)]
    fn key(&mut self, tag: u32, wire_type: WireType) {
        self.varint((tag << 3 | wire_type as u32).into());
    }

    /// Appends the tag and length of a length-delimited field.
    #[inline(always)]
    fn head(&mut self, tag: u32, len: usize) {
        self.key(tag, WireType::LengthDelimited);
        self.varint(len as u64);
    }

    #[inline(always)]
    fn uint(&mut self, tag: u32, value: impl Into<u64>) {
        let value = value.into();
        if value != 0 {
            self.key(tag, WireType::Varint);
            self.varint(value);
        }
    }

    /// Appends a `bytes` field unless it is empty.
    fn bytes(&mut self, tag: u32, bytes: &Bytes) {
        if !bytes.is_empty() {
            self.element(tag, bytes);
        }
    }

    /// Appends a `bytes` field stored in several pieces, unless it is empty.
    fn scattered(&mut self, tag: u32, bytes: &Scattered) {
        if !bytes.is_empty() {
            self.head(tag, bytes.len());
            bytes.pieces().for_each(|piece| self.piece(piece));
        }
    }

    /// Appends one element of a `repeated bytes` field.
    fn element(&mut self, tag: u32, bytes: &Bytes) {
        self.head(tag, bytes.len());
        self.piece(bytes);
    }

    fn piece(&mut self, bytes: &Bytes) {
        if bytes.len() < OWN_BUFFER_BYTES {
            self.ensure_capacity();
            self.open.extend_from_slice(bytes);
        } else {
            self.seal();
            self.sealed.push(bytes.clone());
        }
    }

    /// Appends a packed field of unsigned integers.
    fn packed(&mut self, tag: u32, numbers: &[impl Copy + Into<u64>]) {
        if !numbers.is_empty() {
            self.head(tag, numbers.iter().map(|&n| encoded_len_varint(n.into())).sum());
            numbers.iter().for_each(|&number| self.varint(number.into()));
        }
    }

    fn message(&mut self, tag: u32, message: &impl Gather) {
        self.head(tag, message.encoded_len());
        message.gather(self);
    }

    fn float(&mut self, tag: u32, value: f32) {
        if value != 0.0 {
            prost::encoding::float::encode(tag, &value, &mut self.open);
        }
    }

    /// Appends a packed `fixed64` field.
    fn fixed(&mut self, tag: u32, numbers: &[u64]) {
        if !numbers.is_empty() {
            self.head(tag, size_of_val(numbers));
            put_keys(&mut self.open, numbers);
        }
    }

    /// Appends a message without bulk data, if present.
    fn optional(&mut self, tag: u32, message: Option<&impl Message>) {
        if let Some(message) = message {
            self.small(tag, message);
        }
    }

    /// Appends a message without bulk data.
    fn small(&mut self, tag: u32, message: &impl Message) {
        self.head(tag, message.encoded_len());
        message.encode_raw(&mut self.open);
    }
}

/// A message that can be appended to [`Segments`].
///
/// Implementations write fields in field number order, as the generated code does.
pub trait Gather: Message {
    /// Appends the message without a length prefix.
    fn gather(&self, out: &mut Segments);
}

impl Gather for v1::PullRequest {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.job);
        out.uint(2, self.incarnation);
        self.parts.iter().for_each(|part| out.message(3, part));
        out.bytes(4, &self.traceparent);
    }
}

impl Gather for v1::PullPart {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.shard);
        out.uint(2, self.epoch);
        self.rows.iter().for_each(|rows| out.message(3, rows));
        self.dense.iter().for_each(|dense| out.small(4, dense));
        out.optional(5, self.state.as_ref());
        out.uint(6, self.latest);
    }
}

impl Gather for v1::PullRows {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.variable);
        out.bytes(2, &self.keys);
        out.uint(3, self.compressed);
        out.bytes(4, &self.more_tables);
    }
}

impl Gather for v1::PullResponse {
    fn gather(&self, out: &mut Segments) {
        self.parts.iter().for_each(|part| out.message(1, part));
        out.uint(2, self.crowded);
    }
}

impl Gather for v1::PullPartResponse {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.shard);
        match &self.result {
            Some(pull_part_response::Result::Pulled(pulled)) => out.message(2, pulled),
            Some(pull_part_response::Result::Redirect(redirect)) => out.small(3, redirect),
            Some(pull_part_response::Result::Retry(retry)) => out.small(4, retry),
            None => {}
        }
    }
}

impl Gather for v1::PulledPart {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.lsn);
        self.rows.iter().for_each(|rows| out.element(2, rows));
        self.dense.iter().for_each(|dense| out.message(3, dense));
        self.state.iter().for_each(|state| out.message(4, state));
        out.uint(5, self.changed_lsn);
        out.optional(20, self.progress.as_ref());
        out.optional(21, self.row_updates.as_ref());
        out.uint(110, self.clock);
    }
}

impl Gather for v1::PulledState {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.sequence);
        out.packed(2, &self.steps);
        out.bytes(3, &self.floats);
    }
}

impl Gather for v1::PulledDense {
    fn gather(&self, out: &mut Segments) {
        out.packed(scattered::BLOCKS, &self.blocks);
        out.scattered(scattered::VALUES, &self.values);
        out.uint(scattered::UNINITIALIZED, self.uninitialized);
    }
}

impl Gather for v1::PushRequest {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.request);
        out.uint(2, self.job);
        out.uint(3, self.session);
        out.uint(4, self.incarnation);
        out.uint(5, self.view_version);
        out.uint(6, self.clock);
        self.parts.iter().for_each(|part| out.message(7, part));
        out.bytes(8, &self.traceparent);
        self.steps.iter().for_each(|step| out.small(9, step));
        out.uint(10, self.began);
        out.optional(20, self.trained.as_ref());
    }
}

impl Gather for v1::PushPart {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.shard);
        out.uint(2, self.epoch);
        out.uint(3, self.sequence);
        self.updates.iter().for_each(|update| out.message(4, update));
        out.uint(5, self.rollback_epoch);
        out.optional(110, self.read.as_ref());
    }
}

impl Gather for v1::Update {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.variable);
        match &self.body {
            Some(update::Body::Rows(rows)) => out.message(2, rows),
            Some(update::Body::Gradients(blocks)) => out.message(3, blocks),
            Some(update::Body::Values(blocks)) => out.message(4, blocks),
            Some(update::Body::Assignment(assignment)) => out.message(60, assignment),
            Some(update::Body::Contribution(contribution)) => out.message(70, contribution),
            None => {}
        }
        out.uint(5, self.compressed);
        out.bytes(6, &self.summaries);
        out.bytes(7, &self.more_tables);
        if let Some(scale) = self.lr_scale {
            prost::encoding::float::encode(120, &scale, &mut out.open);
        }
        out.float(121, self.epoch);
        out.uint(123, self.missed_steps);
        out.uint(124, self.job_steps);
        out.uint(125, self.job_samples);
    }
}

impl Gather for v1::Assignment {
    fn gather(&self, out: &mut Segments) {
        out.bytes(1, &self.keys);
        out.bytes(2, &self.values);
        out.uint(3, self.first_column);
        if let Some(steps) = self.steps {
            out.key(4, WireType::Varint);
            out.varint(steps);
        }
        out.uint(5, self.imported);
        out.uint(40, self.keeps_state);
    }
}

impl Gather for v1::Contribution {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.round);
        match &self.body {
            Some(contribution::Body::Rows(rows)) => out.message(2, rows),
            Some(contribution::Body::Gradients(blocks)) => out.message(3, blocks),
            None => {}
        }
    }
}

impl Gather for v1::RowGradients {
    fn gather(&self, out: &mut Segments) {
        out.bytes(scattered::KEYS, &self.keys);
        out.scattered(scattered::VALUES, &self.gradients);
    }
}

impl Gather for v1::DenseBlocks {
    fn gather(&self, out: &mut Segments) {
        out.packed(scattered::BLOCKS, &self.blocks);
        out.scattered(scattered::VALUES, &self.values);
    }
}

impl Gather for v1::ReplicateRequest {
    fn gather(&self, out: &mut Segments) {
        out.optional(1, self.source.as_ref());
        out.uint(2, self.incarnation);
        self.shards.iter().for_each(|shard| out.message(3, shard));
        self.cold_rows.iter().for_each(|rows| out.small(4, rows));
    }
}

impl Gather for v1::ShardRecords {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.job);
        out.uint(2, self.shard);
        out.uint(3, self.epoch);
        out.uint(4, self.commit_lsn);
        self.records.iter().for_each(|record| out.message(5, record));
        out.optional(6, self.check.as_ref());
    }
}

impl Gather for v1::Record {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.lsn);
        out.uint(2, self.previous_lsn);
        match &self.body {
            Some(record::Body::Push(push)) => out.message(3, push),
            Some(other) => other.encode(&mut out.open),
            None => {}
        }
        out.bytes(130, &self.traceparent);
    }
}

impl Gather for v1::PushRecord {
    fn gather(&self, out: &mut Segments) {
        out.uint(1, self.session);
        out.uint(2, self.sequence);
        out.uint(3, self.clock);
        out.optional(4, self.rejection.as_ref());
        self.updates.iter().for_each(|update| out.message(5, update));
        self.steps.iter().for_each(|step| out.small(6, step));
        out.uint(7, self.dropped_rows);
        out.optional(20, self.trained.as_ref());
    }
}

impl Gather for v1::ResolvedUpdate {
    fn gather(&self, out: &mut Segments) {
        if let Some(update) = &self.update {
            out.message(1, update);
        }
        out.fixed(2, &self.step_counts);
        self.scalars.iter().for_each(|scalars| out.small(3, scalars));
    }
}

/// Implements `Gather` by copying, for small messages.
macro_rules! copied {
    ($($message:ty),*) => {
        $(impl Gather for $message {
            fn gather(&self, out: &mut Segments) {
                self.encode_raw(&mut out.open);
            }
        })*
    };
}

copied!(v1::PushResponse, v1::ReplicateResponse, v1::Failure, ());

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::push_part_response;
    use proptest::prelude::*;

    /// Generates tensors on both sides of `OWN_BUFFER_BYTES`.
    fn tensor() -> impl Strategy<Value = Bytes> {
        prop_oneof![Just(0usize), 1usize..100, OWN_BUFFER_BYTES - 1..OWN_BUFFER_BYTES + 2]
            .prop_map(|len| (0..len).map(|at| at as u8).collect())
    }

    fn blocks() -> impl Strategy<Value = v1::DenseBlocks> {
        (any::<Vec<u32>>(), prop::collection::vec(tensor(), 0..4)).prop_map(|(blocks, pieces)| {
            v1::DenseBlocks { blocks, values: pieces.into_iter().collect() }
        })
    }

    fn body() -> impl Strategy<Value = Option<update::Body>> {
        prop_oneof![
            Just(None),
            (tensor(), prop::collection::vec(tensor(), 0..4)).prop_map(|(keys, pieces)| {
                let gradients = pieces.into_iter().collect();
                Some(update::Body::Rows(v1::RowGradients { keys, gradients }))
            }),
            blocks().prop_map(|blocks| Some(update::Body::Gradients(blocks))),
            blocks().prop_map(|blocks| Some(update::Body::Values(blocks))),
            (tensor(), tensor(), 0..3u32, proptest::option::of(0..300u64), any::<bool>()).prop_map(
                |(keys, values, first_column, steps, imported)| {
                    let keeps_state = first_column == 1;
                    let assignment =
                        v1::Assignment { keys, values, first_column, steps, imported, keeps_state };
                    Some(update::Body::Assignment(assignment))
                }
            ),
        ]
    }

    fn pulled() -> impl Strategy<Value = Option<pull_part_response::Result>> {
        let dense = (any::<Vec<u32>>(), tensor(), any::<u32>()).prop_map(
            |(blocks, values, uninitialized)| v1::PulledDense {
                blocks,
                values: values.into(),
                uninitialized,
            },
        );
        let lists = (prop::collection::vec(tensor(), 0..4), prop::collection::vec(dense, 0..3));
        prop_oneof![
            Just(None),
            any::<i32>()
                .prop_map(|reason| Some(pull_part_response::Result::Retry(v1::Retry { reason }))),
            any::<u64>().prop_map(|epoch| {
                let primary = Some(v1::ServerRef { node: 1, incarnation: epoch });
                Some(pull_part_response::Result::Redirect(v1::Redirect { epoch, primary }))
            }),
            (any::<u64>(), lists).prop_map(|(lsn, (rows, dense))| {
                let clock = lsn.rotate_left(9);
                let state = rows.first().cloned().map(|floats| v1::PulledState {
                    sequence: lsn,
                    steps: vec![0, clock],
                    floats,
                });
                Some(pull_part_response::Result::Pulled(v1::PulledPart {
                    lsn,
                    rows,
                    dense,
                    state,
                    changed_lsn: lsn / 2,
                    progress: Some(v1::JobProgress { samples: lsn, ..Default::default() }),
                    row_updates: Some(v1::RowUpdates { total: lsn, dropped: clock }),
                    clock,
                }))
            }),
        ]
    }

    fn assert_same_encoding(message: &impl Gather) -> Result<(), TestCaseError> {
        let mut segments = Segments::default();
        segments.frame(Kind::Pull, 7, message);
        let outgoing = segments.outgoing();
        prop_assert_eq!(outgoing.buffers().map(<[u8]>::len).sum::<usize>(), outgoing.remaining());
        let mut wire = BytesMut::new();
        while outgoing.has_remaining() {
            // A socket write can end at any offset.
            let piece = outgoing.chunk().len().min(1000);
            wire.extend_from_slice(&outgoing.chunk()[..piece]);
            outgoing.advance(piece);
        }
        let frame = frame::take(&mut wire).unwrap().unwrap();
        prop_assert_eq!((frame.kind, frame.request), (Kind::Pull, 7));
        prop_assert_eq!(&frame.body[..], &message.encode_to_vec()[..]);
        prop_assert!(wire.is_empty());
        Ok(())
    }

    #[test]
    fn small_tensors_are_packed_into_few_buffers() {
        let rows = (0..100).map(|byte| vec![byte; OWN_BUFFER_BYTES - 1].into()).collect();
        let part = v1::PulledPart { rows, ..Default::default() };
        let mut segments = Segments::default();
        part.gather(&mut segments);
        let out = segments.outgoing();
        assert!(out.buffers.len() <= 5 && out.buffers.iter().all(|one| one.len() <= OPEN_BYTES));
        assert_eq!(out.copy_to_bytes(out.remaining()), part.encode_to_vec());
    }

    proptest! {
        #[test]
        fn gathered_requests_match_the_generated_encoding(
            numbers: [u64; 6],
            updates in prop::collection::vec((any::<u32>(), body()), 0..4),
            tensors in prop::collection::vec((any::<u32>(), tensor()), 0..4),
            shard: u32,
            traceparent in tensor(),
        ) {
            let [request, job, session, incarnation, view_version, clock] = numbers;
            let updates = updates.into_iter().map(|(variable, body)| v1::Update {
                variable,
                body,
                lr_scale: (shard % 2 == 0).then_some(0.0),
                epoch: (shard % 3) as f32,
                compressed: !traceparent.is_empty(),
                summaries: traceparent.clone(),
                more_tables: traceparent.clone(),
                missed_steps: shard,
                job_steps: clock,
                job_samples: job,
            });
            let part = v1::PushPart { shard, epoch: clock, sequence: job, updates: updates.collect(), rollback_epoch: job, read: Some(v1::Read { lsn: clock, clock: job }) };
            let parts = vec![part, v1::PushPart::default()];
            assert_same_encoding(&v1::PushRequest {
                request, job, session, incarnation, view_version, clock, parts, traceparent: traceparent.clone(),
                began: job,
                steps: vec![v1::TaskStep { run: job, task: clock, rows: 3, floor: 1 }; 2],
                trained: Some(v1::StepProgress { added: None, round: clock }),
            })?;
            let compressed = shard % 2 == 0;
            let rows = tensors.into_iter();
            let rows = rows.map(|(variable, keys)| v1::PullRows {
                variable, keys, compressed, more_tables: traceparent.clone()
            });
            let dense = v1::PullDense {
                variable: shard, have_lsn: clock, first_block: 1, end_block: shard, compressed,
            };
            let state = Some(v1::PullState { session, marks: traceparent.clone() });
            let part = v1::PullPart {
                shard, epoch: clock, rows: rows.collect(), dense: vec![dense; 2], state,
                latest: shard % 3 == 0,
            };
            let parts = vec![part, v1::PullPart::default()];
            assert_same_encoding(&v1::PullRequest { job, incarnation, parts, traceparent })?;
        }

        #[test]
        fn gathered_responses_match_the_generated_encoding(
            parts in prop::collection::vec((any::<u32>(), pulled()), 0..4), lsn: u64,
        ) {
            let parts = parts.into_iter().map(|(shard, result)| v1::PullPartResponse { shard, result });
            let parts: Vec<_> = parts.collect();
            assert_same_encoding(&v1::PullResponse { crowded: parts.len() % 2 == 1, parts })?;
            let done = v1::PushOutcome {
                lsn, repeated: true, rejection: None, stale_clocks: Some(lsn), stale_records: Some(0),
            };
            let result = Some(push_part_response::Result::Done(done));
            let part = v1::PushPartResponse { shard: 1, sequence: lsn, result };
            assert_same_encoding(&v1::PushResponse { request: lsn, parts: vec![part] })?;
            assert_same_encoding(&v1::Failure { code: 3, message: "no".into() })?;
        }

        #[test]
        fn gathered_records_match_the_generated_encoding(
            numbers: [u64; 4],
            powers: (f32, f64, f64),
            updates in prop::collection::vec((any::<u32>(), body()), 0..4),
            rejected: bool,
            traceparent in tensor(),
        ) {
            let [lsn, previous_lsn, session, clock] = numbers;
            let (learning_rate, beta1_power, beta2_power) = powers;
            let updates = updates.into_iter().map(|(variable, body)| {
                let update = Some(v1::Update { variable, body, lr_scale: Some(0.5), epoch: 1.5, ..Default::default() });
                let scalars = v1::StepScalars {
                    variables: 2, learning_rate, missed_steps: variable, beta1_power, beta2_power
                };
                v1::ResolvedUpdate { update, step_counts: vec![clock, 0], scalars: vec![scalars; 2] }
            });
            let rejection = rejected.then_some(v1::Rejection { reason: 3, variable: 1 });
            let updates = updates.chain([v1::ResolvedUpdate::default()]).collect();
            let step = v1::TaskStep { run: lsn, task: clock, rows: 3, floor: 1 };
            let steps = vec![step; 2 * usize::from(rejected)];
            let trained = Some(v1::StepProgress { added: None, round: clock });
            let push = v1::PushRecord {
                session, sequence: lsn, clock, rejection, updates, steps, trained,
                dropped_rows: clock,
            };
            let bodies = [
                None,
                Some(record::Body::Push(push)),
                Some(record::Body::Left(v1::ParticipantLeft { session, participant_id: clock, ..Default::default() })),
                Some(record::Body::RolledBack(v1::RolledBack {})),
            ];
            let record = |body| v1::Record { lsn, previous_lsn, body, traceparent: traceparent.clone() };
            let records = bodies.map(record).to_vec();
            let check = rejected.then_some(v1::Check { lsn, digest: clock });
            let shard = v1::ShardRecords { job: clock, shard: 3, epoch: lsn, commit_lsn: lsn, records, check };
            let source = Some(v1::ServerRef { node: 1, incarnation: clock });
            let shards = vec![shard, v1::ShardRecords::default()];
            let cold_rows = vec![v1::ColdRows { job: clock, shard: 3, variable: 1, keys: vec![7; 8].into() }];
            assert_same_encoding(&v1::ReplicateRequest { source, incarnation: lsn, shards, cold_rows })?;
            let ack = v1::ShardAck {
                job: 1, shard: 2, epoch: clock, last_lsn: lsn,
                not_ready: rejected, diverged: !rejected, rewriting: rejected,
            };
            assert_same_encoding(&v1::ReplicateResponse { shards: vec![ack; 2], headroom: rejected.then_some(lsn) })?;
        }
    }
}
