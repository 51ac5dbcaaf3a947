//! The arguments that name some rows of a table.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use downpour_engine::{IdFiles, Integers, Job};

use crate::cli::{Connection, Exit};

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Job name
    pub(super) job: String,
    /// Table name
    pub(super) table: String,
    /// IDs as the data has them
    #[arg(value_name = "ID", required_unless_present = "from", allow_negative_numbers = true)]
    ids: Vec<String>,
    /// Files with IDs: data files with a column of them, or .txt files with one in each line
    #[arg(long, value_name = "FILE", num_args = 1..)]
    from: Vec<String>,
    /// Column with the IDs [default: the one named like the feature's column or the table, or an
    /// only one named `id` or `ids`]
    #[arg(long, value_name = "NAME", requires = "from")]
    column: Option<String>,
    /// Whether integers are IDs of the data, or the table's 64-bit keys. Required for integers,
    /// unless the table's columns are `raw`
    #[arg(
        long,
        value_name = "KIND",
        value_parser = PossibleValuesParser::new(["ids", "keys"]).try_map(|kind| kind.parse::<Integers>())
    )]
    integers: Option<Integers>,
    /// Feature whose hashing applies, if the table's features have different salts
    #[arg(long, value_name = "NAME")]
    feature: Option<String>,
    #[command(flatten)]
    pub(super) connection: Connection,
}

impl Selection {
    /// Runs `work` as a member of the job. It blocks.
    pub(super) fn with_job<T: Send>(
        &self,
        work: impl FnOnce(&Job) -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        super::with_engine(|| {
            let job = super::open(&self.connection, &self.job, "psctl table")?;
            let result = work(&job);
            let finished = job.finish();
            result.and_then(|result| Ok(finished.map(|_| result)?))
        })
    }

    /// Passes each ID to `each`, with its key.
    pub(super) fn for_each(&self, job: &Job, each: impl FnMut(&[u8], u64)) -> anyhow::Result<()> {
        let rule = job.key_rule(&self.table, self.feature.as_deref())?;
        // An invalid argument is a usage error, and an invalid file is not.
        for id in &self.ids {
            rule.key(id.as_bytes(), self.integers).map_err(Exit::Usage)?;
        }
        let files = IdFiles { paths: self.from.clone(), column: self.column.clone() };
        Ok(job.read_ids(&rule, &self.ids, &files, self.integers, each)?)
    }

    /// Returns the distinct keys, and the number of them that have a row.
    pub(super) fn find(&self, job: &Job) -> anyhow::Result<(Vec<u64>, u64)> {
        let mut keys = Vec::new();
        let lists = self.ids.iter().filter(|id| IdFiles::is_list(id));
        let mut lists = Vec::from_iter(lists.map(|name| (name, None)));
        self.for_each(job, |id, key| {
            keys.push(key);
            for (_, own) in lists.iter_mut().filter(|(name, _)| name.as_bytes() == id) {
                *own = Some(key);
            }
        })?;
        keys.sort_unstable();
        keys.dedup();
        let missing = job.variables().missing_keys(&self.table, &keys)?;
        let rows = (keys.len() - missing.len()) as u64;
        // The deletion would succeed, and leave the rows of all IDs in the file.
        for (id, key) in lists {
            if key.is_none_or(|key| missing.contains(&key)) {
                let problem = format!(
                    "{id:?} is a file, and table {} has no such ID; pass it with --from. If it \
                     is an ID, put it into a .txt file",
                    self.table
                );
                return Err(Exit::Usage(problem).into());
            }
        }
        Ok((keys, rows))
    }
}
