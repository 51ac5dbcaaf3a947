//! Tests of whole exports, made from the checkpoints of the [tiny job](crate::testing).

mod fetch;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow_array::builder::{ListBuilder, StringBuilder};
use arrow_array::{ArrayRef, Float64Array, RecordBatch, StringArray};
use downpour_core::hash::mix64;
use tempfile::TempDir;

use crate::export::{Destination, Options, Summary};
use crate::onnx::Check;
use crate::testing::{self, JOB, ROWS, TinyJob};
use crate::{Follower, Graph, Predictor, Report, Result, RowType, Unseen, probe};

type Sample<'a> = (Option<&'a str>, &'a [&'a str], Option<f64>);

const SAMPLES: &[Sample] = &[
    (Some("ada"), &["a", "b"], Some(2.0)),
    (Some("9007199254740993"), &["a", "new"], None),
    (Some("grace"), &[], Some(-1.0)),
    (None, &["b"], Some(0.0)),
];

fn batch(samples: &[Sample]) -> RecordBatch {
    let mut tags = ListBuilder::new(StringBuilder::new());
    samples.iter().for_each(|sample| tags.append_value(sample.1.iter().map(Some)));
    let users = Arc::new(StringArray::from_iter(samples.iter().map(|sample| sample.0))) as ArrayRef;
    let prices = Arc::new(Float64Array::from_iter(samples.iter().map(|sample| sample.2)));
    RecordBatch::try_from_iter([
        ("price", prices as _),
        ("tags", Arc::new(tags.finish()) as _),
        ("user", users),
    ])
    .unwrap()
}

fn scores(model: &Predictor) -> Vec<f32> {
    model.predict(&batch(SAMPLES)).unwrap().values.remove(0)
}

#[track_caller]
fn assert_logits(model: &Predictor, expected: [f32; 4], tolerance: f32) {
    for (score, logit) in scores(model).into_iter().zip(expected) {
        assert!((score - 1.0 / (1.0 + (-logit).exp())).abs() <= tolerance, "{score} for {logit}");
    }
}

struct Fixture {
    directory: TempDir,
    job: TinyJob,
}

impl Fixture {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut job = TinyJob::new(&directory.path().join("checkpoints"));
        job.save(ROWS, 0.1, false).await;
        Self { directory, job }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    async fn export(&self, name: &str, options: Options) -> Result<(Arc<Predictor>, Summary)> {
        let summary = self.job.export(&self.path(name), options).await?;
        Ok((load(&self.path(name))?.into(), summary))
    }

    fn follow(&self, base: Option<Arc<Predictor>>) -> Follower {
        Follower::new(self.job.uri(), JOB, base, self.directory.path()).unwrap()
    }

    /// Writes the users and prices as a CSV file, and returns the options that profile it.
    fn data(&self, rows: impl Iterator<Item = (String, Option<f64>)>) -> Options {
        let mut text = String::from("user,tags,price\n");
        for (user, price) in rows {
            writeln!(text, "{user},a,{}", price.map(|price| price.to_string()).unwrap_or_default())
                .unwrap();
        }
        fs::write(self.path("data.csv"), text).unwrap();
        Options {
            data: Some(vec![self.path("data.csv").display().to_string()]),
            ..Options::default()
        }
    }
}

fn load(path: &Path) -> Result<Predictor> {
    Predictor::load(path.to_str().unwrap())
}

fn names(directory: &Path) -> Vec<String> {
    let name =
        |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    let mut names = Vec::from_iter(fs::read_dir(directory).unwrap().map(name));
    names.sort();
    names
}

#[tokio::test]
async fn export_scores_nulls_lists_and_unseen_keys() {
    let fixture = Fixture::new().await;
    for (rows, tolerance) in [(RowType::F32, 1e-6), (RowType::Fp16, 1e-3), (RowType::Int8, 1e-3)] {
        let options = Options { rows, ..Options::default() };
        let (model, summary) = fixture.export(&format!("{rows:?}"), options).await.unwrap();
        assert_logits(&model, [1.575, 2.25, -0.1, 0.25], tolerance);
        assert!(summary.warnings[0].contains("pass it as `Options::data`"), "{summary:?}");

        let encoded = model.encode(&batch(SAMPLES)).unwrap();
        let mut tally = model.tally();
        let twice = model.run_and_count(&[&encoded, &encoded], &mut tally).unwrap();
        assert_eq!(twice.values[0], [scores(&model), scores(&model)].concat());
        let features = model.report(&tally).features;
        let found = Vec::from_iter(
            features.iter().map(|feature| (feature.unseen_keys, feature.missing, feature.psi)),
        );
        assert_eq!(found, [(2, 0.25, None), (2, 0.25, None), (0, 0.25, None)]);
    }
}

#[tokio::test]
async fn first_of_two_columns_of_one_name_is_encoded() {
    let (model, _) = Fixture::new().await.export("model", Options::default()).await.unwrap();
    let rows = batch(SAMPLES);
    let other: ArrayRef = Arc::new(Float64Array::from(vec![9.0; SAMPLES.len()]));
    let columns = ["price", "tags", "user"].into_iter().zip(rows.columns().iter().cloned());
    let rows = RecordBatch::try_from_iter(columns.chain([("price", other)])).unwrap();
    let encoded = model.encode(&rows).unwrap();
    let predictions = model.run_and_count(&[&encoded], &mut model.tally()).unwrap();
    assert_eq!(predictions.values[0], scores(&model));
}

#[tokio::test]
async fn errors_name_the_column_and_the_row() {
    let (model, _) = Fixture::new().await.export("model", Options::default()).await.unwrap();
    let mut samples = vec![SAMPLES[0]; 1500];
    samples[1400].2 = Some(f64::INFINITY);
    let error = model.predict(&batch(&samples)).unwrap_err();
    assert!(
        error.is_bad_input() && error.to_string().contains("row 1401, column \"price\""),
        "{error}"
    );
    let error = model.predict(&batch(&[]).project(&[0, 1]).unwrap()).unwrap_err();
    assert!(error.to_string().contains("no column \"user\""), "{error}");
}

#[tokio::test]
async fn export_that_disagrees_with_training_leaves_nothing() {
    let fixture = Fixture::new().await;
    let inputs = [probe("rows", &[4], false), probe("numbers", &[1], false)].concat();
    let logit: f32 = inputs.iter().zip(probe("weight", &[5, 1], true)).map(|(x, w)| x * w).sum();
    let expecting = |logit| {
        let check = Some(Check { rows: 1, outputs: vec![vec![logit]], ..Check::default() });
        Options { graph: Some(Graph { check, ..testing::graph() }), ..Options::default() }
    };
    let error = fixture.export("model", expecting(logit + 0.01)).await.unwrap_err().to_string();
    assert!(error.contains("but the training model returned"), "{error}");
    assert_eq!(names(fixture.directory.path()), ["checkpoints"]);
    let (_, summary) = fixture.export("model", expecting(logit)).await.unwrap();
    assert!(summary.check_difference.unwrap() < 1e-6);
}

#[tokio::test]
async fn destination_must_be_an_empty_directory_or_a_bucket() {
    let fixture = Fixture::new().await;
    fs::create_dir(fixture.path("model")).unwrap();
    fixture.export("model", Options::default()).await.unwrap();
    let files = [
        "dense.data",
        "dense.onnx",
        "dense.safetensors",
        "features.json",
        "table-1.safetensors",
        "table-2.safetensors",
    ];
    assert_eq!(names(&fixture.path("model")), files);
    let error = fixture.export("model", Options::default()).await.unwrap_err();
    assert!(error.to_string().contains("not empty"), "{error}");
    for path in ["s3:/bucket/model", "S3://bucket", "gs:/bucket", "ftp://host/model", ""] {
        let error = Destination::new(path).await.err().unwrap();
        assert!(error.to_string().contains("expected a directory or s3://"), "{error}");
    }
    drop(Destination::new(&fixture.path("new/model").to_string_lossy()).await.unwrap());
    assert!(!fixture.path("new").exists(), "an unfinished export leaves no parent directory");
    fixture.export("new/model", Options::default()).await.unwrap();
}

#[tokio::test]
async fn damaged_export_is_refused_by_file_name() {
    let fixture = Fixture::new().await;
    fixture.export("model", Options::default()).await.unwrap();
    let truncate: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() - 4);
    let flip: fn(&mut Vec<u8>) = |bytes| *bytes.last_mut().unwrap() ^= 1;
    for (name, damage) in [
        ("table-2.safetensors", truncate),
        ("table-1.safetensors", flip),
        ("dense.onnx", flip),
        ("features.json", truncate),
    ] {
        let path = fixture.path("model").join(name);
        let sound = fs::read(&path).unwrap();
        let mut damaged = sound.clone();
        damage(&mut damaged);
        fs::write(&path, damaged).unwrap();
        let error = load(&fixture.path("model")).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("again"), "{error}");
        fs::write(&path, sound).unwrap();
    }
}

#[tokio::test]
async fn rare_rows_are_dropped_and_count_as_unseen() {
    let fixture = Fixture::new().await;
    let users = ["ada", "ada", "alan", "9007199254740993"].map(|user| (user.into(), Some(1.0)));
    let options = Options { min_count: 2, ..fixture.data(users.into_iter()) };
    let (model, summary) = fixture.export("model", options).await.unwrap();
    assert_eq!((summary.rows, summary.dropped_rows, summary.profile_rows), (2, 3, 4));
    assert!(summary.prediction_change.unwrap()[1] > 0.1);
    assert!(summary.warnings[0].contains(r#"table "tags" (1 row)"#), "{:?}", summary.warnings);
    assert_logits(&model, [1.45, 0.25, -0.1, 0.0], 1e-6);
    let without_data = Options { min_count: 2, ..Options::default() };
    assert!(
        fixture
            .export("other", without_data)
            .await
            .unwrap_err()
            .to_string()
            .contains("Options::data")
    );
}

#[tokio::test]
async fn export_says_when_its_sample_cannot_show_a_change() {
    let fixture = Fixture::new().await;
    let rounded = |options| Options { rows: RowType::Int8, ..options };
    let of_user = |user: &str| fixture.data([(user.into(), Some(1.0))].into_iter());
    let options = Options { unseen: Unseen::Zero, ..rounded(of_user("ada")) };
    let (_, summary) = fixture.export("known", options).await.unwrap();
    assert!(summary.prediction_change.is_some() && summary.warnings.is_empty(), "{summary:?}");
    let (_, summary) = fixture.export("unknown", rounded(of_user("grace"))).await.unwrap();
    assert!(summary.warnings[0].contains(r#"rounded rows of table "user""#), "{summary:?}");
    let (_, summary) = fixture.export("no-data", rounded(Options::default())).await.unwrap();
    assert!(summary.warnings[1].contains("effect on predictions is unknown"), "{summary:?}");
}

#[tokio::test]
async fn model_that_cannot_score_exports_only_its_weights() {
    let fixture = Fixture::new().await;
    let mut graph = testing::graph();
    graph.inputs[1].source = crate::onnx::Source::Argument;
    let options = Options { graph: Some(graph), ..Options::default() };
    let path = fixture.path("model");
    let error = fixture.job.export(&path, options.clone()).await.unwrap_err().to_string();
    assert!(error.contains("weights_only") && !path.exists(), "{error}");
    fixture.job.export(&path, Options { weights_only: true, ..options }).await.unwrap();
    assert!(load(&path).unwrap_err().to_string().contains("only weights"));
}

#[tokio::test]
async fn unused_inputs_need_no_columns_and_do_not_drift() {
    let fixture = Fixture::new().await;
    let (whole, _) = fixture.export("whole", Options::default()).await.unwrap();
    let mut graph = testing::graph();
    graph.unused.features.insert("user".into());
    graph.unused.numbers.insert("price".into());
    let options = Options { graph: Some(graph), ..Options::default() };
    let (model, _) = fixture.export("model", options).await.unwrap();
    assert_eq!(Vec::from_iter(model.columns().iter().map(|column| &column.name)), ["tags"]);
    assert!(!model.has_interface_of(&whole));

    let tags = batch(SAMPLES).project(&[1]).unwrap();
    let blank = Vec::from_iter(SAMPLES.iter().map(|sample| (None, sample.1, None)));
    assert_eq!(model.predict(&tags).unwrap(), whole.predict(&batch(&blank)).unwrap());
    let mut tally = model.tally();
    model.run_and_count(&[&model.encode(&tags).unwrap()], &mut tally).unwrap();
    let drifts = model.report(&tally).features;
    let counted = Vec::from_iter(drifts.iter().map(|drift| (drift.name.as_str(), drift.keys)));
    assert_eq!(counted, [("tags", 5)]);
}

#[tokio::test]
async fn follower_scores_like_a_fresh_export() {
    for rows in [RowType::F32, RowType::Int8] {
        let mut fixture = Fixture::new().await;
        let options = Options { rows, ..Options::default() };
        let (base, _) = fixture.export("base", options.clone()).await.unwrap();
        let before = scores(&base);
        let mut follower = fixture.follow(Some(base.clone()));
        assert!(follower.poll().await.unwrap().is_none());
        for step in 0..12u8 {
            let x = f32::from(step) / 7.0;
            let user = ["ada", "grace", "alan"][usize::from(step % 3)];
            // These checkpoints remove the user's row, and later checkpoints add it again.
            let first = if [3, 4, 10].contains(&step) { f32::NAN } else { x };
            let changed = [("user", user, first), ("tags", "new", -x), ("tags", "a", x * x)];
            // The full checkpoint lacks most rows, as if the servers had evicted them.
            let name = fixture.job.save(&changed[..=usize::from(step % 3)], x, step != 8).await;
            // The follower also has to catch up with several checkpoints at once.
            if step % 5 != 1 {
                let followed = follower.poll().await.unwrap().unwrap();
                let (fresh, _) = fixture.export(&name, options.clone()).await.unwrap();
                assert_eq!((followed.version(), scores(&followed)), (&*name, scores(&fresh)));
            }
        }
        assert_eq!(scores(&base), before);
        fixture.job.pin(Some(base.version())).await;
        assert_eq!(scores(&follower.poll().await.unwrap().unwrap()), before);
        fixture.job.pin(Some("absent")).await;
        assert!(follower.poll().await.unwrap_err().to_string().contains("absent"));
    }
}

#[tokio::test]
async fn follower_skips_a_damaged_increment_and_its_dependents() {
    let mut fixture = Fixture::new().await;
    let mut follower = fixture.follow(None);
    follower.poll().await.unwrap().unwrap();
    let sound = fixture.job.save(&[("user", "grace", 3.0)], 0.1, true).await;
    let damaged = fixture.job.save(&[("user", "ada", 9.0)], 0.1, true).await;
    fixture.job.save(&[("user", "alan", 9.0)], 0.1, true).await;
    let directory = fixture.path("checkpoints").join(JOB).join(&damaged);
    let shard = names(&directory).into_iter().find(|name| name.ends_with(".safetensors")).unwrap();
    let mut bytes = fs::read(directory.join(&shard)).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(directory.join(&shard), bytes).unwrap();

    for _ in 0..2 {
        let error = follower.poll().await.unwrap_err().to_string();
        assert!(error.contains(&damaged) && error.contains("checksum"), "{error}");
    }
    let model = follower.poll().await.unwrap().unwrap();
    assert_eq!(model.version(), sound);
    assert_logits(&model, [1.575, 2.25, 2.9, 0.25], 1e-6);
    assert!(follower.poll().await.unwrap().is_none());
    let full = fixture.job.save(ROWS, 0.1, false).await;
    assert_eq!(follower.poll().await.unwrap().unwrap().version(), full);
}

/// Returns made-up users, of which many are rare, and prices, of which many are 0 or missing.
fn traffic(seed: u64, rows: u64) -> impl Iterator<Item = (String, Option<f64>)> {
    (0..rows).map(move |row| {
        let uniform = |salt| (mix64(mix64(seed * 3 + salt) ^ row) >> 11) as f64 / 2f64.powi(53);
        let rank = uniform(0).powi(-3) as u64;
        let price = (uniform(1) > 0.1).then(|| (-uniform(2).ln() - 0.7).max(0.0));
        (
            ["ada", "alan"]
                .get(rank as usize - 1)
                .map_or_else(|| rank.to_string(), |&name| name.into()),
            price,
        )
    })
}

#[tokio::test]
async fn only_shifted_features_are_reported() {
    let mut fixture = Fixture::new().await;
    let mut users = Vec::from_iter(traffic(0, 3000).map(|row| row.0));
    users.sort();
    users.dedup();
    fixture
        .job
        .save(&Vec::from_iter(users.iter().map(|user| ("user", &**user, 0.1))), 0.1, false)
        .await;
    let (model, _) = fixture.export("model", fixture.data(traffic(0, 3000))).await.unwrap();
    let report = |rows: Vec<(String, Option<f64>)>| -> Report {
        let samples = Vec::from_iter(rows.iter().map(|row| (Some(&*row.0), &["a"][..], row.1)));
        let mut tally = model.tally();
        model.run_and_count(&[&model.encode(&batch(&samples)).unwrap()], &mut tally).unwrap();
        model.report(&tally)
    };
    for (trial, rows) in (1..=20).flat_map(|trial| [(trial, 100), (trial + 20, 2000)]) {
        assert_eq!(report(traffic(trial, rows).collect()).alerts(), [""; 0], "trial {trial}");
    }
    type Shift = fn((String, Option<f64>)) -> (String, Option<f64>);
    let shifts: [(Shift, &str, &str); 4] = [
        (|(user, price)| (user, price.map(|price| price + 0.5)), "price", "PSI"),
        (|(user, price)| (user, price.map(|price| price * 100.0)), "price", "PSI"),
        (|(user, price)| (user, price.filter(|&price| price > 0.0)), "price", "missing"),
        (|(user, price)| (format!("u{user}"), price), "user", "100.0% of its keys are unseen"),
    ];
    for (shift, name, cause) in shifts {
        let report = report(traffic(50, 2000).map(shift).collect());
        let drifted =
            report.features.iter().filter(|feature| feature.drifted).map(|feature| &feature.name);
        assert_eq!(Vec::from_iter(drifted), [name]);
        assert!(report.alerts()[0].contains(cause), "{:?}", report.alerts());
    }
    let shifted = report(traffic(50, 2000).map(shifts[1].0).collect());
    assert!(shifted.scores[0].drifted, "{shifted:?}");
}

/// Returns the names of the features and outputs that have drifted in `samples`.
fn drifted(model: &Predictor, samples: &[Sample]) -> Vec<String> {
    let mut tally = model.tally();
    model.run_and_count(&[&model.encode(&batch(samples)).unwrap()], &mut tally).unwrap();
    let Report { features, scores, .. } = model.report(&tally);
    let all = features.into_iter().chain(scores);
    all.filter(|drift| drift.drifted).map(|drift| drift.name).collect()
}

#[tokio::test]
async fn renamed_ids_are_reported_although_the_sample_has_few() {
    let mut fixture = Fixture::new().await;
    let users = Vec::from_iter((0..12_000).map(|user| format!("u{user}")));
    let rows = Vec::from_iter(users.iter().map(|user| ("user", &**user, 0.0)));
    fixture.job.save(&rows, 0.1, false).await;
    let user = |row| &users[mix64(mix64(row)) as usize % users.len()];
    // The smaller data stands for the last of many days, in which few users recur.
    for (data_rows, renamed_rows) in [(48_000, 700), (2000, 1000)] {
        let data = fixture.data((0..data_rows).map(|row| (user(row).clone(), None)));
        let (model, _) = fixture.export(&data_rows.to_string(), data).await.unwrap();
        let new = Vec::from_iter((0..renamed_rows).map(|user| format!("U{user}")));
        for (names, expected) in [(&[][..], &[][..]), (&new, &["user"])] {
            let names = names.iter().chain(&users).take(1000);
            let samples = Vec::from_iter(names.map(|name| (Some(&**name), &["a"][..], None)));
            assert_eq!(drifted(&model, &samples), expected, "{data_rows} rows");
        }
    }
}

#[tokio::test]
async fn profile_has_sample_weights_and_the_lengths_of_lists() {
    let fixture = Fixture::new().await;
    let (plain, _) = fixture.export("plain", Options::default()).await.unwrap();
    let schema = Some(plain.schema().with_weight("weight").spec().clone());
    let graph = Some(Graph { schema, ..testing::graph() });
    let options = Options { graph, ..fixture.data([("ada".into(), None)].into_iter()) };
    let (_, summary) = fixture.export("unweighted", options.clone()).await.unwrap();
    assert_eq!(summary.profile_rows, 1);

    let rows = "ada,a,1,1\nalan,a,2,19\n".repeat(500);
    fs::write(fixture.path("data.csv"), format!("user,tags,price,weight\n{rows}")).unwrap();
    let (model, _) = fixture.export("weighted", options).await.unwrap();
    let traffic = |tags: &'static [&str], common_rows| {
        let mut samples = vec![(Some("alan"), tags, Some(2.0)); common_rows];
        samples.resize(1000, (Some("ada"), tags, Some(1.0)));
        drifted(&model, &samples)
    };
    assert_eq!(traffic(&["a"], 950), [""; 0]);
    assert_eq!(traffic(&["a"], 500), ["user", "price", "click"]);
    assert_eq!(traffic(&["a"; 4], 950), ["tags"]);
}

fn in_parts(parts: u32, options: &Options) -> Options {
    Options { parts: parts.try_into().ok(), ..options.clone() }
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into()).collect()
}

#[tokio::test]
async fn export_in_parts_equals_the_undivided_one() {
    let fixture = Fixture::new().await;
    let data =
        fixture.data(["ada", "ada", "alan"].into_iter().map(|user| (user.into(), Some(1.0))));
    for (rows, min_count) in [(RowType::F32, 0), (RowType::Int8, 0), (RowType::Fp16, 2)] {
        let options = Options { rows, min_count, ..data.clone() };
        let mut results = Vec::new();
        for parts in [1, 3] {
            let name = format!("{rows:?}-{parts}");
            let (model, summary) = fixture.export(&name, in_parts(parts, &options)).await.unwrap();
            let profile = fs::read(fixture.path(&name).join("profile.json")).unwrap();
            assert!(names_in(&fixture.path(&name)).iter().all(|name| !name.starts_with('.')));
            results.push((
                scores(&model),
                summary.rows,
                summary.prediction_change,
                summary.warnings,
                profile,
            ));
        }
        assert_eq!(results[0], results[1]);
    }
}

/// Starts an export of 12 parts, and stops it after the first.
async fn interrupt(fixture: &Fixture, name: &str) {
    let options = in_parts(12, &Options::default());
    let stop = options.stop.clone();
    let progress = Arc::new(move |_, done, _, _| {
        if done > 0 {
            stop.cancel();
        }
    });
    let stopped = fixture.export(name, Options { progress: Some(progress), ..options }).await;
    assert!(matches!(stopped, Err(crate::Error::Interrupted)));
    assert!(load(&fixture.path(name)).is_err());
}

#[tokio::test]
async fn stopped_export_resumes_with_the_parts_of_an_assistant() {
    let fixture = Fixture::new().await;
    let path = fixture.path("model");
    interrupt(&fixture, "model").await;
    let patience = std::time::Duration::from_millis(1);
    let assisted =
        crate::export::assist(path.to_str().unwrap(), patience, Options::default()).await;
    assert!(assisted.unwrap_err().to_string().contains("no export has advanced"));
    let parts = || {
        let names = names_in(&path).into_iter().filter(|name| name.ends_with(".safetensors"));
        Vec::from_iter(
            names.map(|name| (path.join(&name).metadata().unwrap().modified().unwrap(), name)),
        )
    };
    let mut before = parts();
    assert!(before.len() >= 8);
    // A copy of an unfinished export may have lost or truncated files.
    let receipts = names_in(&path).into_iter().filter(|name| name.contains(".done"));
    for (damage, receipt) in receipts.take(3).enumerate() {
        let part = receipt.replace(".downpour-part", "rows").replace(".done", ".safetensors");
        match damage {
            0 => fs::remove_file(path.join(&part)).unwrap(),
            1 => fs::write(path.join(&part), "").unwrap(),
            _ => fs::write(path.join(receipt), "").unwrap(),
        }
        before.retain(|(_, name)| *name != part);
    }
    let (model, _) = fixture.export("model", in_parts(12, &Options::default())).await.unwrap();
    assert!(before.iter().all(|part| parts().contains(part)));
    let (whole, _) = fixture.export("whole", Options::default()).await.unwrap();
    assert_eq!(scores(&model), scores(&whole));
}

#[tokio::test]
async fn another_export_replaces_only_an_unfinished_one() {
    let fixture = Fixture::new().await;
    for parts in [1, 2] {
        let name = format!("model-{parts}");
        let options = in_parts(parts, &Options::default());
        interrupt(&fixture, &name).await;
        let foreign = fixture.path(&name).join("notes.txt");
        fs::write(&foreign, "").unwrap();
        assert!(fixture.export(&name, options.clone()).await.is_err());
        fs::remove_file(foreign).unwrap();
        fixture.export(&name, options.clone()).await.unwrap();
        assert_eq!(names_in(&fixture.path(&name)).len(), 6);
        assert!(fixture.export(&name, options).await.is_err());
    }
}

#[tokio::test]
async fn damaged_page_of_a_part_fails_when_it_is_used() {
    let mut fixture = Fixture::new().await;
    let users = Vec::from_iter((0..4000).map(|user| user.to_string()));
    let rows = Vec::from_iter(users.iter().map(|user| ("user", user.as_str(), 1.0)));
    fixture.job.save(&rows, 0.1, false).await;
    fixture.export("model", in_parts(2, &Options::default())).await.unwrap();
    let directory = fixture.path("model");
    let name = names_in(&directory).into_iter().find(|name| name.starts_with("rows-")).unwrap();
    let intact = fs::read(directory.join(&name)).unwrap();
    let samples = Vec::from_iter(users.iter().map(|user| (Some(user.as_str()), &[][..], None)));
    for at in [intact.len() / 3, intact.len() * 3 / 4] {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        fs::write(directory.join(&name), damaged).unwrap();
        let model = Arc::new(load(&directory).unwrap());
        let error = model.predict(&batch(&samples)).unwrap_err().to_string();
        assert!(error.contains(&format!("{name}: the checksum does not match")), "{error}");
        let repaired = fixture.follow(Some(model)).poll().await.unwrap().unwrap();
        repaired.predict(&batch(&samples)).unwrap();
    }
}

#[tokio::test]
async fn follower_with_changes_on_disk_equals_a_new_export() {
    let mut fixture = Fixture::new().await;
    let (base, _) = fixture.export("base", in_parts(2, &Options::default())).await.unwrap();
    let mut follower = fixture.follow(Some(base));
    let users = Vec::from_iter((0..40).map(|user| user.to_string()));
    let samples = Vec::from_iter(users.iter().map(|user| (Some(user.as_str()), &[][..], None)));
    for round in 1..8 {
        let value = |index: usize| {
            if (index + round).is_multiple_of(5) { f32::NAN } else { round as f32 / 8.0 }
        };
        let changed = users.iter().enumerate().step_by(round);
        let rows =
            Vec::from_iter(changed.map(|(index, user)| ("user", user.as_str(), value(index))));
        fixture.job.save(&rows, 0.1, true).await;
        let followed = follower.poll().await.unwrap().unwrap();
        let (exported, _) = fixture.export(&round.to_string(), Options::default()).await.unwrap();
        assert!(followed.tables.iter().all(|table| table.changed_bytes() <= 100));
        assert_eq!(
            followed.predict(&batch(&samples)).unwrap(),
            exported.predict(&batch(&samples)).unwrap()
        );
    }
}
