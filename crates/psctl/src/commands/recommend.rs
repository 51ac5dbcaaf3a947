//! `psctl recommend`

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Instant;

use anyhow::bail;
use arrow_array::{Float32Array, Int32Array, UInt32Array};
use arrow_schema::{DataType, Field};
use arrow_select::take::take;
use downpour_data::Prepared;
use downpour_predict::Predictor;
use downpour_predict::recommend::{Match, Recommender, Side};
use serde::Serialize;

use super::predict::sink::Sink;
use super::predict::{Common, unused_name, with_flags};
use crate::output::{self, Format, count};
use crate::progress::Progress;

/// A thread searches for at most this many users, or matches, before the results are written.
const USERS_PER_THREAD: usize = 1024;
const MATCHES_PER_THREAD: usize = 1 << 18;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl recommend --model models/mf --data ratings.parquet -k 10 --to top.parquet
  psctl recommend --model models/towers --users users/ --items catalog.parquet --exclude orders/ --to top.parquet

The model must be a retrieval model: a Python model that returns the vectors `user` and `item`. The \
search is exact. The output has the user's ID, the item's ID, `rank` (from 1) and `score`, for each distinct user in \
the order of the input. Of items with equal scores, the earlier one ranks first. If a user or an item has several \
rows, the last one counts. If the model has an item set, a user without any usable input gets the popular items, \
without scores.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    #[command(flatten)]
    common: Common,
    /// Interactions of users and items; the default of --users, --items and --exclude
    #[arg(long, value_name = "PATH", num_args = 1..)]
    data: Vec<String>,
    /// Data with the users and their features
    #[arg(long, value_name = "PATH", num_args = 1.., required_unless_present = "data")]
    users: Vec<String>,
    /// Data with the candidate items and their features
    #[arg(long, value_name = "PATH", num_args = 1.., required_unless_present = "data")]
    items: Vec<String>,
    /// Data with pairs of a user and an item that must not be recommended
    #[arg(long, value_name = "PATH", num_args = 1..)]
    exclude: Vec<String>,
    /// Do not exclude the pairs in --data
    #[arg(long, conflicts_with = "exclude")]
    include_seen: bool,
    /// Number of items per user
    #[arg(short, long = "top", value_name = "COUNT", default_value = "10")]
    k: NonZeroUsize,
    /// Column that identifies a user [default: from the model]
    #[arg(long, value_name = "COLUMN")]
    user_id: Option<String>,
    /// Column that identifies an item [default: from the model]
    #[arg(long, value_name = "COLUMN")]
    item_id: Option<String>,
}

#[derive(Serialize)]
struct Summary {
    job: String,
    version: String,
    to: String,
    /// The columns of the output file: the two IDs, the rank and the score.
    columns: Vec<String>,
    users: usize,
    items: usize,
    excluded_pairs: usize,
    rows: usize,
    seconds: f64,
    warnings: Vec<String>,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    output::properties(format, &args.recommend(format).map_err(with_flags)?, |summary| {
        vec![
            ("Model", format!("{}, version {}", summary.job, summary.version)),
            ("Output", summary.to.clone()),
            ("Columns", summary.columns.join(", ")),
            ("Users", count(summary.users as u64)),
            ("Items", count(summary.items as u64)),
            ("Excluded pairs", count(summary.excluded_pairs as u64)),
            ("Rows", count(summary.rows as u64)),
            ("Time", format!("{:.1} s", summary.seconds)),
        ]
    })
}

impl Args {
    /// Returns the defaults of `--users`, `--items` and `--exclude`.
    fn defaults(&self, model: &Predictor) -> anyhow::Result<[Vec<String>; 3]> {
        let prepared = if self.users.is_empty() { Prepared::of(&self.data)? } else { None };
        match prepared {
            Some(Prepared { users: Some(users), items, events }) => {
                return Ok([vec![users], vec![items], events]);
            }
            Some(_) if model.columns().iter().any(|column| column.name == "history") => bail!(
                "--data: an earlier release has prepared this log without the users' present \
                 histories, and those of its samples lack the newest item; prepare it again, or \
                 pass --users"
            ),
            _ => {}
        }
        Ok(std::array::from_fn(|_| self.data.clone()))
    }

    fn read(&self, model: &Predictor, format: Format) -> anyhow::Result<Recommender> {
        let mut all = self.defaults(model)?;
        for (paths, given) in all.iter_mut().zip([&self.users, &self.items, &self.exclude]) {
            if !given.is_empty() {
                paths.clone_from(given);
            }
        }
        let [users, items, exclude] = &all;
        let sides = [(users, &self.user_id), (items, &self.item_id)]
            .map(|(paths, id)| Side { paths, id: id.as_deref() });
        let exclude = if self.include_seen { &[] } else { exclude.as_slice() };
        let file = self.common.files.file_spec(model)?;
        let bar = Progress::new(format);
        Ok(Recommender::new(model, sides, exclude, &file, &|rows| {
            bar.add("read", rows, None, "rows");
        })?)
    }

    fn recommend(&self, format: Format) -> anyhow::Result<Summary> {
        let start = Instant::now();
        let destination = self.common.destination()?;
        let model = Predictor::load(&self.common.model)?;
        let found = self.read(&model, format)?;
        let Recommender { users, items, warnings, files, .. } = &found;
        destination.check_is_none_of(files.iter().chain(&self.data).map(String::as_str))?;
        warnings.iter().for_each(|warning| print_status!("warning: {warning}"));

        let mut fields = Vec::new();
        for (field, suffix) in [
            (users.field.clone(), "_user"),
            (items.field.clone(), "_item"),
            (Field::new("rank", DataType::Int32, true), "_prediction"),
            (Field::new("score", DataType::Float32, true), "_prediction"),
        ] {
            let name = unused_name(&fields, field.name(), suffix);
            fields.push(field.with_name(name));
        }
        let columns = fields.iter().map(|field| field.name().clone()).collect();
        let mut sink = Sink::new(destination, fields)?;
        let k = self.k.get().min(items.ids.len());
        let threads = self.common.threads();
        let step = (MATCHES_PER_THREAD / k.max(1)).clamp(1, USERS_PER_THREAD) * threads.get();
        let bar = Progress::new(format);
        let mut rows = 0;
        for first in (0..users.ids.len()).step_by(step) {
            let end = users.ids.len().min(first + step);
            let matches = found.top(first..end, k, threads);
            let positions =
                |of: fn(&Match) -> u32| UInt32Array::from_iter_values(matches.iter().map(of));
            sink.write(vec![
                take(&users.ids, &positions(|matched| matched.user), None)?,
                take(&items.ids, &positions(|matched| matched.item), None)?,
                Arc::new(Int32Array::from_iter_values(
                    matches.iter().map(|matched| matched.rank.cast_signed()),
                )),
                Arc::new(Float32Array::from_iter(
                    matches
                        .iter()
                        .map(|matched| Some(matched.score).filter(|score| !score.is_nan())),
                )),
            ])?;
            rows += matches.len();
            bar.set("ranked", end as u64, users.ids.len() as u64, "users");
        }
        sink.publish()?;
        Ok(Summary {
            job: model.job().into(),
            version: model.version().into(),
            to: self.common.to.clone(),
            columns,
            users: users.ids.len(),
            items: items.ids.len(),
            excluded_pairs: found.excluded(),
            rows,
            seconds: start.elapsed().as_secs_f64(),
            warnings: warnings.clone(),
        })
    }
}
