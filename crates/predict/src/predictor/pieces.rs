//! Cuts the rows of a run into pieces, so that its memory does not grow with them.

use std::borrow::Cow;
use std::ops::Range;

use downpour_features::Encoded;

use super::Predictor;
use crate::ids::Stage;
use crate::runtime::Network;

/// The working memory of one piece. Larger ones are no faster, because they leave the CPU's caches.
const PIECE_BYTES: usize = 32 << 20;

/// A run of more pieces takes about a tenth of a second, or more.
const SHORT_PIECES_MAX: usize = 4;

/// The working memory that rows need in one network.
pub(super) struct Cost<'a> {
    row_bytes: usize,
    /// For each feature, the memory of looking up one key.
    key_bytes: &'a [usize],
    /// The features that are equal in all rows, and are therefore looked up once.
    shared: &'a [bool],
}

impl Cost<'_> {
    fn of(&self, batch: &Encoded, rows: &Range<usize>) -> usize {
        let features = batch.features.iter().zip(self.key_bytes).enumerate();
        let own = features.filter(|(feature, _)| self.shared.get(*feature) != Some(&true));
        let lookups = own.map(|(_, (keys, bytes))| {
            (keys.offsets[rows.end] - keys.offsets[rows.start]) as usize * bytes
        });
        lookups.fold(self.row_bytes.saturating_mul(rows.len()), usize::saturating_add)
    }

    fn fits(&self, batches: &[Cow<'_, Encoded>]) -> bool {
        let costs = batches.iter().map(|batch| self.of(batch, &(0..batch.rows())));
        costs.fold(0, usize::saturating_add) <= PIECE_BYTES
    }

    /// Returns the consecutive pieces of `batch`. Each has at least one row.
    pub(super) fn pieces<'b>(&self, batch: &'b Encoded) -> impl Iterator<Item = Cow<'b, Encoded>> {
        let mut start = 0;
        std::iter::from_fn(move || {
            let mut rows = start..batch.rows();
            while rows.len() > 1 && self.of(batch, &rows) > PIECE_BYTES {
                let parts = self.of(batch, &rows).div_ceil(PIECE_BYTES);
                rows.end = start + (rows.len() / parts).max(1);
            }
            start = rows.end;
            match rows.len() {
                0 => None,
                length if length == batch.rows() => Some(Cow::Borrowed(batch)),
                _ => {
                    let mut piece = Encoded::default();
                    piece.features.resize_with(batch.features.len(), Default::default);
                    piece.extend(batch, rows);
                    Some(Cow::Owned(piece))
                }
            }
        })
    }
}

impl Predictor {
    /// Returns true if scoring this many rows takes so long that other requests should not wait.
    #[must_use]
    pub fn is_long_run(&self, rows: usize) -> bool {
        self.network.row_bytes().saturating_mul(rows) > SHORT_PIECES_MAX * PIECE_BYTES
    }

    pub(super) fn cost<'a>(&'a self, network: &Network, shared: &'a [bool]) -> Cost<'a> {
        Cost { row_bytes: network.row_bytes(), key_bytes: self.shared.feed.key_bytes(), shared }
    }

    /// Returns `batches` in pieces, unless they fit into one run.
    pub(super) fn cut(&self, batches: &[Cow<'_, Encoded>]) -> Option<Vec<Cow<'static, Encoded>>> {
        let mut cost = self.cost(&self.network, &[]);
        cost.row_bytes += self.stages().iter().map(Stage::row_bytes).sum::<usize>();
        // The IDs that the model has computed for a run need not be in the order of its rows.
        let has_ids = |batch: &Cow<Encoded>| batch.features.len() > self.schema().features().len();
        if cost.fits(batches) || batches.iter().any(has_ids) {
            return None;
        }
        let pieces = batches.iter().flat_map(|batch| cost.pieces(batch));
        Some(pieces.map(|piece| Cow::Owned(piece.into_owned())).collect())
    }
}
