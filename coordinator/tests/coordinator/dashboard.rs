//! The dashboard over HTTP. python/tests/test_monitoring.py tests it in a browser.

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::{Group, eventually};

/// Starts a group, and returns the address of each member's dashboard. The sockets reserve the
/// ports without listening on them.
async fn start(count: u64) -> (Group, Vec<String>, Vec<TcpSocket>) {
    let reserve = |_| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        (socket.local_addr().unwrap().to_string(), socket)
    };
    let (addresses, sockets): (Vec<_>, Vec<_>) = (0..count).map(reserve).unzip();
    let group = Group::start_with(count, |config| {
        config.dashboard = Some(addresses[config.id as usize - 1].clone());
        config.failure_timeout_ms = 60_000;
    });
    (group.await, addresses, sockets)
}

/// Sends a request such as `GET /`, and returns the status, the headers and the body.
async fn send(address: &str, request: &str, host: &str) -> (u16, String, String) {
    let mut stream = eventually("the port is open", || TcpStream::connect(address)).await;
    let request = format!("{request} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (headers, body) = response.split_once("\r\n\r\n").unwrap();
    (headers[9..12].parse().unwrap(), headers.to_owned(), body.to_owned())
}

/// Waits until the response to `request` has this status and contains `text`.
async fn wait_for(address: &str, request: &str, status: u16, text: &str) -> String {
    eventually(text, || async {
        let (actual, _, body) = send(address, request, address).await;
        if actual == status && body.contains(text) { Ok(body) } else { Err((actual, body)) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_shows_the_cluster_or_the_lack_of_a_leader() {
    let (mut group, dashboards, _ports) = start(3).await;
    group.register("ps-0", "").await;
    group.create_job("team/ctr", 4, 1).await;
    for address in &dashboards {
        let state = wait_for(address, "GET /api/state", 200, "team/ctr").await;
        let state: Value = serde_json::from_str(&state).unwrap();
        assert_eq!(state["nodes"][0]["primaries"], 4, "{state}");
        wait_for(address, "GET /job?name=team%2Fctr", 200, "4 healthy").await;
        wait_for(address, "GET /events", 200, "ps-0 registered").await;
    }
    group.stop(2).await.unwrap();
    group.stop(3).await.unwrap();
    let page = wait_for(&dashboards[0], "GET /", 200, "There is no leader").await;
    assert!(page.contains("class='stale'") && page.contains("team/ctr"), "{page}");
    wait_for(&dashboards[0], "GET /api/state", 503, "leader").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dashboard_answers_only_reads_for_local_hosts() {
    let (mut group, dashboards, _ports) = start(1).await;
    let address = &dashboards[0];
    wait_for(address, "GET /", 200, "There are no jobs").await;
    for (request, host, expected) in [
        ("GET /refresh.js", "localhost:1", 200),
        ("GET /api/history", "[::1]", 200),
        ("HEAD /", "localhost", 200),
        ("GET /../Cargo.toml", "localhost", 404),
        ("POST /", "localhost", 405),
        ("DELETE /api/state", "localhost", 405),
        ("GET /api/state", "evil.example:7080", 403),
    ] {
        let (status, headers, body) = send(address, request, host).await;
        assert_eq!((status, body.is_empty()), (expected, request == "HEAD /"), "{request}");
        assert!(headers.contains("content-security-policy: default-src 'none'"), "{headers}");
    }
    group.stop(1).await.unwrap();
    group.adjust(1, |config| config.dashboard = Some("0.0.0.0:0".into()));
    group.restart(1).await;
    let error = group.wait_for_exit(1).await.unwrap_err().to_string();
    assert!(error.contains("--dashboard") && error.contains("--insecure"), "{error}");
}
