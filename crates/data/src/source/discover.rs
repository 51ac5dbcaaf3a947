//! Expands the paths that a user gives into data files, and accounts for every file it leaves out.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use downpour_features::filter::{self, Partitions};
use downpour_features::{Error, Format, Result};

use crate::source::delta::{Table, TableSchema};
use crate::source::format::{FileName, is_hidden, is_marker};
use crate::source::selector::Selector;
use crate::source::storage::{self, Entry, Object, Storage, file_name, in_parallel, join, parent};
use crate::source::table_formats::{Mark, TABLE_FORMATS, TableFormat};
use crate::source::{frame, iceberg, spark};

/// A file that was selected. Its content has not been examined.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) object: Object,
    pub(crate) partitions: Partitions,
    /// The schema of the Delta table that the file belongs to.
    pub(crate) table: Option<Arc<TableSchema>>,
    /// The indices of the rows that the Delta table has deleted, in increasing order.
    pub(crate) deleted: Vec<u64>,
    /// True if a path or pattern names the file, and false if it names only its folder.
    pub(crate) named: bool,
}

impl Found {
    /// Returns a file of a folder that is not a table.
    pub(crate) fn plain(object: Object, partitions: Partitions) -> Self {
        Self { object, partitions, table: None, deleted: Vec::new(), named: false }
    }
}

/// A reason to warn about a file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Skipped {
    Folder,
    UnknownFormat,
    Metadata,
    Underscore,
    CompressedCopy,
    NotInTable,
    Uncommitted,
}

impl Skipped {
    /// Returns the warning about `paths`.
    pub(crate) fn warning(self, paths: &BTreeSet<String>) -> String {
        const NAMED_MAX: usize = 100;
        let reason = match self {
            Self::Folder => {
                "only partition folders (column=value) are entered; to read other folders, name \
                 them or end the path with /**"
            }
            Self::UnknownFormat => {
                "data files end in .parquet, .csv, .tsv, .jsonl, .avro, .tfrecord, .libfm or \
                 .libsvm; to read other files, name them and set `format` under [file] in the schema"
            }
            Self::Metadata => {
                "a .json file beside other data files is taken for metadata; to read it, name it"
            }
            Self::Underscore => "a name that starts with _ is hidden; to read it, name it",
            Self::CompressedCopy => "the decompressed file next to it is read instead",
            Self::NotInTable => "the Delta table's version has no live file there",
            Self::Uncommitted => {
                "the log in _spark_metadata does not list it, so its batch is running or has \
                 failed; to read it, name it"
            }
        };
        let mut names = Vec::from_iter(paths.iter().take(NAMED_MAX).cloned()).join(", ");
        if paths.len() > NAMED_MAX {
            names += &format!(" and {} more", paths.len() - NAMED_MAX);
        }
        format!("not reading {names}: {reason}")
    }
}

/// Finds the files of one dataset.
#[derive(Default)]
pub(crate) struct Finder {
    storage: Storage,
    /// The [versions](Finder::versions) at which to open the next tables.
    pins: std::vec::IntoIter<u64>,
    listings: HashMap<String, Arc<[Entry]>>,
    /// For a canonical folder, the table that it is or is inside of.
    enclosing: HashMap<String, Option<(String, &'static TableFormat)>>,
    /// The Delta tables in the order of their discovery, each with the version that a path states.
    pub(crate) tables: Vec<(Arc<Table>, Option<u64>)>,
    pub(crate) found: Vec<Found>,
    pub(crate) skipped: BTreeMap<Skipped, BTreeSet<String>>,
    /// The `_temporary` folder of a write that may add to the selected files.
    pub(crate) unfinished: Option<String>,
    /// Whether a listed folder is the output of Spark's streaming sink.
    pub(crate) has_streaming_log: bool,
    /// For a folder, the names of the files that the sink has committed, if it writes there.
    committed: HashMap<String, Option<Arc<HashSet<String>>>>,
    /// Number of files and folders that the current path's condition has excluded.
    excluded: usize,
}

impl Finder {
    pub(crate) fn new(storage: Storage, pins: Vec<u64>) -> Self {
        Self { storage, pins: pins.into_iter(), ..Self::default() }
    }

    /// Adds the files of a file, folder, table or pattern.
    pub(crate) fn add(&mut self, text: &str) -> Result<()> {
        if frame::is_frame(text) {
            self.found.push(Found {
                object: Object::of_frame(text, frame::find(text)?),
                partitions: Partitions::default(),
                table: None,
                deleted: Vec::new(),
                named: true,
            });
            return Ok(());
        }
        let selector = Selector::parse(text)?;
        let path = selector.path;
        let before = self.found.len();
        self.excluded = 0;
        let is_pattern = path.contains(['*', '?', '[']) && !std::path::Path::new(path).exists();
        if iceberg::is_table(path) && !is_pattern {
            self.add_table(&selector, &storage::canonical(path), path)?;
            let is_empty = self.found.len() == before;
            return if is_empty { Err(selector.error(self.why_empty())) } else { Ok(()) };
        }
        let roots = match is_pattern {
            true => self.expand(&selector)?,
            false => Vec::from_iter(self.storage.find(path)?),
        };
        if roots.is_empty() {
            let reason = if is_pattern { "no file matches" } else { "no such file or directory" };
            return Err(selector.error(reason));
        }
        self.visit(&selector, roots)?;
        self.drop_uncommitted(before, is_pattern)?;
        let is_table = self.tables.iter().any(|(_, version)| *version == selector.version);
        if selector.version.is_some() && !is_table {
            return Err(
                selector.error("only a Delta or Iceberg table has versions; remove the @v suffix")
            );
        }
        // A shell expands `folder/*` to markers, empty partitions and obsolete files as well.
        let name = file_name(path);
        let is_output = is_hidden(name) || filter::partition(name).is_some();
        let may_be_empty = !is_pattern
            && (is_output || path.contains("/_temporary/") || self.is_obsolete(path))
            && self.excluded == 0;
        if self.found.len() == before && !may_be_empty {
            return Err(selector.error(self.why_empty()));
        }
        Ok(())
    }

    /// Adds the files of a folder or pattern, which may have none.
    pub(crate) fn add_any(&mut self, selector: &Selector) -> Result<()> {
        let path = selector.path;
        let roots = match path.contains(['*', '?', '[']) && !std::path::Path::new(path).exists() {
            true => self.expand(selector)?,
            false => vec![Entry::Folder(path.into())],
        };
        self.visit(selector, roots)
    }

    /// Returns the version of each table whose path states none, and each Iceberg schema's ID.
    pub(crate) fn versions(&self) -> Vec<u64> {
        let mut versions = Vec::new();
        for (table, stated) in &self.tables {
            versions.extend(stated.is_none().then_some(table.version));
            versions.extend(table.schema.id);
        }
        versions
    }

    /// Leaves out those of the files from `first` on that Spark's streaming sink has not committed.
    fn drop_uncommitted(&mut self, first: usize, is_pattern: bool) -> Result<()> {
        for file in self.found.split_off(first) {
            let path = &file.object.path;
            let committed = match file.table.is_none() && (is_pattern || !file.named) {
                true => self.committed_in(parent(path).unwrap_or_default())?,
                false => None,
            };
            match committed.is_none_or(|names| names.contains(file_name(path))) {
                true => self.found.push(file),
                false => self.skip(Skipped::Uncommitted, path),
            }
        }
        Ok(())
    }

    fn committed_in(&mut self, folder: &str) -> Result<Option<Arc<HashSet<String>>>> {
        if let Some(known) = self.committed.get(folder) {
            return Ok(known.clone());
        }
        let committed = if self.has_folder(folder, spark::LOG) {
            let log = join(folder, spark::LOG);
            Some(spark::SinkLog::default().committed(&self.storage, &log)?.into())
        } else if let Some(above) =
            filter::partition(file_name(folder)).and_then(|_| parent(folder))
        {
            self.committed_in(above)?
        } else {
            None
        };
        self.committed.insert(folder.into(), committed.clone());
        Ok(committed)
    }

    /// Records the `_temporary` folder of a write, unless that adds only to other partitions.
    fn note_write(&mut self, selector: &Selector, temporary: &str) {
        if self.unfinished.is_none() && !spark::is_excluded(&self.storage, selector, temporary) {
            self.unfinished = Some(temporary.into());
        }
    }

    fn is_obsolete(&self, path: &str) -> bool {
        self.skipped.get(&Skipped::NotInTable).is_some_and(|paths| paths.contains(path))
    }

    /// Explains why no file was found.
    pub(crate) fn why_empty(&self) -> String {
        if self.excluded > 0 {
            return "no partition meets the condition; compare it with the folder names".into();
        }
        if let Some(temporary) = &self.unfinished {
            return format!("no data file found; {}", spark::unfinished(temporary));
        }
        let warnings = self.skipped.iter().map(|(why, paths)| format!("; {}", why.warning(paths)));
        format!("no data file found{}", warnings.collect::<String>())
    }

    pub(crate) fn skip(&mut self, why: Skipped, path: &str) {
        self.skipped.entry(why).or_default().insert(path.into());
    }

    /// Lists folders that have not been listed yet, several at once.
    fn list(&mut self, folders: &[String]) -> Result<Vec<Arc<[Entry]>>> {
        let keys = Vec::from_iter(folders.iter().map(|folder| join(folder, "")));
        let new = Vec::from_iter(keys.iter().filter(|key| !self.listings.contains_key(*key)));
        let storage = &self.storage;
        let listed = in_parallel(&new, |folder| storage.list(folder))?;
        self.listings.extend(new.into_iter().cloned().zip(listed.into_iter().map(Arc::from)));
        Ok(keys.iter().map(|key| self.listings[key].clone()).collect())
    }

    /// Returns the files and folders that a pattern matches.
    fn expand(&mut self, selector: &Selector) -> Result<Vec<Entry>> {
        let path = selector.path.trim_end_matches('/');
        let wildcard = path.find(['*', '?', '[']).unwrap_or(0);
        let (base, rest) = path.split_at(path[..wildcard].rfind('/').map_or(0, |at| at + 1));
        let mut matches = vec![Entry::Folder(base.into())];
        for part in rest.split('/').filter(|part| !matches!(*part, "" | ".")) {
            let pattern = glob::Pattern::new(part).map_err(|error| selector.error(error.msg))?;
            // As in a shell, only a pattern that starts like a hidden name matches one.
            let matching = |entry: &&Entry| {
                let name = file_name(entry.path());
                pattern.matches(name) && (!is_hidden(name) || name.get(..1) == part.get(..1))
            };
            let mut folders = folders_of(&matches);
            matches = match part {
                "**" => folders.iter().cloned().map(Entry::Folder).collect(),
                _ => Vec::new(),
            };
            // Links can form a cycle.
            let mut seen =
                BTreeSet::from_iter(folders.iter().map(|folder| storage::canonical(folder)));
            while !folders.is_empty() {
                let listings = self.list(&folders)?;
                let entries = listings.iter().flat_map(|entries| entries.iter()).filter(matching);
                if part != "**" {
                    matches.extend(entries.cloned());
                    break;
                }
                folders = folders_of(entries);
                folders.retain(|folder| seen.insert(storage::canonical(folder)));
                matches.extend(folders.iter().cloned().map(Entry::Folder));
            }
        }
        // Beside data files, a folder such as `old` is more likely a backup than more data.
        let is_data = |entry: &Entry| matches!(entry, Entry::File(file) if file.size > 0);
        if matches.iter().any(is_data) {
            let is_other =
                |entry: &mut Entry| matches!(entry, Entry::Folder(path) if !is_entered(path));
            for folder in Vec::from_iter(matches.extract_if(.., is_other)) {
                self.skip(Skipped::Folder, folder.path());
            }
        }
        Ok(matches)
    }

    /// Adds `roots` and descends into partition folders, one level at a time.
    fn visit(&mut self, selector: &Selector, mut entries: Vec<Entry>) -> Result<()> {
        let mut named = true;
        let mut json_files = Vec::new();
        let before = self.found.len();
        while !entries.is_empty() {
            let mut folders = Vec::new();
            for entry in entries {
                let is_json = FileName::new(file_name(entry.path())).may_be_metadata();
                if is_json && !named && !matches!(entry, Entry::Folder(_)) {
                    json_files.push(entry);
                } else {
                    folders.extend(self.visit_entry(selector, entry, named)?);
                }
            }
            (entries, named) = (Vec::new(), false);
            for (folder, listing) in folders.iter().zip(self.list(&folders)?) {
                match self.table_of(folder)? {
                    Some(table) => self.add_table(selector, &table, folder)?,
                    None => {
                        let admitted = listing.iter().filter(|entry| self.admit(selector, entry));
                        entries.extend(admitted.cloned());
                    }
                }
            }
        }
        let has_other_data = self.found[before..].iter().any(|file| file.object.size > 0);
        for entry in json_files {
            match has_other_data {
                true => self.skip(Skipped::Metadata, entry.path()),
                false => _ = self.visit_entry(selector, entry, false)?,
            }
        }
        require_one_split(selector, &self.found[before..])
    }

    /// Adds a file, or returns a folder that must be listed.
    fn visit_entry(
        &mut self,
        selector: &Selector,
        entry: Entry,
        named: bool,
    ) -> Result<Option<String>> {
        let object = match entry {
            Entry::File(object) => object,
            // A shell expands `*` to this folder too.
            Entry::Folder(folder) if file_name(&folder) == spark::TEMPORARY => {
                self.note_write(selector, &folder);
                return Ok(None);
            }
            Entry::Folder(folder) => {
                // A named folder may be inside a Delta table, whose log has the true partitions.
                let excluded =
                    !named && selector.evaluate(&filter::partitions(&folder))? == Some(false);
                self.excluded += usize::from(excluded);
                return Ok((!excluded).then_some(folder));
            }
            Entry::Special(path) => {
                let reason = "not a regular file, or a broken link; copy the data into a file";
                return Err(Error::file(path, reason));
            }
        };
        let name = file_name(&object.path);
        let folder = parent(&object.path).unwrap_or_default();
        let format = FileName::new(name).format;
        if is_marker(name) {
            return Ok(None);
        }
        // A shell expands `**` to the uncommitted files of a Spark job too.
        if let Some((output, _)) = object.path.split_once("/_temporary/") {
            self.note_write(selector, &join(output, spark::TEMPORARY));
            return Ok(None);
        }
        // A link may lead into a table.
        let real = storage::canonical(&object.path);
        if let Some(table) =
            TableFormat::of_file(&object.path).or_else(|| TableFormat::of_file(&real))
        {
            table.require_readable(&object.path)?;
        }
        // A text file in a table's folder is not part of the table.
        if format
            .is_none_or(|format| matches!(format, Format::Parquet | Format::Avro | Format::Json))
            && let Some(table) = self.table_of(parent(&real).unwrap_or_default())?
        {
            return self.add_table(selector, &table, &object.path).map(|()| None);
        }
        let partitions = filter::partitions(folder);
        if object.size == 0 || selector.selects(&object.path, &partitions)? {
            self.found.push(Found { named, ..Found::plain(object, partitions) });
        } else {
            self.excluded += 1;
        }
        Ok(None)
    }

    /// Decides whether an entry of a folder is read, and records why if it is not.
    fn admit(&mut self, selector: &Selector, entry: &Entry) -> bool {
        let path = entry.path();
        let name = file_name(entry.path());
        let parsed = FileName::new(name);
        let why = match entry {
            Entry::Folder(_) if name == spark::TEMPORARY => {
                self.note_write(selector, path);
                return false;
            }
            Entry::Folder(_) if name == spark::LOG => {
                self.has_streaming_log = true;
                return false;
            }
            Entry::Folder(_) if name.starts_with('_') && is_hidden(name) => Skipped::Underscore,
            _ if name.starts_with('_') && parsed.format.is_some() => Skipped::Underscore,
            _ if is_hidden(name) => return false,
            Entry::File(file) if file.size == 0 && !parsed.may_be_data() => return false,
            Entry::Folder(_) if !is_entered(path) => Skipped::Folder,
            Entry::Folder(_) => return true,
            _ if !parsed.may_be_data() => Skipped::UnknownFormat,
            _ => return true,
        };
        self.skip(why, path);
        false
    }

    /// Returns the canonical path of the Delta table that `folder` is or is inside of.
    ///
    /// # Errors
    /// Fails inside a table of another format, whose obsolete files look like live ones.
    fn table_of(&mut self, folder: &str) -> Result<Option<String>> {
        let Some((root, format)) = self.enclosing_table(folder) else { return Ok(None) };
        format.require_readable(&root)?;
        Ok(Some(root))
    }

    /// Returns the canonical path and the format of the table that `folder` is or is inside of.
    fn enclosing_table(&mut self, folder: &str) -> Option<(String, &'static TableFormat)> {
        let folder = storage::canonical(folder);
        if let Some(known) = self.enclosing.get(&folder) {
            return known.clone();
        }
        let is_here = |mark: &Mark| self.has_mark(&folder, mark);
        let own = TABLE_FORMATS.iter().find(|format| format.marks.iter().any(is_here));
        let table = match own {
            Some(format) => Some((folder.clone(), format)),
            None => parent(&folder).and_then(|parent| self.enclosing_table(parent)),
        };
        self.enclosing.insert(folder, table.clone());
        table
    }

    fn has_mark(&self, folder: &str, mark: &Mark) -> bool {
        match *mark {
            Mark::Folder(name) => self.has_folder(folder, name),
            Mark::FileIn(name, accepts) => {
                let is_it = |entry: &Entry| matches!(entry, Entry::File(file) if accepts(file_name(&file.path)));
                self.has_folder(folder, name)
                    && self
                        .storage
                        .list(&join(folder, name))
                        .is_ok_and(|entries| entries.iter().any(is_it))
            }
            Mark::DataFile(_) => false,
        }
    }

    fn has_folder(&self, folder: &str, name: &str) -> bool {
        let is_it = |entry: &Entry| matches!(entry, Entry::Folder(path) if file_name(path) == name);
        match self.listings.get(&join(folder, "")) {
            Some(entries) => entries.iter().any(is_it),
            // The user may lack the right to list the folders above the data.
            None => {
                let found = self.storage.find(&join(folder, &format!("{name}/")));
                found.is_ok_and(|found| found.as_ref().is_some_and(is_it))
            }
        }
    }

    /// Adds the live files of the table at `root` that are at or below `path`.
    fn add_table(&mut self, selector: &Selector, root: &str, path: &str) -> Result<()> {
        let is_it = |table: &&(Arc<Table>, _)| table.0.path == root && table.1 == selector.version;
        let table = match self.tables.iter().find(is_it) {
            Some((table, _)) => table.clone(),
            // A shell expands `metadata/*.json` to all versions, whose files include deleted rows.
            None if root.contains(".metadata.json")
                && self.tables.iter().any(|(table, _)| parent(&table.path) == parent(root)) =>
            {
                let reason = "another path names the same Iceberg table; name only its current \
                              metadata file";
                return Err(selector.error(reason));
            }
            None => {
                let version = selector.version.or_else(|| self.pins.next());
                let table = Arc::new(match iceberg::is_table(root) {
                    true => iceberg::open(&self.storage, root, version, self.pins.next())?,
                    false => Table::open(root, version)?,
                });
                self.tables.push((table.clone(), selector.version));
                table
            }
        };
        let wanted = storage::canonical(path);
        let first = table.files.partition_point(|file| file.object.path < wanted);
        let prefix = join(&wanted, "");
        // A shallow clone has files outside of its folder.
        let live = if wanted == root {
            Vec::from_iter(&table.files)
        } else {
            let near = table.files[first..]
                .iter()
                .take_while(|file| file.object.path.starts_with(&wanted));
            near.filter(|file| file.object.path == wanted || file.object.path.starts_with(&prefix))
                .collect()
        };
        if live.is_empty() && wanted == root {
            let reason = format!("version {} of the table has no rows", table.version);
            return Err(selector.error(reason));
        }
        if live.is_empty() && !is_hidden(file_name(path)) {
            self.skip(Skipped::NotInTable, path);
        }
        let mut selected = Vec::new();
        for file in live {
            match selector.selects(&file.object.path, &file.partitions)? {
                true => selected.push(file),
                false => self.excluded += 1,
            }
        }
        let deleted = in_parallel(&selected, |file| table.deleted_rows(file))?;
        self.found.extend(selected.into_iter().zip(deleted).map(|(file, deleted)| Found {
            object: file.object.clone(),
            partitions: file.partitions.clone(),
            table: Some(table.schema.clone()),
            deleted,
            named: true,
        }));
        Ok(())
    }
}

fn folders_of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Vec<String> {
    let folders = entries.into_iter().filter(|entry| matches!(entry, Entry::Folder(_)));
    folders.map(|folder| folder.path().to_owned()).collect()
}

/// Returns true for a partition folder, and for a folder that is named like a data file, as in
/// Spark's `clicks.parquet/part-00000.parquet`.
fn is_entered(folder: &str) -> bool {
    let name = file_name(folder);
    filter::partition(name).is_some() || FileName::new(name).format.is_some()
}

/// Fails if `files` mix the splits of a dataset, as Hugging Face and TFDS name their shards.
fn require_one_split(selector: &Selector, files: &[Found]) -> Result<()> {
    let has =
        |name: &str, words: &[&str]| name.split(['-', '_', '.']).any(|word| words.contains(&word));
    let names = files.iter().map(|file| file_name(&file.object.path));
    let (train, others): (Vec<_>, Vec<_>) =
        names.filter(|name| name.contains("-of-")).partition(|name| has(name, &["train"]));
    let held_out = others.iter().find(|name| has(name, &["test", "validation", "valid", "dev"]));
    let Some((train, held_out)) = train.first().zip(held_out) else { return Ok(()) };
    Err(selector.error(format!(
        "{train} and {held_out} belong to different splits; select one with a pattern such as \
         *train*, or pass a path for each"
    )))
}
