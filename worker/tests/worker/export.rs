//! Tests that the `Predictor` and a small standalone Python program score raw rows with an exported
//! model as the worker does.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use downpour_data::{Batches, Dataset as _};
use downpour_features::Encoder;
use downpour_predict::Predictor;

use crate::support::TestCluster;

/// Generates rows with every kind of value: missing values, lists, separated text, weights that
/// cancel up to rounding, and integers with gaps. Half of the test keys are never trained.
const DATA: &str = r#"
import random, sys
import pyarrow as pa, pyarrow.parquet as pq
for name, rows, users in [("train", 600, 60), ("test", 300, 120)]:
    r = random.Random(name)
    user = [r.randrange(users) for _ in range(rows)]
    some = lambda value: None if r.random() < 0.1 else value
    tags = [[f"t{r.randrange(users)}" for _ in range(r.randrange(4))] for _ in range(rows)]
    clicks = [(u % 2) ^ (r.random() < 0.1) for u in user]
    pq.write_table(pa.table({
        "user": user,
        "item": [u * 7 % 31 if name == "train" else r.randrange(40) for u in user],
        "city": pa.array([some(r.choice(["", "?", "Köln", "Rom", f"c{u}"])) for u in user]).dictionary_encode(),
        "tags": pa.array(tags, pa.list_(pa.string())),
        "words": ["|".join(t) for t in tags],
        "worth": ["|".join(str(r.randrange(1, 5)) for _ in t) for t in tags],
        "tilt": ["0.1|0.6|-0.7" if len(t) == 3 else "|".join("2" * len(t)) for t in tags],
        "age": pa.array([some(float(r.randrange(90))) for _ in user], pa.float64()),
        "price": pa.array([some(r.expovariate(0.01) - 20) for _ in user], pa.float32()),
        "text": pa.array([some([u / 60, some(-1.0), r.random()]) for u in user], pa.list_(pa.float32())),
        "click": clicks,
        "watch": [3.0 + u % 3 if click else None for u, click in zip(user, clicks)],
    }), f"{sys.argv[1]}/{name}.parquet", row_group_size=200)
"#;

const SCHEMA: &str = r#"
dim = 4
missing = ["?"]
[[key]]
columns = ["user", "city"]
table = "shared_{column}"
salt = "s-{column}"
[[key]]
column = "item"
raw = true
[[key]]
column = "tags"
pool = "mean"
max_len = 2
[[key]]
column = "words"
table = "tags"
separator = "|"
weights = "worth"
pool = "sqrtn"
[[key]]
column = "words"
name = "tilted"
table = "tags"
separator = "|"
weights = "tilt"
pool = "mean"
[[key]]
column = "words"
name = "padded"
table = "tags"
separator = "|"
weights = "worth"
pool = "padded"
max_len = 2
[[bucket]]
column = "age"
boundaries = [10, 18.5, 65]
[[cross]]
columns = ["city", "age_bucket"]
[[number]]
column = "price"
transform = "log"
mean = 2.0
std = 1.5
default = -0.25
[[number]]
columns = ["text", "age"]
[[label]]
column = "click"
"#;

const SCORE_PY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../python/tests/score.py");

/// Runs `python3` with the packages that `cargo xtask test` installs.
struct Python {
    packages: std::ffi::OsString,
}

impl Python {
    /// Returns `None` if the packages are not available.
    fn find() -> Option<Python> {
        let packages = std::env::var_os("DOWNPOUR_TEST_PYTHONPATH");
        if packages.is_none() {
            eprintln!(
                "SKIPPED: DOWNPOUR_TEST_PYTHONPATH is not set to a directory with numpy, \
                 safetensors and pyarrow; `cargo xtask test` installs them"
            );
        }
        packages.map(|packages| Python { packages })
    }

    fn command(&self) -> Command {
        let mut command = Command::new("python3");
        command.env("PYTHONPATH", &self.packages);
        command
    }
}

fn run(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn succeed(command: &mut Command) -> String {
    let output = run(command);
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn numbers(text: &str) -> Vec<f32> {
    text.split_whitespace().map(|word| word.parse().unwrap()).collect()
}

/// Scores `data` with the `Predictor`, and compares each row with the model's raw `outputs`.
/// `logits` says which of a row's outputs are logits.
#[track_caller]
fn assert_predicts(export: &str, data: &str, outputs: &[f32], logits: &[bool]) {
    let model = Predictor::load(export).unwrap();
    let files = Arc::new(downpour_data::open(&[data], model.schema()).unwrap());
    let splits = files.splits().unwrap();
    let encoder = Encoder::new(model.schema().clone());
    let batch_size = 128;
    let mut predictions = Vec::new();
    for batch in Batches::new(files, encoder, splits, batch_size) {
        let scored = model.run(&[&batch.unwrap()]).unwrap();
        let shown =
            || model.outputs().iter().zip(&scored.values).filter(|(output, _)| !output.optional);
        predictions
            .extend((0..scored.rows).flat_map(|row| shown().map(move |(_, values)| values[row])));
    }
    assert_close(export, &predictions, &probabilities(outputs, logits));
}

fn probabilities(outputs: &[f32], logits: &[bool]) -> Vec<f32> {
    let pairs = outputs.iter().zip(logits.iter().cycle());
    pairs.map(|(&x, &is_logit)| if is_logit { 1.0 / (1.0 + (-x).exp()) } else { x }).collect()
}

#[track_caller]
fn assert_close(name: &str, actual: &[f32], expected: &[f32]) {
    assert_eq!(actual.len(), expected.len(), "{name}");
    for (at, (actual, expected)) in actual.iter().zip(expected).enumerate() {
        assert!((actual - expected).abs() <= 1e-5, "{name}, value {at}: {actual} and {expected}");
    }
}

/// Trains each (model, schema, flags) and compares the scores of its export with the worker's. With
/// each of the `export_flags`, it also compares the `Predictor` with the Python program.
fn compare_with_the_worker(models: &[(&str, &str, &str)], export_flags: &[&str]) {
    let Some(python) = Python::find() else { return };
    let cluster = TestCluster::start();
    let dir = cluster.dir.path().display().to_string();
    succeed(python.command().args(["-c", DATA, &dir]));
    let watch = "[[label]]\ncolumn = 'watch'\nobjective = 'regression'";
    let (keys, numbers_and_label) = SCHEMA.split_at(SCHEMA.find("[[number]]").unwrap());
    let worker = Path::new(env!("CARGO_BIN_EXE_downpour-worker"));
    let coordinators = cluster.processes.coordinator_addresses();
    let run = |program: &Path, line: &str| {
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).args(["--coordinators", &coordinators]);
        succeed(command.current_dir(&dir))
    };
    for (number, (model, schema, more)) in models.iter().enumerate() {
        let (text, logits): (String, &[bool]) = match *schema {
            "binary" => (SCHEMA.into(), &[true]),
            "regression" => (SCHEMA.into(), &[false]),
            "mixed" => (format!("{SCHEMA}{watch}"), &[true, false]),
            "keys" => (format!("{keys}[[label]]\ncolumn = 'click'"), &[true]),
            "numbers" => (numbers_and_label.into(), &[true]),
            other => panic!("unknown schema {other}"),
        };
        cluster.file("schema.toml", &text);
        let job = &format!("{model}-{schema}-{number}");
        let to = format!("file://{dir}/checkpoints");
        let common = format!("--job {job}");
        let flags = "--train train.parquet --schema schema.toml --batch-size 100 --set \
            model.init_std=0.3 job.seed=11 train.seed=11 job.shards=2";
        run(worker, &format!("train {common} {flags} --model {model} {more} --checkpoints {to}"));
        run(worker, &format!("evaluate {common} --data test.parquet --scores scores"));
        let ours = numbers(&std::fs::read_to_string(format!("{dir}/scores")).unwrap());
        assert_eq!(ours.len(), 300 * logits.len(), "{job}");
        let spread = ours.iter().copied().fold(f32::MIN, f32::max)
            - ours.iter().copied().fold(f32::MAX, f32::min);
        assert!(spread > 0.1, "{job}: all rows have nearly the same score (spread {spread})");
        let test = format!("{dir}/test.parquet");
        for (index, flags) in [""].iter().chain(export_flags).enumerate() {
            // Export one model from the live job, and the others from their final checkpoints.
            let source = if *model == "lr" { "--take".into() } else { format!("--from {to}") };
            let export = format!("{dir}/{job}-{index}");
            let line = format!("export {job} {source} --to {export} {flags} -o json");
            let exported = run(&worker.with_file_name("psctl"), &line);
            let exported: serde_json::Value = serde_json::from_str(&exported).unwrap();
            assert!(exported["rows"].as_u64() > Some(60) || *schema == "numbers", "{exported}");
            assert!(exported["check_difference"].as_f64().unwrap() < 1e-4, "{exported}");
            assert_eq!(exported["profile_rows"], 600, "{exported}");
            let mut score = python.command();
            score.args([SCORE_PY, &export, &test]);
            let theirs = numbers(&succeed(&mut score));
            if flags.is_empty() {
                assert_close(job, &theirs, &ours);
                assert_predicts(&export, &test, &ours, logits);
            } else {
                assert!(theirs.iter().zip(&ours).any(|(a, b)| (a - b).abs() > 1e-5), "{flags}");
                assert_predicts(&export, &test, &theirs, logits);
            }
            if *schema == "mixed" {
                let predictions = numbers(&succeed(score.arg("--predictions")));
                assert_close(job, &predictions, &probabilities(&theirs, logits));
            }
        }
    }
}

#[test]
fn exported_model_scores_match_the_worker() {
    let models = [
        ("lr", "binary", "--set sparse.lr=0.1"),
        ("deepfm", "mixed", "--set model.hidden=[16,8] model.norm=batch job.compression=on"),
        ("deepfm", "binary", "--set model.hidden=[16,8] model.norm=layer"),
    ];
    compare_with_the_worker(&models, &[]);
}

#[test]
#[ignore = "slow"]
fn other_model_options_score_as_in_the_worker() {
    let models = [
        ("lr", "keys", ""),
        ("lr", "numbers", "--set dense.lr=0.01"),
        ("lr", "regression", "--set model.objective=regression"),
        ("deepfm", "binary", "--set model.hidden=[16,8] model.dropout=0.5"),
        ("deepfm", "keys", "--set model.hidden=[8] model.norm=batch"),
        ("deepfm", "keys", "--set model.hidden=[8] model.norm=layer"),
        ("deepfm", "regression", "--set model.hidden=[16] model.objective=regression"),
    ];
    compare_with_the_worker(&models, &[]);
}

#[test]
#[ignore = "slow"]
fn other_export_options_score_as_in_python() {
    let models = [("deepfm", "binary", "--set model.hidden=[8]")];
    let flags = ["--rows fp16", "--rows int8 --min-count 3", "--unseen zero"];
    compare_with_the_worker(&models, &flags);
}

/// Generates a partitioned folder with a column of every type, and a CSV file with many spellings.
const TYPED_DATA: &str = r#"
import os, sys, uuid
from decimal import Decimal
import numpy as np, pyarrow as pa, pyarrow.parquet as pq
column = lambda value, type=None: pa.array([None if i % 7 == 3 else value(i) for i in range(40)], type)
vector = pa.struct([("type", pa.int8()), ("size", pa.int32()), ("indices", pa.list_(pa.int32())),
                    ("values", pa.list_(pa.float64()))])
table = pa.table({
    "flag": column(lambda i: i % 2 == 0),
    "small": column(lambda i: i % 4 - 1, pa.int8()),
    "whole": column(lambda i: [-1.0, float("nan"), 1e6][i % 3], pa.float32()),
    "decimal": column(lambda i: Decimal(i - 5), pa.decimal128(38, 2)),
    "wide": column(lambda i: Decimal(10**40 + i), pa.decimal256(60, 3)),
    "uuid": column(lambda i: uuid.UUID(int=i * 3**76).bytes, pa.uuid()),
    "date": column(lambda i: i * 400 - 800, pa.date32()),
    "at": column(lambda i: i * 43_200_000 - i % 3, pa.timestamp("ms", "Europe/Paris")),
    "time": column(lambda i: i * 1_000_500_000, pa.time64("us")),
    "single": column(lambda i: i % 9 / 10, pa.float32()),
    "half": pa.array(np.arange(40, dtype=np.float16) % 9 / 10),
    "price": column(lambda i: Decimal(i % 9) / 10, pa.decimal128(38, 18)),
    "map": column(lambda i: [(f"{j}.0", j or None) for j in range(i % 5)], pa.map_(pa.string(), pa.float32())),
    "vector": column(lambda i: [(0, 3, [0, 2], [i / 9, 1.5]), (1, None, None, [0, 2, -1])][i % 2], vector),
    "pair": pa.array([[i / 9, -1] for i in range(40)], pa.list_(pa.float32(), 2)),
    "history": column(lambda i: [None if j == 2 else j for j in range(i % 6)], pa.large_list(pa.int64())),
    "st": column(lambda i: {"a": f"a{i % 3}", "b": {"c": i % 2 == 0}}),
    "ls": column(lambda i: [{"k": j, "w": j / 2} for j in range(i % 3)]),
    "y": [i % 2 for i in range(40)],
})
for day in ("2026-01-01", "2026-01-02 08%3A00%3A00", "__HIVE_DEFAULT_PARTITION__"):
    os.makedirs(f"{sys.argv[1]}/typed/day={day}")
    int96 = day == "2026-01-01"
    pq.write_table(table, f"{sys.argv[1]}/typed/day={day}/0.parquet", use_deprecated_int96_timestamps=int96)
ids = """42.0 4.2E1 1e+06 0E-18 -0 -1.0 1e5 007 1.10 6.02e23 True FALSE NaN 2026-01-01T00:00:00.000Z 08:30:00.50
    2026-01-01T01:00:01.250+0100 2026-02-30T08:00 16:10 A9E26254-E651-465C-89FF-715D5733E97C Köln""".split()
with open(f"{sys.argv[1]}/text.csv", "w", encoding="utf-8") as file:
    file.write("id,ids,x,y\n")
    for i, id in enumerate(ids):
        file.write(f'{id},"{"|".join(ids[i : i + 3])}",{["-1.0", "0.7", "", "nan", "2"][i % 5]},{i % 2}\n')
"#;

const TYPED: &str = r#"
[[key]]
columns = ["flag", "small", "whole", "decimal", "wide", "uuid", "date", "at", "time", "day", "map",
    "vector", "st.a", "st.b.c"]
[[key]]
columns = ["flag", "whole", "vector"]
name = "raw_{column}"
raw = true
[[key]]
columns = ["history", "map"]
name = "last_{column}"
max_len = 2
keep = "last"
[[key]]
column = "ls.k"
weights = "ls.w"
[[bucket]]
column = "single"
boundaries = [0.1, 0.7]
[[bucket]]
column = "half"
boundaries = [0.1, 0.7]
[[bucket]]
column = "price"
boundaries = [0.1, 0.7]
[[cross]]
columns = ["flag", "date", "single_bucket"]
[[number]]
columns = ["flag", "small", "whole", "decimal", "date", "at", "time", "price", "vector", "pair"]
transform = "log"
std = 10
"#;

const SPELLED: &str = r#"
[[key]]
column = "id"
[[key]]
column = "ids"
separator = "|"
max_len = 2
keep = "last"
[[number]]
column = "x"
default = 3
"#;

#[test]
#[ignore = "slow"]
fn every_type_scores_as_in_the_worker() {
    let Some(python) = Python::find() else { return };
    let cluster = TestCluster::start();
    let dir = cluster.dir.path().display().to_string();
    succeed(python.command().args(["-c", TYPED_DATA, &dir]));
    let worker = Path::new(env!("CARGO_BIN_EXE_downpour-worker"));
    let coordinators = cluster.processes.coordinator_addresses();
    for (data, inputs, rows) in [("typed", TYPED, 120), ("text.csv", SPELLED, 20)] {
        let job = format!("{data}-model");
        let run = |program: &Path, line: &str| {
            let mut command = Command::new(program);
            command.args(line.split(' ')).args(["--coordinators", &coordinators]);
            succeed(command.current_dir(&dir))
        };
        let top = "dim = 2\nmissing = ['-1']";
        cluster.file("typed.toml", &format!("{top}{inputs}[[label]]\ncolumn = 'y'"));
        let model = "--model deepfm --set model.hidden=[8] model.init_std=0.3 --schema typed.toml";
        run(worker, &format!("train --job {job} --set job.shards=1 {model} --train {data}"));
        run(worker, &format!("evaluate --job {job} --data {data} --scores scores"));
        let export = format!("export {job} --take --from file://{dir}/saved --to {job}");
        run(&worker.with_file_name("psctl"), &export);
        let theirs =
            numbers(&succeed(python.command().current_dir(&dir).args([SCORE_PY, &job, data])));
        let ours = numbers(&std::fs::read_to_string(format!("{dir}/scores")).unwrap());
        assert_eq!(ours.len(), rows, "{job}");
        assert_close(&job, &theirs, &ours);
        assert_predicts(&format!("{dir}/{job}"), &format!("{dir}/{data}"), &ours, &[true]);
    }
}
