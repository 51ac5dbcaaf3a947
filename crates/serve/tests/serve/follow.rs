use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use downpour_local::testing::wait_for;
use downpour_predict::testing::{ROWS, TinyJob};
use tempfile::TempDir;

use crate::support::{Client, Response, Server, user};

/// Waits for `version`, and returns the response for `name` from it.
fn score(server: &Server, version: &str, name: &str) -> Response {
    wait_for(&format!("version {version} is served"), || {
        Some(server.infer(&user(name)))
            .filter(|response| response.json()["model_version"] == version)
    })
}

#[tokio::test]
async fn versions_change_under_load_without_a_failure() {
    let directory = TempDir::new().unwrap();
    let mut job = TinyJob::new(&directory.path().join("checkpoints"));
    let flags = format!("--follow={} --job=tiny --poll-ms=10 --threads=2", job.uri());
    let mut server = Server::start_in(directory, &flags);
    assert_eq!(server.get("/v2/health/ready").status, 503);
    server.infer(&user("ada")).assert_error(503, &["first checkpoint"]);
    let mut versions = vec![job.save(&[("user", "ada", 0.0)], 0.1, false).await];
    score(&server, &versions[0], "ada").assert_logits(&[0.]);
    assert_eq!(server.get("/v2/health/ready").status, 200);

    let done = Arc::new(AtomicBool::new(false));
    let mut client = Client::new(&server.address);
    let stop = done.clone();
    let load = std::thread::spawn(move || {
        let next = || (!stop.load(Ordering::Relaxed)).then(|| client.infer(&user("ada")));
        Vec::from_iter(std::iter::from_fn(next))
    });
    for value in [1.0, 2.0, 3.0] {
        versions.push(job.save(&[("user", "ada", value)], 0.1, value != 2.0).await);
        score(&server, &versions[value as usize], "ada");
    }
    done.store(true, Ordering::Relaxed);
    for response in load.join().unwrap() {
        let at = versions
            .iter()
            .position(|version| response.json()["model_version"] == **version)
            .unwrap();
        response.assert_logits(&[at as f32]);
    }
    server.terminate();
    assert!(server.exit_status().success());
    assert_eq!(server.path().join("scratch").read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn versions_can_be_pinned_and_damage_is_refused() {
    let directory = TempDir::new().unwrap();
    let mut job = TinyJob::new(&directory.path().join("checkpoints"));
    let first = job.save(ROWS, 0.1, false).await;
    job.export(&directory.path().join("model"), Default::default()).await.unwrap();
    let second = job.save(&[("user", "ada", 2.0)], 0.1, true).await;
    let third = job.save(&[("user", "ada", 3.0)], 0.1, true).await;
    job.pin(Some(&second)).await;
    let flags = format!("--model=model --follow={} --poll-ms=10", job.uri());
    let server = Server::start_in(directory, &flags);
    score(&server, &second, "ada").assert_logits(&[2.]);
    // The export was never in service.
    assert!(!server.log().contains(&first));
    job.pin(Some(&first)).await;
    score(&server, &first, "ada").assert_logits(&[1.]);
    job.pin(None).await;
    score(&server, &third, "ada").assert_logits(&[3.]);

    server.wait_for("following", 1.0);
    job.pin(Some(&third)).await;
    server.wait_for("following", 0.0);
    let damaged = job.save(&[("user", "ada", 4.0)], 0.1, true).await;
    let files = server.path().join("checkpoints/tiny").join(&damaged).read_dir().unwrap();
    let file = files
        .map(|entry| entry.unwrap().path())
        .find(|path| !path.ends_with("manifest.json"))
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&file, bytes).unwrap();
    job.pin(None).await;
    server.wait_for("following", 1.0);
    assert_eq!(server.metric("follow_errors_total"), Some(1.0));
    assert!(server.log().contains(&damaged));
    server.infer(&user("ada")).assert_logits(&[3.]);

    // A full checkpoint does not depend on the damaged one, and drops the rows that it lacks.
    let full = job.save(&[("user", "ada", 5.0)], 0.1, false).await;
    score(&server, &full, "ada").assert_logits(&[5.]);
    server.infer(&user("alan")).assert_logits(&[0.]);
    server.wait_for(&format!(r#"model_info{{model="tiny",version="{full}"}}"#), 1.0);
}
