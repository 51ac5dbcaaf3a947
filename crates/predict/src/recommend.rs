//! Finds the best items for each user of a retrieval model, by exact search.
//!
//! A retrieval model has the outputs `user` and `item`, two vectors whose dot product is the score.
//! A [`Recommender`] searches for all users of a dataset. An [`Index`] answers single requests on a
//! [`Catalog`], also with a ranking model.

mod answer;
mod index;
mod kernel;
mod known;
mod request;
mod rescore;
mod rows;
mod search;
mod slices;
#[cfg(test)]
mod tests;
mod tiles;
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
use downpour_data::{Rows, Unlabeled, encode_from_file};
use downpour_features::{
    Chunk, Columns, Encoded, Encoder, FileSpec, KeySpec, Keys, Schema, Source, Spec,
};
use foldhash::HashMap;

pub use downpour_data::Catalog;

pub use self::answer::RETRIEVAL_COLUMNS;
pub use self::index::Index;
use self::index::{POPULARITY, by_popularity};
use self::known::Survey;
pub use self::known::UnseenKeys;
pub(crate) use self::known::skippable_histories;
pub use self::request::{Fallback, Item, Request, Response};
pub use self::search::Hit;
use self::search::{BLOCK_ITEMS, Block, Eligible, Query};
pub use self::slices::{OtherSlices, Search, Share, checksum};
pub use self::tiles::TiledSearch;
use self::towers::Towers;
use crate::sides::{SIDES, VECTORS};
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
    /// The dot product of their vectors, or NaN if an unknown user gets the popular items.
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

/// The distinct users or items, in the order of their last rows.
pub struct Entities {
    /// The name and type of the ID column.
    pub field: Field,
    /// The IDs, as the data has them.
    pub ids: ArrayRef,
    /// The column [`POPULARITY`], if these are items that have one.
    popularity: Option<ArrayRef>,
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
    /// Whether the model can use any value of each user.
    is_usable: Vec<bool>,
    /// The order of the items for the other users, from their data or the item set.
    popular: Option<Vec<u32>>,
}

impl Recommender {
    /// Computes the vector of each user and item from its last row. `exclude` has the pairs to
    /// leave out, under the same ID columns. If it is given, the users' own histories are left out
    /// too. `file` describes text files, and `progress` receives the rows of each chunk that is
    /// read.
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
        let mut read = |side: usize, inspect: &mut dyn FnMut(&Encoded) -> Result<()>| {
            let Side { paths, id } = sides[side];
            let id = id.map_or_else(|| towers.id_column(side), Ok)?;
            reader.entities(&towers, side, paths, &present[side], id, inspect)
        };
        let blank = &model.blank_rows(1)?;
        let mut is_usable = Vec::new();
        let mut survey = Survey::default();
        let users = read(0, &mut |users| {
            is_usable.extend(known::are_usable(model, users, blank)?);
            Ok(())
        })?;
        let mut items = read(1, &mut |items| survey.add(model, items, blank))?;
        // The items may be only the new ones, which the model knows by their other features.
        survey.check(model, None)?;
        let popular = match &items.popularity {
            Some(column) => Some(by_popularity(column)?),
            None => survey.by_popularity(model)?,
        };
        if let [user, item] = &samples[..] {
            towers.check_pairs([user, item])?;
        }
        let excluded = reader.excluded(exclude, sides[0].paths, [&users, &items])?;
        reader.warn_of_absent_items(sides[1].paths, &items)?;
        let Reader { warnings, files, .. } = reader;
        let dim = towers.dim();
        let vectors = std::mem::take(&mut items.vectors);
        let blocks = vectors.chunks(BLOCK_ITEMS * dim).map(|block| Block::new(block.into(), dim));
        Ok(Self {
            users,
            items,
            warnings,
            files,
            dim,
            blocks: blocks.collect(),
            excluded,
            is_usable,
            popular,
        })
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
        let mut found = search::top(&self.blocks, &Vec::from_iter(&queries));
        for ((&user, query), hits) in users.iter().zip(&queries).zip(&mut found) {
            if let Some(popular) = self.popular.as_ref().filter(|_| !self.is_usable[user as usize])
            {
                let items = popular.iter().filter(|&&item| query.eligible.contains(item));
                *hits = items.take(k).map(|&item| Hit { item, score: f32::NAN }).collect();
            }
        }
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

    /// Computes the vectors of one side, and passes their inputs to `inspect`.
    fn entities(
        &mut self,
        towers: &Towers,
        side: usize,
        paths: &[String],
        columns: &[&str],
        id: &str,
        inspect: &mut dyn FnMut(&Encoded) -> Result<()>,
    ) -> Result<Entities> {
        let mut keep = vec![id];
        if side == 1 {
            keep.extend(Unlabeled::present(paths, self.model.schema(), self.file, &[POPULARITY])?);
        }
        let data = self.open(paths, columns, &keep)?;
        let hasher = IdHasher::new(self.model, id)?;
        let failed = |error: ArrowError| Error::model(format!("column {id:?}"), error);
        let mut kept = vec![Vec::new(); keep.len()];
        let mut vectors = Vec::new();
        let mut positions = HashMap::default();
        let mut missing = 0;
        let mut rows_left = HashMap::<u64, u64>::default();
        for rows in Unlabeled::open(paths, self.model.schema(), self.file, &[id], &[])?.rows()? {
            for hash in hasher.hash(&rows?)? {
                match hash {
                    Some(hash) => *rows_left.entry(hash).or_default() += 1,
                    None => missing += 1,
                }
            }
        }
        u32::try_from(rows_left.len()).map_err(|error| Error::model(id, error))?;
        let mut tally = self.model.tally();
        for rows in data.rows()? {
            let rows = rows?;
            (self.progress)(rows.chunk.rows.len() as u64);
            let mut take_row = |hash| {
                let left = rows_left.entry(hash).or_default();
                *left = left.wrapping_sub(1);
                if *left == 0 {
                    positions.insert(hash, positions.len() as u32);
                }
                *left == 0
            };
            let hashes = hasher.hash(&rows)?.into_iter();
            let is_last = Vec::from_iter(hashes.map(|hash| hash.is_some_and(&mut take_row)));
            if !is_last.contains(&true) {
                continue;
            }
            let numbers =
                rows.chunk.rows.iter().zip(&is_last).filter(|pair| *pair.1).map(|pair| *pair.0);
            let numbers = numbers.collect();
            let mask = BooleanArray::from(is_last);
            let batch = filter_record_batch(&rows.chunk.batch, &mask).map_err(failed)?;
            for (column, chunks) in rows.kept.iter().zip(&mut kept) {
                let new = filter(column, &mask).map_err(failed)?;
                // The dictionaries of all chunks together may not fit the type of their indices.
                chunks.push(match new.as_any_dictionary_opt() {
                    Some(dictionary) => {
                        take(dictionary.values(), dictionary.keys(), None).map_err(failed)?
                    }
                    None => new,
                });
            }
            let rows = Rows { chunk: Chunk { batch, rows: numbers }, ..rows };
            let (inputs, computed) = towers.vectors(side, &rows, &mut tally)?;
            inspect(&inputs)?;
            vectors.extend(computed);
        }
        if rows_left.values().any(|&left| left > 0) {
            return Err(Error::model(paths.join(", "), "it changed while it was read; try again"));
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
        kept[0].push(new_empty_array(field.data_type()));
        let join = |chunks: &Vec<ArrayRef>| {
            concat(&Vec::from_iter(chunks.iter().map(AsRef::as_ref))).map_err(failed)
        };
        let popularity = kept.get(1).filter(|chunks| !chunks.is_empty()).map(join).transpose()?;
        Ok(Entities { field, ids: join(&kept[0])?, popularity, vectors, positions })
    }

    /// Returns the model's lists of `items` that are columns of `paths`.
    fn histories(&self, paths: &[String], items: &Entities) -> Result<Vec<String>> {
        let lists = known::histories(self.model);
        let columns = Vec::from_iter(lists.iter().flat_map(|(_, list)| list.columns()));
        if columns.is_empty()
            || self.model.signature().ids.get(&SIDES[1]) != Some(items.field.name())
        {
            return Ok(Vec::new());
        }
        let present = Unlabeled::present(paths, self.model.schema(), self.file, &columns)?;
        Ok(present.into_iter().map(String::from).collect())
    }

    /// In the samples of a sequence model, most events are only in the histories.
    fn warn_of_absent_items(&mut self, paths: &[String], items: &Entities) -> Result<()> {
        for column in self.histories(paths, items)? {
            let hasher = IdHasher::new(self.model, &column)?;
            let mut absent = foldhash::HashSet::default();
            for rows in self.open(paths, &[&column], &[])?.rows()? {
                let keys = hasher.keys(&rows?)?.keys.into_iter();
                absent.extend(keys.filter(|key| !items.positions.contains_key(key)));
            }
            if !absent.is_empty() {
                self.warnings.push(format!(
                    "{} items occur only in column {column:?}, and are never recommended; pass a \
                     catalog of all items",
                    absent.len()
                ));
            }
        }
        Ok(())
    }

    fn excluded(
        &mut self,
        paths: &[String],
        users: &[String],
        sides: [&Entities; 2],
    ) -> Result<Vec<(u32, u32)>> {
        let columns = sides.map(|side| side.field.name().as_str());
        if paths.is_empty() {
            return Ok(Vec::new());
        }
        if columns[0] == columns[1] {
            let problem = "it has the IDs of both users and items; to exclude pairs, rename one";
            return Err(Error::model(format!("column {:?}", columns[0]), problem));
        }
        let mut chosen = self.histories(paths, sides[1])?;
        chosen.retain(|column| column != columns[0]);
        if chosen.is_empty()
            || !Unlabeled::present(paths, self.model.schema(), self.file, &columns[1..])?.is_empty()
        {
            chosen.push(columns[1].into());
        }
        let (mut pairs, rows) = self.pairs(paths, sides, &chosen)?;
        if pairs.is_empty() && rows > 0 {
            self.warnings
                .push("none of the pairs to exclude has one of the users and items".into());
        }
        let mut own = self.histories(users, sides[1])?;
        own.retain(|column| column != columns[0]);
        if !own.is_empty() {
            pairs.extend(self.pairs(users, sides, &own)?.0);
        }
        pairs.sort_unstable();
        pairs.dedup();
        Ok(pairs)
    }

    /// Returns the users with their items in the `chosen` columns, and the number of rows.
    fn pairs(
        &mut self,
        paths: &[String],
        sides: [&Entities; 2],
        chosen: &[String],
    ) -> Result<(Vec<(u32, u32)>, u64)> {
        let mut pairs = Vec::new();
        let user = sides[0].field.name();
        let columns = Vec::from_iter([user].into_iter().chain(chosen).map(String::as_str));
        let data = self.open(paths, &columns, &[])?;
        let users = IdHasher::new(self.model, user)?;
        let lists = chosen.iter().map(|column| IdHasher::new(self.model, column));
        let lists = lists.collect::<Result<Vec<_>>>()?;
        let position = |side: usize, hash: u64| sides[side].positions.get(&hash).copied();
        for rows in data.rows()? {
            let rows = rows?;
            (self.progress)(rows.chunk.rows.len() as u64);
            let lists = lists.iter().map(|list| list.keys(&rows)).collect::<Result<Vec<_>>>()?;
            for (row, user) in users.hash(&rows)?.into_iter().enumerate() {
                let Some(user) = user.and_then(|hash| position(0, hash)) else { continue };
                let items = lists.iter().flat_map(|list| list.row(row));
                pairs.extend(items.filter_map(|&hash| Some((user, position(1, hash)?))));
            }
        }
        Ok((pairs, data.summary().rows))
    }
}

/// Hashes IDs as the model hashes keys, so that 42 in Parquet and `42` in CSV are the same ID.
struct IdHasher(Encoder);

impl IdHasher {
    fn new(model: &Predictor, id: &str) -> Result<Self> {
        let schema = model.schema();
        let is_list = known::histories(model).iter().any(|(_, list)| list.columns() == [id]);
        let mut key = KeySpec { columns: Columns::One(id.into()), ..KeySpec::default() };
        for feature in schema.features() {
            if let Source::Column { column, hash, separator, .. } = &feature.source
                && column == id
            {
                key.raw |= hash.is_none();
                key.separator = key.separator.or_else(|| separator.clone()).filter(|_| is_list);
            }
        }
        // An item must have the same hash in its own column and in a history.
        key.table = Some("ids".into());
        let missing = schema.missing_in(id).to_vec();
        let spec = Spec { missing, dim: Some(1), keys: vec![key], ..Spec::default() };
        Ok(Self(Encoder::new(Schema::new(spec)?)))
    }

    fn keys(&self, rows: &Rows) -> Result<Keys> {
        Ok(encode_from_file(&self.0, &rows.split, &rows.chunk)?.features.swap_remove(0))
    }

    /// Returns `None` for a missing ID.
    fn hash(&self, rows: &Rows) -> Result<Vec<Option<u64>>> {
        let ids = self.keys(rows)?;
        let hash = |row| match ids.row(row) {
            keys @ ([] | [_]) => Ok(keys.first().copied()),
            _ => Err(Error::Data(downpour_features::Error::Column {
                file: rows.split.file.clone(),
                column: self.0.schema().features()[0].name.clone(),
                reason: format!(
                    "it has lists; name a column of single IDs with {}",
                    Setting::EntityIds
                ),
            })),
        };
        (0..rows.chunk.rows.len()).map(hash).collect()
    }
}
