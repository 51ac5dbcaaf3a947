//! Chooses the hot rows that go to disk, with the generalized CLOCK algorithm (Smith, 1978,
//! "Sequentiality and prefetching in database systems").

use crate::storage::arena::Arena;

/// The number of times that the hand can pass a row without choosing it. A step counts twice,
/// with its pull and its push.
pub(crate) const USES_MAX: u8 = 8;

/// The recent uses of a table's hot rows. The last row of the arena takes the place of one that
/// leaves, just behind the hand, so a new row gets a whole turn.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// By slab and offset. A row without an entry has not been used.
    uses: Vec<Vec<u8>>,
    hand: u32,
    /// The number of steps that the hand may still take, or has taken too many.
    pub(crate) credit: f64,
}

impl Clock {
    pub(super) fn bytes(&self) -> usize {
        self.uses.iter().map(|uses| size_of::<Vec<u8>>() + uses.capacity()).sum()
    }

    #[inline]
    fn uses_mut(&mut self, hot: &Arena, row: u32) -> &mut u8 {
        let (slab, offset) = hot.slab_and_offset(row);
        if slab >= self.uses.len() {
            self.uses.resize_with(slab + 1, Vec::new);
        }
        let uses = &mut self.uses[slab];
        if offset >= uses.len() {
            uses.resize(offset + 1, 0);
        }
        &mut uses[offset]
    }

    #[inline]
    pub(crate) fn touch(&mut self, hot: &Arena, row: u32) {
        let uses = self.uses_mut(hot, row);
        *uses = USES_MAX.min(*uses + 1);
    }

    /// Notes that the `last` row is about to take the place of `gap`, which may be itself.
    pub(crate) fn before_swap_remove(&mut self, hot: &Arena, gap: u32, last: u32) {
        *self.uses_mut(hot, gap) = *self.uses_mut(hot, last);
        *self.uses_mut(hot, last) = 0;
        self.uses.truncate(hot.slab_and_offset(last).0 + 1);
    }

    /// Moves the hand until it has found `count` unused rows, and returns them in ascending order.
    /// Gives up after one turn.
    pub(crate) fn choose(&mut self, hot: &Arena, count: usize) -> Option<Vec<u32>> {
        let start = self.hand;
        let mut chosen = Vec::with_capacity(count);
        for row in hot.numbers_from(start).chain(hot.numbers().take_while(|&row| row < start)) {
            self.credit -= 1.0;
            match self.uses_mut(hot, row) {
                0 => chosen.push(row),
                uses => *uses -= 1,
            }
            if chosen.len() == count {
                self.hand = row + 1;
                chosen.sort_unstable();
                return Some(chosen);
            }
        }
        None
    }
}
