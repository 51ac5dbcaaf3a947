//! Tests commands with unusable checkpoint locations. The tests that need an S3 server are in
//! `python/tests/test_checkpoint_store.py`.

use std::fs;
use std::path::Path;

use downpour_local::testing::wait_until;
use rustix::process::Signal;

use super::*;

#[test]
fn bad_location_is_refused_and_failed_restore_leaves_no_job() {
    let cluster = LocalCluster::start(Options { coordinators: 1, ..Options::default() }).unwrap();
    let operator = Operator { coordinators: cluster.coordinator_addresses() };
    let dir = tempfile::tempdir().unwrap();
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/format-1/checkpoints");
    let copy = dir.path().join("copy");
    assert!(Command::new("cp").arg("-r").args([&fixture, &copy]).status().unwrap().success());
    let uri = format!("file://{}", dir.path().display());
    operator.run_json(&format!("checkpoint restore {uri}/copy adult"));

    fs::write(dir.path().join("file"), "").unwrap();
    for command in ["create adult", "schedule adult --every 1h"] {
        let line = format!("checkpoint {command} --to {uri}/file/below");
        operator.assert_fails(&line, "check the path");
    }
    operator.run_json(&format!("checkpoint schedule adult --every-steps 99999 --to {uri}/new"));
    let job = || operator.run_json("job list")[0].to_string();
    wait_until("the restored job is saved in its new location", || job().contains("/new"));
    let names =
        fs::read_dir(dir.path().join("new")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(Vec::from_iter(names), ["adult"], "no test file remains");
    // Only the servers write shard files. They are suspended until their directory is unusable.
    cluster.servers.iter().for_each(|server| server.signal(Signal::STOP).unwrap());
    let started = operator.run_json("checkpoint create adult --no-wait");
    let checkpoint = started["checkpoint"].as_str().unwrap();
    fs::write(dir.path().join("new/adult").join(checkpoint), "").unwrap();
    cluster.servers.iter().for_each(|server| server.signal(Signal::CONT).unwrap());
    wait_until("the checkpoint fails", || job().contains("ago: on server"));
    fs::rename(dir.path().join("new"), dir.path().join("moved")).unwrap();
    fs::write(dir.path().join("new"), "").unwrap();
    operator.assert_fails("checkpoint create adult", "failed: on the coordinator");

    let entries = fs::read_dir(copy.join("adult")).unwrap().map(|entry| entry.unwrap().path());
    for checkpoint in entries.filter(|path| path.is_dir()) {
        let files = fs::read_dir(checkpoint).unwrap().map(|entry| entry.unwrap().path());
        for file in files
            .filter(|file| file.extension().is_some_and(|extension| extension == "safetensors"))
        {
            let mut bytes = fs::read(&file).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            fs::write(file, bytes).unwrap();
        }
    }
    operator.assert_fails(&format!("checkpoint restore {uri}/copy adult --as other"), "corrupt");
    assert_eq!(operator.run_json("job list").as_array().map(Vec::len), Some(1));
}

#[test]
fn bad_bucket_settings_are_named_once() {
    for (variable, value, problem) in [
        ("AWS_ENDPOINT", "127.0.0.1:1", "set it to a URL"),
        ("AWS_ALLOW_HTTP", "false", "set AWS_ALLOW_HTTP=true"),
        ("AWS_ACCESS_KEY_ID", "key\n", "contains a space or a line break"),
    ] {
        let mut list = psctl("checkpoint list s3://bucket/prefix");
        list.env_clear().env("AWS_ENDPOINT", "http://127.0.0.1:1").env("AWS_ALLOW_HTTP", "true");
        list.env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", "secret");
        let output = list.env(variable, value).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), error.matches(problem).count()), (Some(1), 1), "{error}");
    }
}
