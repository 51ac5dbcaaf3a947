//! What examining data files has found, so that other processes need not open them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use downpour_core::hash::{fnv1a, mix64};
use serde::{Deserialize, Serialize};

use crate::source::discover::Found;
use crate::source::format::Compression;
use crate::source::storage;
use crate::source::survey::{Content, DataFile};
use crate::source::text::TextForm;

/// The number of datasets whose files an inventory remembers.
const DATASETS_MAX: u8 = 4;

/// The formats, columns and row counts of the files of some datasets.
///
/// An entry applies only to the version of a file that was examined, and to the options that it was
/// read with. An outdated inventory therefore costs time, and changes no result.
#[derive(Clone, Default)]
pub struct Inventory {
    /// By [`stamp`].
    files: BTreeMap<u64, (Arc<[String]>, Facts)>,
    /// Most files have the same columns, and there may be millions of files.
    columns: HashSet<Arc<[String]>>,
}

/// See [`DataFile`].
#[derive(Clone, Serialize, Deserialize)]
struct Facts {
    content: Content,
    compression: Option<Compression>,
    #[serde(default)]
    text: TextForm,
    rows: u64,
    exact: bool,
    hash: u64,
    /// The number of later datasets that did not have the file.
    age: u8,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    columns: Vec<Vec<String>>,
    /// Each file's stamp and its index in `columns`.
    files: Vec<(u64, usize, Facts)>,
}

impl Inventory {
    /// Returns the stored form, which is JSON that is compressed with zstd.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut stored = Stored::default();
        let mut indices = HashMap::new();
        for (&stamp, (columns, facts)) in &self.files {
            let index = *indices.entry(columns.as_ptr()).or_insert_with(|| {
                stored.columns.push(columns.to_vec());
                stored.columns.len() - 1
            });
            stored.files.push((stamp, index, facts.clone()));
        }
        let json = serde_json::to_vec(&stored).expect("an inventory serializes to JSON");
        zstd::encode_all(json.as_slice(), 0).expect("compressing into memory succeeds")
    }

    /// Reads the result of [`Inventory::to_bytes`].
    ///
    /// # Errors
    /// Fails if this version cannot read the bytes.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        let stored: Stored = serde_json::from_slice(&zstd::decode_all(bytes)?)?;
        let columns: Vec<Arc<[String]>> = stored.columns.into_iter().map(Into::into).collect();
        let mut files = BTreeMap::new();
        for (stamp, index, facts) in stored.files {
            let names = columns.get(index).ok_or(io::ErrorKind::InvalidData)?;
            files.insert(stamp, (names.clone(), facts));
        }
        Ok(Self { files, columns: columns.into_iter().collect() })
    }

    pub(super) fn contains(&self, stamp: u64) -> bool {
        self.files.contains_key(&stamp)
    }

    pub(super) fn get(&self, stamp: u64, found: &Found) -> Option<DataFile> {
        let (columns, facts) = self.files.get(&stamp)?.clone();
        let Facts { content, compression, text, rows, exact, hash, .. } = facts;
        let found = found.clone();
        Some(DataFile {
            found,
            content,
            compression,
            text,
            columns,
            rows,
            exact,
            hash,
            is_followed: false,
        })
    }

    pub(super) fn insert(&mut self, stamp: u64, file: DataFile) {
        let DataFile { content, compression, text, columns, rows, exact, hash, .. } = file;
        self.columns.insert(columns.clone());
        let columns = self.columns.get(&columns).unwrap_or(&columns).clone();
        let facts = Facts { content, compression, text, rows, exact, hash, age: 0 };
        self.files.insert(stamp, (columns, facts));
    }

    /// Makes `stamps` the latest dataset, and forgets the files of the oldest.
    pub(super) fn renew(&mut self, stamps: &HashSet<u64>) {
        self.files.retain(|stamp, (_, facts)| {
            facts.age = if stamps.contains(stamp) { 0 } else { facts.age.saturating_add(1) };
            facts.age < DATASETS_MAX
        });
    }
}

/// Identifies a version of a file without opening it. `options` is a hash of how it is examined.
pub(super) fn stamp(found: &Found, options: u64) -> u64 {
    let Found { object, table, deleted, .. } = found;
    // A copy can keep the size and the modification time of the file that it replaces.
    let changed =
        std::fs::metadata(&object.path).ok().map(|file| (file.ctime(), file.ctime_nsec()));
    let schema = table.as_ref().map(|table| table.id);
    // The name of a link decides the format.
    let names = (storage::canonical(&object.path), storage::file_name(&object.path));
    let text =
        format!("{:?}", (names, object.size, object.modified, &object.e_tag, changed, schema));
    let columns = table.iter().flat_map(|table| &table.columns).map(|column| &column.name);
    let hash =
        columns.chain([&text]).fold(options, |hash, text| mix64(fnv1a(hash, text.as_bytes())));
    deleted.iter().fold(hash, |hash, row| mix64(hash ^ row))
}
