//! Turns the IDs that a user names into the keys that training has given them.

use std::str::FromStr;

use downpour_core::model::item_set;
use downpour_core::setting::Setting;
use downpour_data::IdFiles;
use downpour_features::encode::canonical;
use downpour_features::{Salt, Schema, Source};
use foldhash::HashSet;

use super::Job;
use crate::{Error, Result};

/// What the integers in a list of IDs stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integers {
    /// Values of the data, which are hashed unless their column is `raw`.
    Ids,
    /// The table's 64-bit keys.
    Keys,
}

impl FromStr for Integers {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            "ids" => Ok(Self::Ids),
            "keys" => Ok(Self::Keys),
            _ => Err("must be ids or keys".into()),
        }
    }
}

/// How the IDs of one table become keys. Returned by [`Job::key_rule`].
#[derive(Clone, Debug)]
pub struct KeyRule {
    table: String,
    /// The columns of the table's IDs, each with its salt unless it is `raw`.
    columns: Vec<(String, Option<Salt>)>,
    /// The salts of the table's crosses and buckets.
    derived: Vec<Salt>,
    /// The salt of a table that the schema does not know.
    default_salt: Salt,
}

impl KeyRule {
    /// Takes the features of `table` in `schema`, or only `feature`.
    pub(super) fn new(schema: Option<&Schema>, table: &str, feature: Option<&str>) -> Self {
        let (columns, derived) = Default::default();
        let mut rule =
            Self { table: table.into(), columns, derived, default_salt: Salt::new(table) };
        for own in schema.into_iter().flat_map(Schema::features) {
            match &own.source {
                _ if own.table != table || feature.is_some_and(|name| own.name != name) => {}
                Source::Column { column, hash, .. } => {
                    rule.columns.push((column.clone(), hash.clone()));
                }
                Source::Bucket { salt, .. } | Source::Cross { salt, .. } => {
                    rule.derived.push(salt.clone());
                }
            }
        }
        rule
    }

    /// Returns the columns that have the table's IDs.
    pub(super) fn columns(&self) -> Vec<String> {
        self.columns.iter().map(|(column, _)| column.clone()).collect()
    }

    /// Returns true if the job's schema has features in this table.
    #[must_use]
    pub fn is_in_schema(&self) -> bool {
        !self.columns.is_empty() || !self.derived.is_empty()
    }

    /// Returns the salts with which the schema hashes values for this table.
    pub fn salts(&self) -> impl Iterator<Item = &Salt> {
        self.columns.iter().filter_map(|(_, salt)| salt.as_ref()).chain(&self.derived)
    }

    /// Returns the salt of the IDs, or `None` if they are their own keys.
    ///
    /// # Errors
    /// Fails if the table's features have different salts, or are all crosses or buckets.
    pub fn salt(&self) -> std::result::Result<Option<&Salt>, String> {
        match self.columns.split_first() {
            Some(((_, salt), others)) if others.iter().all(|(_, other)| other == salt) => {
                Ok(salt.as_ref())
            }
            Some(_) => Err(format!(
                "the features of table {:?} hash their IDs differently; choose one with {}",
                self.table,
                Setting::Named("feature")
            )),
            None if self.derived.is_empty() => Ok(Some(&self.default_salt)),
            None => Err(format!(
                "table {:?} has crosses or buckets, whose keys no single ID gives; pass keys, and \
                 set {} to keys",
                self.table,
                Setting::Named("integers")
            )),
        }
    }

    /// Returns the key of an ID, or `None` if it is empty. `integers` may be `None` only if the
    /// text is no integer, or if the table's columns are `raw`.
    ///
    /// # Errors
    /// Fails if the text may be an ID as well as a key, or if the table can have no such ID.
    pub fn key(
        &self,
        id: &[u8],
        integers: Option<Integers>,
    ) -> std::result::Result<Option<u64>, String> {
        let mut scratch = String::new();
        let text = canonical::text(id, &mut scratch)?;
        if text.is_empty() {
            return Ok(None);
        }
        let shown = String::from_utf8_lossy(text);
        let integer = shown.parse().ok().or_else(|| shown.parse().ok().map(i64::cast_unsigned));
        let salt = if integers == Some(Integers::Keys) { None } else { self.salt()? };
        match (salt, integer) {
            (Some(_), Some(_)) if integers.is_none() => Err(format!(
                "{shown} may be an ID that is hashed for table {:?}, or one of its keys; set {} to \
                 ids or keys",
                self.table,
                Setting::Named("integers")
            )),
            (Some(salt), _) => Ok(Some(salt.key(text))),
            (None, Some(key)) => Ok(Some(key)),
            (None, None) => Err(format!(
                "{shown:?} is not a 64-bit integer, as the keys of table {:?} are",
                self.table
            )),
        }
    }

    /// Returns the names of a file's column with this table's IDs, most specific first.
    fn usual_columns(&self, integers: Option<Integers>) -> Vec<String> {
        let mut usual = match integers {
            Some(Integers::Keys) => vec!["key".into(), "keys".into()],
            _ => self.columns(),
        };
        if !usual.contains(&self.table) {
            usual.push(self.table.clone());
        }
        usual
    }
}

impl Job {
    /// Returns how the job's stored schema turns the IDs of a table into keys. `feature` chooses
    /// one of the table's features. A table that the schema lacks hashes text with its own name.
    ///
    /// # Errors
    /// Fails if the job has no such table or feature, or if the coordinators are unreachable.
    pub fn key_rule(&self, table: &str, feature: Option<&str>) -> Result<KeyRule> {
        self.listed_table(table)?;
        let owner = item_set::owner(table).unwrap_or(table);
        let rule = KeyRule::new(self.model_record().model()?.schema.as_ref(), owner, feature);
        match feature.filter(|_| !rule.is_in_schema()) {
            Some(name) => Err(Error::usage(format!(
                "the job's schema has no feature {name:?} in table {table:?}; correct or omit {}",
                Setting::Named("feature")
            ))),
            None => Ok(rule),
        }
    }

    /// Passes each of `ids`, and then each ID in `files`, to `each`, with its key. Act on them only
    /// once this has succeeded.
    ///
    /// # Errors
    /// Fails as [`KeyRule::key`], [`IdFiles::for_each`] and [`Job::require_hashed`] do.
    pub fn read_ids(
        &self,
        rule: &KeyRule,
        ids: &[String],
        files: &IdFiles,
        integers: Option<Integers>,
        mut each: impl FnMut(&[u8], u64),
    ) -> Result<()> {
        let may_be_keys = !rule.is_in_schema() && integers == Some(Integers::Ids);
        let mut as_keys = Vec::new();
        let mut add = |id: &[u8]| {
            let key = rule.key(id, integers)?;
            key.into_iter().for_each(|key| each(id, key));
            if may_be_keys {
                as_keys.extend(rule.key(id, Some(Integers::Keys)).ok().flatten());
            }
            Ok::<_, String>(key.is_some())
        };
        for id in ids {
            if !add(id.as_bytes()).map_err(Error::usage)? {
                return Err(Error::usage("an ID is empty"));
            }
        }
        files.for_each(&rule.usual_columns(integers), |id| add(id).map(drop))?;
        self.require_hashed(&rule.table, &as_keys)
    }

    /// Checks that a table that no schema describes does not have these integer IDs as its keys.
    /// Their hashes would then name no row, and a deletion would seem to have nothing to do.
    ///
    /// # Errors
    /// Fails if one of them has a row, or if the cluster fails.
    pub fn require_hashed(&self, table: &str, ids: &[u64]) -> Result<()> {
        let missing = HashSet::from_iter(self.variables().missing_keys(table, ids)?);
        match ids.iter().find(|id| !missing.contains(id)) {
            None => Ok(()),
            Some(id) => Err(Error::usage(format!(
                "table {table:?} has a row for the key {}, so its program does not hash integer \
                 IDs; set {} to keys",
                id.cast_signed(),
                Setting::Named("integers")
            ))),
        }
    }
}
