//! `psctl predict` on a tiny export. python/tests/test_predict.py checks the types of its Parquet
//! files with other readers.

use std::fs;
use std::process::Output;

use serde_json::Value;

struct Folder(tempfile::TempDir);

impl Folder {
    fn new(data: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary directory");
        downpour_predict::testing::write_export(&folder.path().join("model"));
        fs::write(folder.path().join("in.csv"), data).expect("written");
        Self(folder)
    }

    fn predict(&self, flags: &str) -> Output {
        let mut psctl = super::psctl(&format!("predict --model model --data in.csv {flags}"));
        psctl.current_dir(self.0.path()).output().expect("psctl starts")
    }

    fn report(&self, flags: &str) -> Value {
        let output = self.predict(flags);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    fn assert_fails(&self, flags: &str, status: i32, problem: &str) {
        let output = self.predict(flags);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(status) && error.contains(problem),
            "{flags}: {error}"
        );
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).expect("a text file")
    }
}

#[test]
fn onnx_runtime_stores_no_telemetry() {
    let folder = Folder::new("user,tags,price\nada,,\n");
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut psctl = super::psctl("predict --model model --data in.csv --to scores.csv");
    // This process has turned telemetry off too, and so do the variables of CI systems.
    let kept = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "ORT_DYLIB_PATH");
    psctl.env_clear().envs(kept).env("HOME", home.path()).current_dir(folder.0.path());
    let output = psctl.output().expect("psctl starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(fs::read_dir(home.path()).expect("a directory").count(), 0);
}

#[test]
fn rows_keep_their_order_and_unseen_keys_are_counted() {
    let row = |id: u64| format!("{id:07},{},,\n", ["ada", "alan", "new"][id as usize % 3]);
    let folder =
        Folder::new(&format!("id,user,tags,price\n{}", String::from_iter((0..9000).map(row))));
    let report = folder.report("--keep id --to out/scores.csv --threads 4");
    assert_eq!(
        (&report["rows"], &report["features"][0]["unseen_keys"]),
        (&9000.into(), &3000.into())
    );
    let text = folder.read("out/scores.csv");
    assert_eq!(text.lines().count(), 9001);
    for (id, line) in text.lines().skip(1).enumerate() {
        let start = format!("{id:07},{}", ["0.73105", "0.26894", "0.5"][id % 3]);
        assert!(line.starts_with(&start), "{line}");
    }
}

#[test]
fn kept_label_stays_apart_from_the_prediction() {
    let folder = Folder::new("click,user,tags,price\n\"a,\"\"b\"\"\",,,\n");
    folder.report("--keep click --to out.csv");
    assert_eq!(folder.read("out.csv"), "click,click_prediction\n\"a,\"\"b\"\"\",0.5\n");
}

#[test]
fn empty_input_gives_an_empty_file() {
    let folder = Folder::new("user,tags,price\n");
    assert_eq!(folder.report("--keep user --to out.tsv")["rows"], 0);
    assert_eq!(folder.read("out.tsv"), "user\tclick\n");
}

#[test]
fn failure_leaves_no_file_and_replaces_none() {
    let folder = Folder::new(&format!("user,tags,price\n{}ada,a,free\n", "ada,a,1\n".repeat(3000)));
    fs::write(folder.0.path().join("old.csv"), "old").expect("written");
    folder.assert_fails("--to new/out.parquet", 1, "in.csv: row 3002, column \"price\"");
    folder.assert_fails("--to old.csv --force", 1, "row 3002");
    folder.assert_fails("--to old.csv", 2, "pass --force");
    folder.assert_fails("--to in.csv --force", 2, "part of the input");
    folder.assert_fails("--to out.json", 2, "must end in");
    folder.assert_fails("--to ftp://bucket/out.csv", 2, "s3://");
    folder.assert_fails("--to s3:/bucket/out.csv", 2, "s3://");
    folder.assert_fails("--to out.csv --keep uesr", 1, "did you mean \"user\"");
    folder.assert_fails("--to out.csv --outputs clack", 2, "it has click");
    folder.assert_fails("--to out.csv --fail-on-drift", 2, "needs a profile");
    assert_eq!(folder.read("old.csv"), "old");
    assert_eq!(fs::read_dir(folder.0.path()).expect("a folder").count(), 3);
}

#[tokio::test]
async fn drift_is_reported_and_can_fail_the_command() {
    let data = |price: u32| format!("user,tags,price\n{}", format!("ada,a,{price}\n").repeat(200));
    let folder = Folder::new(&data(1));
    let path = |name: &str| folder.0.path().join(name);
    let mut job = downpour_predict::testing::TinyJob::new(&path("checkpoints"));
    job.save(downpour_predict::testing::ROWS, 0.1, false).await;
    let training = Some(vec![path("in.csv").to_string_lossy().into_owned()]);
    let options = downpour_predict::export::Options { data: training, ..Default::default() };
    fs::remove_dir_all(path("model")).expect("removed");
    job.export(&path("model"), options).await.expect("exported");
    folder.report("--to same.csv --fail-on-drift");
    fs::write(path("in.csv"), data(9)).expect("written");
    folder.assert_fails("--to out.csv --fail-on-drift", 3, "feature \"price\" has drifted");
    assert_eq!(folder.read("out.csv").lines().count(), 201);
}
