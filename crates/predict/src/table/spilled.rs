//! Changed rows that a follower has moved from its memory to disk.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use memmap2::{Advice, Mmap};

use super::{Row, position};

/// At least one row, in the order of the keys. A removed row is NaN, which no checkpoint can hold.
pub(super) struct Spilled {
    dim: usize,
    keys: Mmap,
    rows: Mmap,
}

fn map(file: BufWriter<File>) -> io::Result<Mmap> {
    let file = file.into_inner()?;
    // SAFETY: The file has no name, and this is its only handle.
    let mapped = unsafe { Mmap::map(&file) }?;
    _ = mapped.advise(Advice::Random);
    Ok(mapped)
}

impl Spilled {
    pub(super) fn write<'a>(
        directory: &Path,
        dim: usize,
        sorted: impl Iterator<Item = (u64, Row<'a>)>,
    ) -> io::Result<Self> {
        let mut keys = BufWriter::new(tempfile::tempfile_in(directory)?);
        let mut rows = BufWriter::new(tempfile::tempfile_in(directory)?);
        let removed = vec![f32::NAN; dim];
        for (key, row) in sorted {
            let floats = if let Row::Changed(floats) = row { floats } else { &removed };
            keys.write_all(&key.to_ne_bytes())?;
            rows.write_all(bytemuck::cast_slice(floats))?;
        }
        Ok(Self { dim, keys: map(keys)?, rows: map(rows)? })
    }

    pub(super) fn len(&self) -> usize {
        self.keys().len()
    }

    pub(super) fn find(&self, key: u64) -> Option<Row<'_>> {
        position(self.keys(), key).ok().map(|index| self.row(index))
    }

    /// Iterates over these rows and the `older` ones that they do not replace.
    pub(super) fn merged_with<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = (u64, Row<'a>)> {
        let mut sides = [self, older].map(|side| {
            (0..side.len()).map(move |index| (side.keys()[index], side.row(index))).peekable()
        });
        std::iter::from_fn(move || {
            let lowest = sides.iter_mut().filter_map(|side| Some(side.peek()?.0)).min()?;
            let [new, old] = sides.each_mut().map(|side| side.next_if(|(key, _)| *key == lowest));
            new.or(old)
        })
    }

    pub(super) fn keys(&self) -> &[u64] {
        bytemuck::cast_slice(&self.keys)
    }

    /// Returns the stored floats of `key` without reading them.
    pub(super) fn floats_of(&self, key: u64) -> Option<&[f32]> {
        position(self.keys(), key).ok().map(|index| self.floats(index))
    }

    fn floats(&self, index: usize) -> &[f32] {
        &bytemuck::cast_slice(&self.rows)[index * self.dim..][..self.dim]
    }

    fn row(&self, index: usize) -> Row<'_> {
        let floats = self.floats(index);
        if floats[0].is_nan() { Row::Unseen(self.keys()[index]) } else { Row::Changed(floats) }
    }
}
