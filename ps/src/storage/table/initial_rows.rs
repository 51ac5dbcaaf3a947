//! The initial values of the keys of a request that have no row.
//!
//! Drawing a row costs several times as much as updating one, and a push creates the rows that its
//! pull has just drawn. So the latest pulls of the process keep theirs. A row is identified by its
//! initializer, key and dimension, which determine its values, so this affects only performance.

use std::collections::VecDeque;
use std::sync::Arc;

use downpour_core::model::init::{Initializer, NormalSamples};
use parking_lot::Mutex;

/// The memory of the rows that wait for their pushes.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// The most pulls whose rows wait, which bounds the search.
const KEPT_PULLS_MAX: usize = 512;
/// The most rows in a row that another push may have created since they were drawn.
const SKIPPED_MAX: usize = 8;

/// The oldest pull is first. The number is the sum of their bytes.
static KEPT: Mutex<(VecDeque<KeptPull>, usize)> = Mutex::new((VecDeque::new(), 0));

/// What a pull has drawn, after its first row.
type KeptPull = (NewRow, Arc<Drawn>);

/// The initializer, the key and the dimension of a row.
pub(super) type NewRow = (Initializer, u64, usize);

#[derive(Debug)]
struct Drawn {
    rows: Vec<NewRow>,
    values: Vec<f32>,
}

impl Drawn {
    fn new(rows: Vec<NewRow>) -> Arc<Self> {
        let wanted = rows.iter().map(|(initializer, key, dim)| (initializer, *key, *dim));
        let mut samples = Initializer::presample(wanted);
        let mut values = vec![0.0; rows.iter().map(|(.., dim)| dim).sum()];
        let mut rest = &mut values[..];
        for (initializer, key, dim) in &rows {
            let own;
            (own, rest) = rest.split_at_mut(*dim);
            initializer.write(*key, &mut samples, own);
        }
        Arc::new(Self { rows, values })
    }

    fn bytes(&self) -> usize {
        size_of_val(&self.rows[..]) + size_of_val(&self.values[..])
    }
}

/// Initial values that are drawn together, and taken in their order. The default value has none.
#[derive(Debug, Default)]
pub(super) struct InitialRows {
    drawn: Option<Arc<Drawn>>,
    /// The next row, and the start of its values.
    next: (usize, usize),
}

impl InitialRows {
    /// Draws `rows`.
    pub(super) fn new(rows: Vec<NewRow>) -> Self {
        Self { drawn: (!rows.is_empty()).then(|| Drawn::new(rows)), next: (0, 0) }
    }

    /// Draws `rows`, and keeps them for a push.
    pub(super) fn for_pull(rows: Vec<NewRow>) -> Self {
        let own = Self::new(rows);
        if let Some(drawn) = &own.drawn {
            let (pulls, bytes) = &mut *KEPT.lock();
            *bytes += drawn.bytes();
            pulls.push_back((drawn.rows[0], drawn.clone()));
            while (*bytes > KEPT_BYTES_MAX || pulls.len() > KEPT_PULLS_MAX)
                && let Some((_, oldest)) = pulls.pop_front()
            {
                *bytes -= oldest.bytes();
            }
        }
        own
    }

    /// Takes `rows` from their pull, or else draws them.
    pub(super) fn for_push(rows: Vec<NewRow>) -> Self {
        let kept = rows.first().and_then(|first| {
            let (pulls, bytes) = &mut *KEPT.lock();
            let at = pulls.iter().rposition(|(own, _)| own.1 == first.1 && own == first)?;
            pulls.remove(at).map(|(_, drawn)| drawn).inspect(|drawn| *bytes -= drawn.bytes())
        });
        match kept.filter(|drawn| drawn.rows.last() == rows.last()) {
            Some(drawn) => Self { drawn: Some(drawn), next: (0, 0) },
            None => Self::new(rows),
        }
    }

    /// Writes the initial values of any row.
    pub(super) fn write(&mut self, initializer: &Initializer, key: u64, out: &mut [f32]) {
        let (next, mut start) = self.next;
        if let Some(drawn) = &self.drawn {
            for (at, row) in drawn.rows.iter().enumerate().skip(next).take(SKIPPED_MAX + 1) {
                if row.1 == key && *row == (*initializer, key, out.len()) {
                    self.next = (at + 1, start + out.len());
                    return out.copy_from_slice(&drawn.values[start..][..out.len()]);
                }
                start += row.2;
            }
        }
        initializer.write(key, &mut NormalSamples::default(), out);
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::model::init::Init;

    use super::*;

    #[test]
    fn values_do_not_depend_on_what_was_drawn_or_kept() {
        let [own, other] =
            [1, 2].map(|salt| Initializer::new(Init::Normal { mean: 0.0, std: 1.0 }, 7, salt));
        let rows = |initializer| Vec::from_iter((0..30).map(|key| (initializer, key, 3)));
        drop(InitialRows::for_pull(rows(own)));
        drop(InitialRows::for_pull(rows(other)));
        let mut pushed = InitialRows::for_push(rows(own));
        for (initializer, key, dim) in
            [(own, 0, 3), (other, 1, 3), (own, 1, 2), (own, 4, 3), (own, 2, 3), (own, 29, 3)]
        {
            let mut written = vec![0.0; dim];
            let mut expected = vec![0.0; dim];
            pushed.write(&initializer, key, &mut written);
            initializer.write(key, &mut NormalSamples::default(), &mut expected);
            assert_eq!(written, expected, "{key}");
        }
        assert_eq!(pushed.next, (5, 15));
    }
}
