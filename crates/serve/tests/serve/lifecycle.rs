//! Batching, overload, timeouts, startup and shutdown.

use std::io::Read as _;

use downpour_local::testing::wait_until;
use serde_json::json;

use crate::grpc;
use crate::support::{Client, INFER, Server, command, input, request, user};

/// With this flag, a batch waits until it is full.
const WAIT: &str = "--batch-delay-ms=600000";

#[test]
fn bad_request_does_not_fail_its_batch() {
    let server = Server::start(&format!("{WAIT} --batch-rows=6"));
    for price in ["10", "cheap"] {
        let requests = [
            user("ada"),
            request(2, [input("tags", "BYTES", json!([["a", "b"], ["b"]]))]),
            request(1, [input("price", "BYTES", json!([price]))]),
            request(1, [input("user", "INT64", json!([(1_u64 << 53) + 1]))]),
            user("alan"),
        ];
        let clients = requests.map(|request| {
            let mut client = Client::new(&server.address);
            client.send_infer(&request);
            client
        });
        let responses = clients.map(|mut client| client.receive());
        for (at, logits) in [(0, &[1.][..]), (1, &[0.375, 0.25]), (3, &[2.]), (4, &[-1.])] {
            responses[at].assert_logits(logits);
        }
        if price == "10" {
            responses[2].assert_logits(&[1.]);
            assert_eq!(server.metric("batch_rows_count"), Some(1.0));
        } else {
            responses[2].assert_error(400, &["price", "row 1"]);
        }
    }
    assert_eq!(server.metric("drift_rows"), Some(11.0));
}

#[tokio::test]
async fn full_queue_gets_429_and_shutdown_drains_it() {
    let mut server = Server::start(&format!("{WAIT} --queue-size=2"));
    let mut clients = [(); 2].map(|()| Client::new(&server.address));
    clients.iter_mut().for_each(|client| client.send_infer(&user("ada")));
    server.wait_for("queue_requests", 2.0);
    server.infer(&user("ada")).assert_error(429, &["--queue-size"]);
    let status = grpc::connect(&server).await.model_infer(grpc::typed()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    assert_eq!(server.get("/v2/health/ready").status, 200);

    let _idle = Client::new(&server.address);
    server.terminate();
    clients.iter_mut().for_each(|client| client.receive().assert_logits(&[1.]));
    assert!(server.exit_status().success());
}

#[test]
fn abandoned_request_is_counted_and_not_scored() {
    let server = Server::start(&format!("{WAIT} --batch-rows=2"));
    let mut impatient = Client::new(&server.address);
    impatient.send_infer(&user("ada"));
    server.wait_for("queue_requests", 1.0);
    drop(impatient);
    server.wait_for("abandoned_requests_total", 1.0);
    server.infer(&user("alan")).assert_logits(&[-1.]);
    assert_eq!(server.metric("batch_rows_sum"), Some(1.0));
}

#[test]
fn memory_of_waiting_requests_is_bounded() {
    let server = Server::start(&format!("{WAIT} --queue-bytes=3000 --request-bytes-max=3000"));
    let mut first = Client::new(&server.address);
    let long = user(&"a".repeat(2000));
    first.send_infer(&long);
    server.wait_for("queue_requests", 1.0);
    server.infer(&long).assert_error(429, &["--queue-bytes"]);
}

#[test]
fn draining_server_is_not_ready_but_scores() {
    let server = Server::start("--drain-ms=600000");
    server.terminate();
    wait_until("the server is not ready", || server.get("/v2/health/ready").status == 503);
    assert_eq!(server.get("/v2/health/live").status, 200);
    let response = server.infer(&user("ada"));
    response.assert_logits(&[1.]);
    assert_eq!(response.header("connection"), "close");
}

#[test]
fn idle_connection_is_closed_before_the_drain_ends() {
    let server = Server::start("--drain-ms=6000");
    let mut idle = Client::new(&server.address);
    idle.infer(&user("ada")).assert_logits(&[1.]);
    server.terminate();
    idle.0.read_to_end(&mut Vec::new()).unwrap();
    server.infer(&user("ada")).assert_logits(&[1.]);
}

#[test]
fn probe_waits_for_a_holder_of_every_slice() {
    let group = "--peers=127.0.0.1:1,127.0.0.1:2,127.0.0.1:3 --member=0";
    let mut server = Server::start(&format!("{group} --http=127.0.0.1:0"));
    wait_until("the server has its slices", || server.get("/v2/health/ready").status == 200);
    let probes = server.logged_address("serving /metrics");
    let response = Client::new(&probes).call("GET", "/readyz", "", b"");
    assert_eq!(response.status, 503);
    assert!(response.text().contains("every slice"));
    assert_eq!(server.metric("slice_copies_wanted"), Some(2.0));
}

#[test]
fn stalled_clients_are_disconnected() {
    let server = Server::start("--read-timeout-ms=500");
    let unfinished = format!("POST {INFER} HTTP/1.1\r\nContent-Length: 9\r\n\r\n{{");
    let clients = ["", "PRI * HTTP/2", "POST /v2 HTTP/1.1\r\nHost", &unfinished].map(|start| {
        let mut client = Client::new(&server.address);
        client.write(start.as_bytes());
        client
    });
    for (at, mut client) in clients.into_iter().enumerate() {
        if at == 3 {
            client.receive().assert_error(408, &["--read-timeout-ms"]);
        }
        client.0.read_to_end(&mut Vec::new()).unwrap();
    }
}

#[test]
fn startup_errors_name_the_option() {
    let server = Server::start("");
    for (flags, cause) in [
        ("", "model is required"),
        ("--follow=file:///checkpoints", "job is required"),
        ("--model=absent", "--model: absent"),
        ("--model=model --threads=0", "threads must be"),
        ("--model=model --channel=canary", "needs --follow"),
        ("--model=model --follow=ftp://host", "ftp://host"),
        ("--model=model --tls-cert=log", "tls_key is required"),
        ("--model=model --tls-cert=absent --tls-key=log", "cannot read absent (--tls-cert)"),
        ("--model=model --tls-cert=log --tls-key=log", "has no certificate"),
    ] {
        let mut command = command();
        command.arg("--listen=127.0.0.1:0").args(flags.split_whitespace());
        let output = command.current_dir(server.path()).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(cause), "{flags}: {error}");
    }
}

#[test]
fn drift_period_counts_rows_and_then_forgets_them() {
    let server = Server::start("");
    server.infer(&request(4, [input("user", "BYTES", json!(["ada", "new", "", ""]))]));
    let report = server.get("/v2/models/tiny/drift").json();
    assert_eq!((&report["rows"], &report["alerts"]), (&json!(4), &json!([])));
    for series in ["drift_missing_ratio", "drift_unseen_ratio"] {
        assert_eq!(server.metric(&format!(r#"{series}{{kind="feature",name="user"}}"#)), Some(0.5));
    }
    let server = Server::start("--drift-period-ms=1");
    server.infer(&user("ada")).assert_logits(&[1.]);
    server.wait_for("drift_rows", 0.0);
}
