//! Regression cases: files of real writers in `tests/cases`, and the outcome of reading each.

use std::collections::BTreeSet;
use std::process::Command;

use downpour_data::open;
use downpour_features::{Encoded, Result, Salt, Schema};

use crate::{batches, options};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases");

enum Outcome {
    /// The label and the values of every sample, in any order. Commas separate the features, `|`
    /// separates the values of a bag, and `*` precedes a weight.
    Samples(Vec<(u64, String)>),
    /// The number of samples and of distinct keys. Half of the samples are positive.
    Counts(usize, usize),
    /// An error that contains all of these strings.
    Refused(&'static [&'static str]),
}

use Outcome::{Counts, Refused, Samples};

/// The paths, the schema and the expected outcome. `+` separates the paths.
type Case = (&'static str, String, Outcome);

fn samples(ids: impl IntoIterator<Item = u64>, values: impl Fn(u64) -> String) -> Outcome {
    Samples(ids.into_iter().map(|id| (id % 2, values(id))).collect())
}

fn item(id: u64) -> String {
    format!("i{}", id % 10)
}

fn items(ids: impl IntoIterator<Item = u64>) -> Outcome {
    samples(ids, item)
}

/// Returns the indices and nonzero values of the vector in the `vector*` inputs.
fn vector(id: u64) -> String {
    Vec::from_iter((0..id % 7).map(|index| format!("{index}*{}", index + 1))).join("|")
}

/// Returns a schema with a key for each of the space-separated columns. It ends inside `[[label]]`.
fn keys(columns: &str) -> String {
    let columns = Vec::from_iter(columns.split(' '));
    format!("dim = 1\n[[key]]\ncolumns = {columns:?}\n[[label]]\ncolumn = 'label'\n")
}

fn read(paths: &str, schema: &str) -> Result<(Schema, Encoded)> {
    let paths = Vec::from_iter(paths.split(" + ").map(|path| format!("{CASES}/{path}")));
    let schema = Schema::parse(schema)?;
    let files = open(&paths, &schema)?;
    let schema = files.infer_list_lengths(&schema)?;
    let batch = batches(files, schema.clone(), options(1 << 20))?.remove(0);
    Ok((schema, batch))
}

/// A label, and the keys and weights of each feature.
type Sample = (u64, Vec<Vec<(u64, u32)>>);

/// Leaves out keys of weight 0, which add nothing to an embedding.
fn found(batch: &Encoded, row: usize) -> Sample {
    let features = batch.features.iter().map(|feature| {
        let range = feature.offsets[row] as usize..feature.offsets[row + 1] as usize;
        let weight = |at: usize| feature.weights.get(at).map_or(1.0, |weight| *weight).to_bits();
        range.map(|at| (feature.keys[at], weight(at))).filter(|(_, weight)| *weight != 0).collect()
    });
    (batch.labels[row] as u64, features.collect())
}

fn expected(schema: &Schema, label: u64, values: &str) -> Sample {
    let features = schema.features().iter().zip(values.split(',')).map(|(feature, bag)| {
        let keys = bag.split_terminator('|').map(|value| {
            let (value, weight) = value.split_once('*').unwrap_or((value, "1"));
            let weight: f32 = weight.parse().expect("a weight");
            (Salt::new(&feature.table).key(value.as_bytes()), weight.to_bits())
        });
        keys.collect()
    });
    (label, features.collect())
}

/// Returns how a case differs from its expected outcome.
fn difference((paths, schema, outcome): &Case) -> Option<String> {
    match (read(paths, schema), outcome) {
        (Err(error), Refused(words)) => {
            let message = error.to_string();
            let absent = words.iter().find(|word| !message.contains(**word));
            absent.map(|word| format!("the error lacks {word:?}: {message}"))
        }
        (Err(error), _) => Some(error.to_string()),
        (Ok((_, batch)), Refused(_)) => Some(format!("{} samples, but no error", batch.rows())),
        (Ok((_, batch)), Counts(rows, keys)) => {
            let distinct =
                BTreeSet::from_iter(batch.features.iter().flat_map(|feature| &feature.keys));
            let positives = batch.labels.iter().filter(|label| **label == 1.0).count();
            let counts = (batch.rows(), distinct.len(), positives);
            (counts != (*rows, *keys, rows / 2))
                .then(|| format!("(samples, keys, positives) are {counts:?}"))
        }
        (Ok((schema, batch)), Samples(samples)) => {
            let mut found = Vec::from_iter((0..batch.rows()).map(|row| found(&batch, row)));
            for (label, values) in samples {
                let sample = expected(&schema, *label, values);
                let Some(at) = found.iter().position(|candidate| *candidate == sample) else {
                    return Some(format!("{} samples, without {label} {values:?}", batch.rows()));
                };
                found.swap_remove(at);
            }
            (!found.is_empty()).then(|| format!("{} samples too many", found.len()))
        }
    }
}

#[track_caller]
fn check(cases: &[Case]) {
    let failed = cases.iter().filter_map(|case| Some(format!("{}: {}", case.0, difference(case)?)));
    let failed = Vec::from_iter(failed);
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn directories_are_read_completely_or_refused() {
    let with_day = |id| format!("{},2026-01-0{}", item(id), 1 + id % 3);
    let first_file = (0..30).map(|id| (id % 2, format!("{},2025-12-31", item(id))));
    let mixed = first_file.chain((0..120).map(|id| (id % 2, with_day(id)))).collect();
    let later = (0..120).filter(|id| id % 3 > 0);
    check(&[
        ("hive", keys("item"), items(0..120)),
        ("hive/*/*.parquet", keys("item day"), samples(0..120, with_day)),
        ("hive where day >= 2026-01-02", keys("item day"), samples(later, with_day)),
        ("hivemixed", keys("item"), items((0..30).chain(0..120))),
        ("hivemixed", keys("item day"), Samples(mixed)),
        ("dk_hive/*", keys("item"), items(0..120)),
        ("codec_None/*", keys("item"), items(0..120)),
        ("pqgzip", keys("item"), items((0..30).chain(0..120))),
        ("csv_snappy", keys("item"), Refused(&[".csv.snappy", "gzip"])),
        ("iceberg", keys("item"), Refused(&["Iceberg"])),
        ("iceberg/data", keys("item"), Refused(&["Iceberg"])),
        ("iceberg/data/*.parquet", keys("item"), Refused(&["Iceberg"])),
    ]);
}

#[test]
fn delta_tables_have_only_their_live_rows() {
    const SITES: [&str; 6] = ["a b", "x/y", "50%25", "k=v+w", "t:1#?", ""];
    let live = || items((0..120).filter(|id| id % 10 != 3));
    let site = |id| format!("{id},2026-01-0{},{}", 1 + id % 3, SITES[id as usize % 6]);
    let evolved = |id| if id < 12 { format!("u{id},,") } else { format!("u{id},c{id},s{id}") };
    let mapped = || samples(0..24, |id| format!("{},o{id},u{id},k{id},,d{}", item(id), id % 2));
    let mapped_keys = || keys("item other user.name seen.key old day");
    let ids = |ids: &mut dyn Iterator<Item = u64>| samples(ids, |id| id.to_string());
    let kept = |id: &u64| !matches!(id, 0 | 19..40 | 43 | 59 | 63 | 101);
    check(&[
        ("delta", keys("item"), live()),
        ("delta@v1", keys("item"), items(0..120)),
        ("delta@v9", keys("item"), Refused(&["delta", "9"])),
        ("delta/*.parquet", keys("item"), live()),
        ("delta_cdf", keys("item"), live()),
        ("delta_cdf/**/*.parquet", keys("item"), live()),
        ("tables/partitions", keys("id day site"), samples(0..24, site)),
        (
            "tables/partitions where site = 'x/y' or day > 2026-01-02",
            keys("id day site"),
            samples((0..24).filter(|id| id % 6 == 1 || id % 3 == 2), site),
        ),
        (
            "tables/partitions/day=2026-01-01",
            keys("id day site"),
            samples((0..24).step_by(3), site),
        ),
        ("tables/evolution", keys("user.name user.city site"), samples(0..24, evolved)),
        ("tables/evolution@v0", keys("site"), Refused(&["no column \"site\""])),
        ("tables/mapping_by_name", mapped_keys(), mapped()),
        ("tables/mapping_by_id", mapped_keys(), mapped()),
        ("tables/mapping_by_name where day = d1", keys("id"), ids(&mut (1..24).step_by(2))),
        ("tables/mapping_by_name@v0", keys("other"), items(0..24)),
        ("tables/field_ids", keys("item"), items(0..24)),
        ("tables/deletion_vectors", keys("id"), ids(&mut (0..120).filter(kept))),
        ("tables/deletion_vectors@v0", keys("id"), ids(&mut (0..120))),
        ("tables/checkpoint_v2", keys("id"), ids(&mut (0..24))),
        ("tables/spark_vector", keys("features"), samples(0..120, vector)),
    ]);
}

#[test]
fn codecs_and_text_dialects_are_read() {
    let named = || keys("item") + "[file]\ncolumns = ['id', 'label', 'item']\n";
    let quoted = |end| move |id| format!("tv 2{}\"{end}", id % 10);
    let or_empty = |id| if id % 10 == 0 { String::new() } else { item(id) };
    let libsvm = "[[label]]\ncolumn = 'label'\n\
                  [[key]]\ncolumn = 'index'\nweights = 'index.value'\nraw = true\ndim = 1";
    check(&[
        ("codec_gzip", keys("item"), items(0..120)),
        ("codec_lz4", keys("item"), items(0..120)),
        ("c_pl_lz4.parquet", keys("item"), items(0..120)),
        ("unusedgz.parquet", keys("item"), items(0..120)),
        ("csv_gz", keys("item"), items(0..120)),
        ("csv_emptypart", named(), items(40..120)),
        ("csv_quote", keys("item"), samples(0..120, quoted(" hd"))),
        ("csv_nohead", keys("item"), Refused(&["no column", "[file]", "columns"])),
        ("csv_nohead", named(), items(0..120)),
        ("order_csv", named() + "header = true", items(0..120)),
        ("pa.tsv", keys("item"), items(0..120)),
        ("pl_empty.tsv", keys("item"), samples(0..120, or_empty)),
        (
            "pd_quote.parquet + pd_quote.tsv",
            keys("item"),
            samples((0..120).chain(0..120), quoted("")),
        ),
        ("sk.svm", libsvm.into(), Counts(120, 6)),
        ("libsvm", libsvm.into(), Counts(120, 6)),
        // Nothing in the files says that one counts from 0 and the other from 1.
        ("sk.svm + libsvm", libsvm.into(), Counts(240, 7)),
    ]);
}

#[test]
fn one_value_has_one_key_in_every_format() {
    let twice = || (0..120).chain(0..120);
    let from = |first: u64| samples(0..120, move |id| (first + id).to_string());
    let uuids = include_str!("../cases/uuid_dk.csv").lines().skip(1).map(|line| &line[2..]);
    let uuids = Vec::from_iter(uuids);
    let bucket = "[[label]]\ncolumn = 'label'\n\
                  [[bucket]]\ncolumn = 'price'\nboundaries = [0.7]\ndim = 1";
    check(&[
        ("dec_big2.parquet", keys("item"), from(8_000_000_000_000_000)),
        ("dec38_18", keys("item"), from(1_000_001)),
        ("f32.parquet + f32.csv", bucket.into(), samples(twice(), |id| (id % 2).to_string())),
        ("pq_bool", keys("item") + "positive = ['true']", items(0..120)),
        ("csv_bool", keys("item"), items(0..120)),
        ("pq_bool + csv_bool", keys("flag") + "positive = ['true', '1']", Counts(240, 2)),
        ("ts + ts_spark_via_duck.parquet", keys("ts"), Counts(240, 4)),
        (
            "uuid_dk.parquet + uuid_dk.csv",
            keys("item"),
            samples(twice(), |id| uuids[id as usize].into()),
        ),
        ("dk_huge.parquet", keys("item"), Refused(&["dk_huge", "row 1", "\"item\"", "digits"])),
        ("pd_merge.parquet", keys("item"), Refused(&["pd_merge", "row ", "\"item\"", "digits"])),
    ]);
}

#[test]
fn nested_types_are_read_or_refused() {
    check(&[
        ("vector", keys("features"), samples(0..120, vector)),
        ("types", keys("m"), samples(0..120, |id| format!("{}*1.5|x*2", item(id)))),
        ("types", keys("st.a"), items(0..120)),
        ("types", keys("ls.k"), items(0..120)),
        ("types", keys("ls"), Refused(&["part-00000", "\"ls\""])),
        ("hf.parquet", keys("a2"), Refused(&["hf.parquet", "\"a2\""])),
        ("dk_types.parquet", keys("iv"), Refused(&["dk_types.parquet", "\"iv\""])),
    ]);
    let numbers = |id: u64| (1..=6).map(move |x| if x <= id % 7 { x as f32 } else { 0.0 });
    for path in ["vector", "vector_array"] {
        let (_, batch) =
            read(path, &(keys("item") + "[[number]]\ncolumn = 'features'")).expect(path);
        assert_eq!(batch.numbers, Vec::from_iter((0..120).flat_map(numbers)), "{path}");
    }
}

/// The child process gets its own environment, in which the store is a closed loopback port.
#[test]
fn unreachable_bucket_is_named_in_the_error() {
    const ENDPOINT: &str = "http://127.0.0.1:1";
    if std::env::var("AWS_ENDPOINT").as_deref() == Ok(ENDPOINT) {
        let schema = Schema::parse(&keys("item")).expect("a schema");
        let message = crate::message(open(&["s3://bucket/clicks/"], &schema));
        assert!(message.starts_with("s3://bucket/clicks"), "{message}");
        assert!(message.contains("127.0.0.1:1") && !message.contains("no such file"), "{message}");
        return;
    }
    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child.args(["--exact", "cases::unreachable_bucket_is_named_in_the_error"]).env_clear();
    child.envs([("AWS_ENDPOINT", ENDPOINT), ("AWS_ALLOW_HTTP", "true")]);
    child.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
    let output = child.output().expect("the child runs");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("1 passed"), "{report}");
}
