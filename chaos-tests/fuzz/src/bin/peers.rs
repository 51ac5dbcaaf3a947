//! Fuzzes the calls that the servers of a group make to each other, against one server in this
//! process. The first byte of the input selects the route, and whether the caller is made valid.
//!
//! Every call must get an answer, and none may get the status 500.

#![no_main]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use downpour_fuzz::{mutate, write_seeds};
use downpour_predict::{Placement, Predictor, testing};
use downpour_serve::peer_messages::{
    Caller, Identity, Keys, ROWS_ROUTE, RowsRequest, STATUS_ROUTE, StatusRequest,
};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use prost::Message as _;

fuzz_target!(init: write_seeds("peers", seeds()), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    if size == 0 || seed.is_multiple_of(64) {
        return libfuzzer_sys::fuzzer_mutate(data, size, size_max);
    }
    1 + mutate::protobuf(&mut data[1..], size - 1, size_max - 1, seed)
});

const STATUS: u8 = 0;
const ROWS: u8 = 1;
/// A call for rows whose caller and version are replaced, so that it reaches the tables.
const VALID_ROWS: u8 = 2;

struct Target {
    address: SocketAddr,
    /// A call for some rows that the server holds.
    request: RowsRequest,
}

static TARGET: LazyLock<Target> = LazyLock::new(start);

fn start() -> Target {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = listener.local_addr().expect("the listener has an address");
    drop(listener);
    let export = std::env::temp_dir().join(format!("{}-peers", std::process::id()));
    testing::write_export(&export);
    let model = Predictor::load(&export.to_string_lossy()).expect("the export is valid");
    let args = [
        "downpour-serve".to_owned(),
        format!("--model={}", export.display()),
        format!("--listen={address}"),
        format!("--peers={address},127.0.0.1:1,127.0.0.1:2"),
        "--member=0".to_owned(),
        "--threads=1".to_owned(),
        "--log-level=error".to_owned(),
    ];
    let server = thread::spawn(|| downpour_serve::cli::main(args.map(Into::into).into()));
    let request = valid_request(&model);
    let body = request.encode_to_vec();
    let answer = loop {
        assert!(!server.is_finished(), "the server has not started");
        match post(address, ROWS_ROUTE, &body) {
            Ok(answer) => break answer,
            Err(_) => thread::sleep(Duration::from_millis(100)),
        }
    };
    assert_eq!(status(&answer), 200, "{}", String::from_utf8_lossy(&answer));
    Target { address, request }
}

fn valid_request(model: &Predictor) -> RowsRequest {
    let description = format!(
        "model \"tiny\" (job \"tiny\", export {:016x} of {}, f32 rows, initial for unseen keys)",
        model.export_checksum(),
        model.version()
    );
    let placement = Placement::new(3, 2, 0).expect("a valid placement");
    let mut tables = Vec::new();
    for (table, layout) in (0..).zip(model.table_layouts()) {
        let is_held = |key: &u64| placement.is_holder(0, placement.slice_of(*key, layout.salt));
        tables.push(Keys { table, keys: (0..8).filter(is_held).collect() });
    }
    let group = Identity { servers: 3, copies: 2, models: vec![description] };
    let caller = Caller { group, from: 1, to: 0 };
    RowsRequest { caller, model: 0, version: model.qualified_version(), tables }
}

fn seeds() -> [Vec<u8>; 3] {
    let rows = TARGET.request.encode_to_vec();
    let status = StatusRequest { caller: TARGET.request.caller.clone() }.encode_to_vec();
    [(STATUS, &status), (ROWS, &rows), (VALID_ROWS, &rows)]
        .map(|(kind, body)| [&[kind], body.as_slice()].concat())
}

fn post(address: SocketAddr, route: &str, body: &[u8]) -> std::io::Result<Vec<u8>> {
    let head = format!(
        "POST {route} HTTP/1.1\r\nhost: fuzz\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(&[head.as_bytes(), body].concat())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    Ok(answer)
}

fn status(answer: &[u8]) -> u16 {
    let digits = answer.get("HTTP/1.1 ".len()..).and_then(|rest| rest.get(..3));
    digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(500)
}

fn run(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    let answer = match kind % 3 {
        STATUS => post(TARGET.address, STATUS_ROUTE, body),
        ROWS => post(TARGET.address, ROWS_ROUTE, body),
        _ => {
            let Ok(RowsRequest { tables, .. }) = RowsRequest::decode(body) else { return };
            let request = RowsRequest { tables, ..TARGET.request.clone() };
            post(TARGET.address, ROWS_ROUTE, &request.encode_to_vec())
        }
    };
    let answer = answer.expect("the server answers");
    assert_ne!(status(&answer), 500, "{}", String::from_utf8_lossy(&answer));
}
