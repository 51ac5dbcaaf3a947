//! Finds the best items for each user of a retrieval model, by exact search.
//!
//! A retrieval model has the outputs `user` and `item`, two vectors whose dot product is the score.
//! A [`Recommender`] searches for all users of a dataset. An [`Index`] answers single requests on a
//! [`Catalog`], also with a ranking model.

mod answer;
mod index;
mod kernel;
mod request;
mod rescore;
mod search;
#[cfg(test)]
mod tests;
mod towers;

use std::num::NonZeroUsize;
use std::ops::Range;

use arrow_array::cast::AsArray as _;
use arrow_array::{ArrayRef, BooleanArray, new_empty_array};
use arrow_schema::{ArrowError, DataType, Field};
use arrow_select::concat::concat;
use arrow_select::filter::{filter, filter_record_batch};
use arrow_select::take::take;
use downpour_core::setting::Setting;
use downpour_data::{
    Chunk, Columns, Encoder, FileSpec, KeySpec, Rows, Schema, Source, Spec, Unlabeled,
};
use foldhash::HashMap;

pub use downpour_data::Catalog;

pub use self::index::Index;
pub use self::request::{Fallback, Item, Request, Response};
use self::search::{BLOCK_ITEMS, Block, Eligible, Hit, Query};
use self::towers::Towers;
use crate::sides::VECTORS;
use crate::{Error, Predictor, Result};

/// The number of users that scan the items together.
const BATCH_USERS: usize = 128;

/// One recommendation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Match {
    /// The position of the user.
    pub user: u32,
    /// The position of the item.
    pub item: u32,
    /// 1 for the user's best item.
    pub rank: u32,
    /// The dot product of their vectors.
    pub score: f32,
}

/// The data that has the users or the items. It may have several rows for each.
#[derive(Clone, Copy, Debug)]
pub struct Side<'a> {
    /// Paths as for [`downpour_data::open`].
    pub paths: &'a [String],
    /// The column of IDs. Default: the one in the model's [signature](Predictor::signature).
    pub id: Option<&'a str>,
}

/// The distinct users or items, in the order of their first rows.
pub struct Entities {
    /// The name and type of the ID column.
    pub field: Field,
    /// The IDs, as the data has them.
    pub ids: ArrayRef,
    /// Row-major, with shape `[ids.len(), dim]`.
    vectors: Vec<f32>,
    /// The position of each ID's hash.
    positions: HashMap<u64, u32>,
}

/// The vectors of all users and items, which are held in memory.
pub struct Recommender {
    /// The users.
    pub users: Entities,
    /// The items.
    pub items: Entities,
    /// Messages about files and rows that were left out, and about unseen keys.
    pub warnings: Vec<String>,
    /// The paths of the files that were read.
    pub files: Vec<String>,
    dim: usize,
    /// The vectors of the items.
    blocks: Vec<Block>,
    /// The positions of the user and the item of each excluded pair, sorted.
    excluded: Vec<(u32, u32)>,
}

impl Recommender {
    /// Computes the vector of each user and item from its first row. `exclude` has the pairs to
    /// leave out, under the same ID columns. `file` describes text files, and `progress` receives
    /// the number of rows of each chunk that is read.
    ///
    /// # Errors
    /// Fails if the data is invalid, if the model is not a retrieval model, or if its score is not
    /// the product of a vector of the user's columns and a vector of the item's.
    pub fn new(
        model: &Predictor,
        sides: [Side; 2],
        exclude: &[String],
        file: &FileSpec,
        progress: &dyn Fn(u64),
    ) -> Result<Self> {
        let towers = Towers::new(model)?;
        let mut reader = Reader { model, file, progress, warnings: Vec::new(), files: Vec::new() };
        let mut present = Vec::new();
        let mut samples = Vec::new();
        for Side { paths, .. } in sides {
            let columns = Unlabeled::present(paths, model.schema(), file, &towers.columns())?;
            let data = Unlabeled::open(paths, model.schema(), file, &columns, &[])?;
            samples.extend(data.rows()?.next().transpose()?);
            present.push(columns);
        }
        towers.check_columns(&present)?;
        let mut read = |side: usize| {
            let Side { paths, id } = sides[side];
            let id = id.map_or_else(|| towers.id_column(side), Ok)?;
            reader.entities(&towers, side, paths, &present[side], id)
        };
        let users = read(0)?;
        let mut items = read(1)?;
        if let [user, item] = &samples[..] {
            towers.check_pairs([user, item])?;
        }
        let excluded = reader.pairs(exclude, [&users, &items])?;
        let Reader { warnings, files, .. } = reader;
        let dim = towers.dim();
        let vectors = std::mem::take(&mut items.vectors);
        let blocks = vectors.chunks(BLOCK_ITEMS * dim).map(|block| Block::new(block.into(), dim));
        Ok(Self { users, items, warnings, files, dim, blocks: blocks.collect(), excluded })
    }

    /// Returns the number of distinct pairs that are left out.
    #[must_use]
    pub fn excluded(&self) -> usize {
        self.excluded.len()
    }

    /// Returns up to `k` items for each of the users at these positions, ordered by user and rank.
    /// Of two items with the same score, the earlier one ranks first.
    ///
    /// # Panics
    /// Panics if `users` is out of range.
    #[must_use]
    pub fn top(&self, users: Range<usize>, k: usize, threads: NonZeroUsize) -> Vec<Match> {
        let users = Vec::from_iter(users.start as u32..users.end as u32);
        let search = |share: &[u32]| {
            Vec::from_iter(share.chunks(BATCH_USERS).flat_map(|batch| self.search(batch, k)))
        };
        let shares = users.chunks(users.len().div_ceil(threads.get()).max(1));
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(shares.map(|share| scope.spawn(move || search(share))));
            let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
            joined
                .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    fn search(&self, users: &[u32], k: usize) -> Vec<Match> {
        let first_pair = |user: u32| self.excluded.partition_point(|pair| pair.0 < user);
        let queries = Vec::from_iter(users.iter().map(|&user| {
            let pairs = &self.excluded[first_pair(user)..first_pair(user + 1)];
            let excluded = pairs.iter().map(|&(_, item)| item).collect();
            let vector = self.users.vectors[user as usize * self.dim..][..self.dim].into();
            Query { vector, normalizes: false, eligible: Eligible { allowed: None, excluded }, k }
        }));
        let found = search::top(&self.blocks, &Vec::from_iter(&queries));
        let matches = users.iter().zip(found).flat_map(|(&user, hits)| {
            (1..).zip(hits).map(move |(rank, Hit { item, score })| Match {
                user,
                item,
                rank,
                score,
            })
        });
        matches.collect()
    }
}

struct Reader<'a> {
    model: &'a Predictor,
    file: &'a FileSpec,
    progress: &'a dyn Fn(u64),
    warnings: Vec<String>,
    files: Vec<String>,
}

impl Reader<'_> {
    fn open(&mut self, paths: &[String], inputs: &[&str], keep: &[&str]) -> Result<Unlabeled> {
        let data = Unlabeled::open(paths, self.model.schema(), self.file, inputs, keep)?;
        let new = data.summary().warnings.iter().filter(|warning| !self.warnings.contains(warning));
        self.warnings.extend(Vec::from_iter(new.cloned()));
        self.files.extend(data.files().map(String::from));
        Ok(data)
    }

    fn entities(
        &mut self,
        towers: &Towers,
        side: usize,
        paths: &[String],
        columns: &[&str],
        id: &str,
    ) -> Result<Entities> {
        let data = self.open(paths, columns, &[id])?;
        let hasher = IdHasher::new(self.model, id)?;
        let failed = |error: ArrowError| Error::model(format!("column {id:?}"), error);
        let mut ids = Vec::new();
        let mut vectors = Vec::new();
        let mut positions = HashMap::default();
        let mut missing = 0;
        let mut tally = self.model.tally();
        for rows in data.rows()? {
            let rows = rows?;
            (self.progress)(rows.chunk.rows.len() as u64);
            let mut is_new = Vec::new();
            for hash in hasher.hash(&rows)? {
                let next =
                    u32::try_from(positions.len()).map_err(|error| Error::model(id, error))?;
                missing += u64::from(hash.is_none());
                is_new
                    .push(hash.is_some_and(|hash| *positions.entry(hash).or_insert(next) == next));
            }
            if !is_new.contains(&true) {
                continue;
            }
            let numbers =
                rows.chunk.rows.iter().zip(&is_new).filter(|pair| *pair.1).map(|pair| *pair.0);
            let numbers = numbers.collect();
            let mask = BooleanArray::from(is_new);
            let batch = filter_record_batch(&rows.chunk.batch, &mask).map_err(failed)?;
            let new = filter(&rows.kept[0], &mask).map_err(failed)?;
            // The dictionaries of all chunks together may not fit the type of their indices.
            ids.push(match new.as_any_dictionary_opt() {
                Some(dictionary) => {
                    take(dictionary.values(), dictionary.keys(), None).map_err(failed)?
                }
                None => new,
            });
            let rows = Rows { chunk: Chunk { batch, rows: numbers }, ..rows };
            vectors.extend(towers.vectors(side, &rows, &mut tally)?);
        }
        let name = VECTORS[side];
        if missing > 0 {
            self.warnings.push(format!("skipped {missing} rows whose {name} ID is missing"));
        }
        for feature in
            self.model.report(&tally).features.iter().filter(|feature| feature.unseen_keys > 0)
        {
            self.warnings.push(format!(
                "among the {name}s, {} of {} keys of feature {:?} are unseen",
                feature.unseen_keys, feature.keys, feature.name
            ));
        }
        let field = match data.kept()[0].data_type() {
            DataType::Dictionary(_, values) => Field::new(id, DataType::clone(values), true),
            _ => Field::clone(&data.kept()[0]),
        };
        ids.push(new_empty_array(field.data_type()));
        let ids = concat(&Vec::from_iter(ids.iter().map(AsRef::as_ref))).map_err(failed)?;
        Ok(Entities { field, ids, vectors, positions })
    }

    fn pairs(&mut self, paths: &[String], sides: [&Entities; 2]) -> Result<Vec<(u32, u32)>> {
        let mut pairs = Vec::new();
        let columns = sides.map(|side| side.field.name().as_str());
        if paths.is_empty() {
            return Ok(pairs);
        }
        if columns[0] == columns[1] {
            let problem = "it has the IDs of both users and items; to exclude pairs, rename one";
            return Err(Error::model(format!("column {:?}", columns[0]), problem));
        }
        let data = self.open(paths, &columns, &[])?;
        let [users, items] = columns.map(|column| IdHasher::new(self.model, column));
        let users = users?;
        let items = items?;
        let position = |side: usize, hash: Option<u64>| sides[side].positions.get(&hash?).copied();
        for rows in data.rows()? {
            let rows = rows?;
            (self.progress)(rows.chunk.rows.len() as u64);
            let hashes = users.hash(&rows)?.into_iter().zip(items.hash(&rows)?);
            pairs
                .extend(hashes.filter_map(|(user, item)| position(0, user).zip(position(1, item))));
        }
        if pairs.is_empty() && data.summary().rows > 0 {
            self.warnings
                .push("none of the pairs to exclude has one of the users and items".into());
        }
        pairs.sort_unstable();
        pairs.dedup();
        Ok(pairs)
    }
}

/// Hashes IDs as the model hashes keys, so that 42 in Parquet and `42` in CSV are the same ID.
struct IdHasher(Encoder);

impl IdHasher {
    fn new(model: &Predictor, id: &str) -> Result<Self> {
        let schema = model.schema();
        let raw = schema.features().iter().any(
            |feature| matches!(&feature.source, Source::Column { column, hash: None, .. } if column == id),
        );
        let key = KeySpec { columns: Columns::One(id.into()), raw, ..KeySpec::default() };
        let missing = schema.spec().missing.clone();
        let spec = Spec { missing, dim: Some(1), keys: vec![key], ..Spec::default() };
        Ok(Self(Encoder::new(Schema::new(spec)?)))
    }

    /// Returns `None` for a missing ID.
    fn hash(&self, rows: &Rows) -> Result<Vec<Option<u64>>> {
        let encoded = self.0.encode(&rows.split, &rows.chunk)?;
        let hash = |row| match encoded.features[0].row(row) {
            keys @ ([] | [_]) => Ok(keys.first().copied()),
            _ => Err(Error::Data(downpour_data::Error::Column {
                file: rows.split.file.clone(),
                column: self.0.schema().features()[0].name.clone(),
                reason: format!(
                    "it has lists; name a column of single IDs with {}",
                    Setting::EntityIds
                ),
            })),
        };
        (0..encoded.rows()).map(hash).collect()
    }
}
