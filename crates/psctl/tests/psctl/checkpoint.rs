//! Tests `psctl checkpoint` with old and missing checkpoints, and with invalid arguments.

use std::fs;
use std::path::Path;

use downpour_local::testing::{self, run};
use downpour_local::{LocalCluster, Options};

/// Runs psctl and returns its exit status and stderr. `URI` in `line` is replaced with the
/// directory's URI.
fn psctl(dir: &Path, line: &str) -> (Option<i32>, String) {
    let line = line.replace("URI", &format!("file://{}", dir.display()));
    let output = run(&mut testing::psctl(&line));
    assert_eq!(output.stdout, "", "`{line}` wrote to stdout");
    (output.code, output.stderr)
}

#[test]
fn delete_fails_if_missing_and_resumes_if_marked() {
    let dir = tempfile::tempdir().expect("directory");
    let delete = "checkpoint delete URI ctr --yes --checkpoint";
    let (status, stderr) = psctl(dir.path(), &format!("{delete} nothere"));
    assert_eq!(status, Some(1), "{stderr}");
    assert!(
        stderr.contains("checkpoint \"nothere\" not found; run `psctl checkpoint list ")
            && stderr.contains(&*dir.path().to_string_lossy()),
        "{stderr}"
    );
    assert_eq!(dir.path().read_dir().expect("list").count(), 0, "nothing is written");

    let name = "20261122T201500-123-0badcafe";
    let half = dir.path().join("ctr").join(name);
    fs::create_dir_all(&half).expect("directory");
    for file in ["deleted", "shard-00000.e1.n1.a1.safetensors"] {
        fs::write(half.join(file), "").expect("write");
    }
    assert_eq!(
        psctl(dir.path(), &format!("{delete} {name}")),
        (Some(0), format!("deleted {name}\n"))
    );
    assert_eq!(half.read_dir().expect("list").count(), 1, "only the deletion marker remains");
}

#[test]
fn keep_zero_is_a_usage_error() {
    let dir = tempfile::tempdir().expect("directory");
    let (status, stderr) = psctl(dir.path(), "checkpoint delete URI ctr --keep 0 --yes");
    assert_eq!(status, Some(2), "{stderr}");
}

#[test]
fn barrier_timeout_below_one_ms_is_a_usage_error() {
    let dir = tempfile::tempdir().expect("directory");
    for timeout in ["0s", "999us"] {
        let line = format!("checkpoint create ctr --to URI --barrier --within {timeout}");
        let (status, stderr) = psctl(dir.path(), &line);
        assert_eq!(status, Some(2), "{stderr}");
        assert!(stderr.contains("--within"), "{stderr}");
    }
}

#[test]
fn list_fails_for_a_job_without_checkpoints() {
    let dir = tempfile::tempdir().expect("directory");
    let (status, stderr) = psctl(dir.path(), "checkpoint list URI --job nobody");
    assert_eq!(status, Some(1), "{stderr}");
    assert!(stderr.contains("no checkpoints found for job \"nobody\""), "{stderr}");
}

#[test]
fn format_1_checkpoints_still_restore() {
    check_fixture("format-1");
}

#[test]
fn format_2_checkpoints_still_restore() {
    check_fixture("format-2");
}

/// A fixture holds a full and an incremental checkpoint of a synchronous job, and the weights of
/// their export.
fn check_fixture(name: &str) {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name);
    let cluster = LocalCluster::start(Options { coordinators: 1, ..Options::default() }).unwrap();
    let dir = tempfile::tempdir().expect("directory");
    let run = |line: &str, location: &Path| {
        let line = line.replace("URI", &format!("file://{}", location.display()));
        run(cluster.psctl(&line).current_dir(&dir)).success();
    };
    run("export adult --to direct --from URI", &fixture.join("checkpoints"));
    // A restore under the same name would be recorded in the fixture.
    run("checkpoint restore URI adult --as copy", &fixture.join("checkpoints"));
    run("export copy --take --to restored --from URI", &dir.path().join("checkpoints"));
    for file in ["table-1.safetensors", "table-2.safetensors", "dense.safetensors"] {
        let expected = fs::read(fixture.join("export").join(file)).expect("fixture");
        for export in ["direct", "restored"] {
            assert_eq!(fs::read(dir.path().join(export).join(file)).unwrap(), expected, "{file}");
        }
    }
}
