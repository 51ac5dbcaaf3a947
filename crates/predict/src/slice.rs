//! Divides the rows of a model among a group of servers.
//!
//! A group of N servers has N slices, each an equal range of the hash that also selects a key's
//! shard and its part of an export. So a server needs only the files that overlap its ranges, and
//! the slices do not depend on how a version happens to be stored.

use std::sync::Arc;

use downpour_core::hash::fnv1a;
use downpour_core::routing::shard_of;
use downpour_model::export::Export;

use crate::export::UNDIVIDED_BYTES_MAX;
use crate::{Error, Predictor, Result};

/// The place of one server in its group. Server i holds slice i and the next `copies - 1` slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    servers: u32,
    copies: u32,
    member: u32,
}

/// What a server must know of a table to ask its peers for rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableLayout {
    /// The salt for [`Placement::slice_of`].
    pub salt: u64,
    /// The number of floats in a row.
    pub dim: usize,
}

impl Placement {
    /// Returns `None` unless `member` is below `servers`, and `copies` is from 1 to `servers`.
    #[must_use]
    pub fn new(servers: u32, copies: u32, member: u32) -> Option<Self> {
        let is_valid = member < servers && (1..=servers).contains(&copies);
        is_valid.then_some(Self { servers, copies, member })
    }

    /// Returns the number of servers, which is also the number of slices.
    #[must_use]
    pub fn servers(self) -> u32 {
        self.servers
    }

    /// Returns the number of servers that hold each slice.
    #[must_use]
    pub fn copies(self) -> u32 {
        self.copies
    }

    /// Returns the number of this server, from 0.
    #[must_use]
    pub fn member(self) -> u32 {
        self.member
    }

    /// Returns the slice of a key in the table that has `salt`.
    #[inline]
    #[must_use]
    pub fn slice_of(self, key: u64, salt: u64) -> u32 {
        shard_of(key, salt, self.servers).0
    }

    /// Returns true if server `member` holds `slice`.
    #[inline]
    #[must_use]
    pub fn is_holder(self, member: u32, slice: u32) -> bool {
        let distance = if slice >= member { slice - member } else { slice + self.servers - member };
        distance < self.copies
    }

    /// Returns the servers that hold `slice`. The first one also holds the slices that follow it.
    pub fn holders(self, slice: u32) -> impl Iterator<Item = u32> {
        (0..self.copies).map(move |copy| (slice + self.servers - copy) % self.servers)
    }

    /// Returns the slices of this server.
    pub fn own_slices(self) -> impl Iterator<Item = u32> {
        (0..self.copies).map(move |copy| (self.member + copy) % self.servers)
    }

    /// Returns all other slices, beginning after those of this server.
    pub fn other_slices(self) -> impl Iterator<Item = u32> {
        (self.copies..self.servers).map(move |offset| (self.member + offset) % self.servers)
    }

    /// Returns true if this server holds keys of shard or part `index` of `count`.
    pub(crate) fn needs(self, index: u32, count: u32) -> bool {
        let index = u64::from(index);
        let count = u64::from(count);
        let servers = u64::from(self.servers);
        self.own_slices().map(u64::from).any(|slice| {
            index * servers < (slice + 1) * count && slice * count < (index + 1) * servers
        })
    }

    /// Explains why the group cannot divide an export, if it cannot. A small export has one part,
    /// and costs little to read whole.
    fn obstacle(self, parts: u32, bytes: u64) -> Option<String> {
        let Self { servers, copies, .. } = self;
        (bytes > UNDIVIDED_BYTES_MAX && parts < servers && copies < servers).then(|| {
            format!(
                "the export has fewer parts ({parts}) than the group has servers ({servers}), so \
                 each would store far more than its slices; give the job more shards with `psctl \
                 job reshard` and export it again, or use fewer servers"
            )
        })
    }
}

impl Predictor {
    /// Like [`Predictor::load`], but reads only the parts that overlap the slices of one server.
    /// The model scores once it has a [source](Predictor::with_source) of the other rows.
    ///
    /// # Errors
    /// Fails as [`Predictor::load`] does, if the export does not say how its keys are divided, or
    /// if it is large and has fewer parts than the group has servers.
    pub fn load_slices(path: &str, placement: Placement) -> Result<Self> {
        let mut export = Export::open(path)?;
        if export.features().tables.values().any(|table| table.part_salt.is_none()) {
            let problem = "the export is too old for a group of servers; export the model again";
            return Err(Error::model(export.name(), problem));
        }
        let parts = export.parts() as u32;
        let bytes = export.features().files.values().map(|file| file.bytes);
        if let Some(problem) = placement.obstacle(parts, bytes.fold(0, u64::saturating_add)) {
            return Err(Error::model(export.name(), problem));
        }
        export.keep_parts(|part| placement.needs(part as u32, parts));
        let mut model = Self::load_export(&export)?;
        let layouts = model.table_layouts();
        for (table, TableLayout { salt, .. }) in model.tables.iter_mut().zip(layouts) {
            let holds = move |key: u64| {
                placement.is_holder(placement.member, placement.slice_of(key, salt))
            };
            table.slice = Some(Arc::new(holds));
        }
        Ok(model)
    }

    /// Describes the tables, in the order of their names.
    #[must_use]
    pub fn table_layouts(&self) -> Vec<TableLayout> {
        let tables = self.shared.features.tables.values();
        tables
            .map(|table| TableLayout { salt: table.part_salt.unwrap_or(0), dim: table.dim })
            .collect()
    }

    /// Returns `LIFE/CHECKPOINT/FORMAT`, which is equal only for versions that have the same rows.
    ///
    /// `FORMAT` is a hash of what the export adds to the checkpoint: the order of the tables, how
    /// each is rounded and divided, and the number of rows that were dropped.
    #[must_use]
    pub fn qualified_version(&self) -> String {
        let features = &self.shared.features;
        let dropped_rows = features.dropped_rows.map_or(0, u64::from);
        let mut format = fnv1a(0, &dropped_rows.to_le_bytes());
        for (name, table) in &features.tables {
            let (_, element_bytes) = features.row_type.of_table(name, table.decides_ids).element();
            let salt = table.part_salt.unwrap_or(0);
            format = fnv1a(format, format!("{name}/{element_bytes}/{salt}/").as_bytes());
        }
        format!("{}/{}/{format:016x}", features.life, self.version)
    }

    /// Returns how rows are stored, and what unseen keys get. All later versions keep both.
    #[must_use]
    pub fn row_format(&self) -> (crate::RowType, crate::Unseen) {
        (self.shared.features.row_type, self.shared.features.unseen)
    }

    /// Returns a checksum of all files of the export that this model was loaded from.
    #[must_use]
    pub fn export_checksum(&self) -> u64 {
        let files = self.shared.features.files.values();
        files.fold(0, |hash, file| fnv1a(hash, &file.crc32.to_le_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use downpour_features::Salt;

    use super::*;
    use crate::export::Options;
    use crate::testing::TinyJob;
    use crate::{RowType, TableKeys};

    #[tokio::test]
    async fn server_reads_only_its_parts_and_refuses_other_keys() {
        let directory = tempfile::tempdir().unwrap();
        let users = Vec::from_iter((0..60_u8).map(|user| (user.to_string(), f32::from(user))));
        let rows =
            Vec::from_iter(users.iter().map(|(name, value)| ("user", name.as_str(), *value)));
        let mut job = TinyJob::new(&directory.path().join("checkpoints"));
        job.save(&rows, 0.1, false).await;
        let path = directory.path().join("model");
        let options = Options { parts: NonZeroU32::new(8), ..Options::default() };
        job.export(&path, options).await.unwrap();
        let placement = Placement::new(3, 1, 1).unwrap();
        let export = Export::open(&path.to_string_lossy()).unwrap();
        for part in [0, 1, 6, 7] {
            std::fs::remove_file(path.join(&export.features().parts[part])).unwrap();
        }
        let model = Predictor::load_slices(&path.to_string_lossy(), placement).unwrap();
        let salt = model.table_layouts()[1].salt;
        for (name, value) in &users {
            let key = Salt::new("user").key(name.as_bytes());
            let rows = model.read_rows(&[TableKeys { table: 1, keys: vec![key] }]).await;
            match placement.slice_of(key, salt) {
                1 => assert_eq!(rows.unwrap()[0].values, [*value, 0.37]),
                _ => assert!(matches!(rows, Err(Error::Unavailable(_)))),
            }
        }
    }

    #[tokio::test]
    async fn versions_with_other_rows_have_other_names() {
        let directory = tempfile::tempdir().unwrap();
        let mut job = TinyJob::new(&directory.path().join("checkpoints"));
        job.save(crate::testing::ROWS, 0.1, false).await;
        let mut names = Vec::new();
        for (rows, parts) in [(RowType::F32, 1), (RowType::F32, 4), (RowType::Int8, 1)] {
            let path = directory.path().join(names.len().to_string());
            let options = Options { rows, parts: NonZeroU32::new(parts), ..Options::default() };
            job.export(&path, options).await.unwrap();
            names.push(Predictor::load(&path.to_string_lossy()).unwrap().qualified_version());
        }
        assert_eq!(names[0], names[1]);
        assert_ne!(names[0], names[2]);
    }

    #[test]
    fn large_export_needs_a_part_for_each_server() {
        let placement = Placement::new(6, 2, 0).unwrap();
        assert!(placement.obstacle(1, 1 << 30).unwrap().contains("psctl job reshard"));
        assert_eq!(placement.obstacle(6, 1 << 30), None);
        assert_eq!(placement.obstacle(1, UNDIVIDED_BYTES_MAX), None);
        assert_eq!(Placement::new(2, 2, 0).unwrap().obstacle(1, 1 << 30), None);
    }

    #[test]
    fn holders_need_the_file_of_each_of_their_keys() {
        for (servers, copies, files) in [(1, 1, 1), (3, 1, 2), (6, 2, 64), (7, 3, 5), (4, 4, 9)] {
            let place = |member| Placement::new(servers, copies, member).unwrap();
            for key in 0..500 {
                let slice = place(0).slice_of(key, 7);
                let mut holders = Vec::from_iter(place(0).holders(slice));
                holders.sort_unstable();
                let expected = (0..servers).filter(|&member| place(0).is_holder(member, slice));
                assert_eq!(holders, Vec::from_iter(expected));
                assert_eq!(holders.len(), copies as usize);
                for member in holders {
                    assert!(place(member).needs(shard_of(key, 7, files).0, files));
                    assert!(place(member).other_slices().all(|other| other != slice));
                }
            }
        }
    }

    #[test]
    fn six_servers_need_under_two_fifths_of_the_parts_each() {
        for (member, parts) in (0..6).flat_map(|member| [16, 32, 64].map(|parts| (member, parts))) {
            let placement = Placement::new(6, 2, member).unwrap();
            let needed = (0..parts).filter(|&part| placement.needs(part, parts)).count();
            assert!(5 * needed < 2 * parts as usize, "server {member} needs {needed} of {parts}");
        }
    }
}
