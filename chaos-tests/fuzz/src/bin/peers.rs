//! Fuzzes the calls that the servers of a group make to each other, against one server in this
//! process. The first byte of the input selects the route, and whether the caller is made valid.
//!
//! Every call must get an answer, and none may get the status 500.

#![no_main]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use downpour_features::Salt;
use downpour_fuzz::{mutate, write_seeds};
use downpour_predict::recommend::{Catalog, Search, checksum};
use downpour_predict::{Placement, Predictor, testing};
use downpour_serve::peer_messages::{
    Caller, Identity, Keys, ROWS_ROUTE, RowsRequest, SEARCH_ROUTE, STATUS_ROUTE, SearchRequest,
    StatusRequest,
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
const SEARCH: u8 = 3;
/// A search whose caller, version and catalog are replaced, so that it reaches the vectors.
const VALID_SEARCH: u8 = 4;

/// Three blocks, so that each slice has one.
const ITEMS: usize = 2100;

struct Target {
    address: SocketAddr,
    /// A call for some rows that the server holds.
    rows: RowsRequest,
    /// Some searches in the server's slices.
    search: SearchRequest,
}

static TARGET: LazyLock<Target> = LazyLock::new(start);

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = listener.local_addr().expect("the listener has an address");
    (listener, address)
}

fn start() -> Target {
    let (mirror, mirror_address) = listen();
    let address = listen().1;
    let export = std::env::temp_dir().join(format!("{}-peers", std::process::id()));
    testing::write_retriever(&export);
    let model = Predictor::load(&export.to_string_lossy()).expect("the export is valid");
    // The server must know one of the items, so it holds the slice of "a".
    let member = slice_of_item(&model, "a");
    let placement = Placement::new(3, 2, member).expect("a valid placement");
    let catalog_path = format!("{}-items.csv", export.display());
    let catalog = write_catalog(&catalog_path, &model, placement);
    let mut peers = [address.to_string(), mirror_address.to_string(), "127.0.0.1:1".into()];
    peers.rotate_right(member as usize);
    let args = [
        "downpour-serve".to_owned(),
        format!("--model={}", export.display()),
        format!("--catalog={catalog_path}"),
        "--catalog-id=tags".to_owned(),
        format!("--listen={address}"),
        format!("--peers={}", peers.join(",")),
        format!("--member={member}"),
        "--threads=1".to_owned(),
        "--log-level=error".to_owned(),
    ];
    let server = thread::spawn(|| downpour_serve::cli::main(args.map(Into::into).into()));
    let rows = valid_rows(&model, placement);
    let search = valid_search(&rows, &catalog, placement);
    let poll = StatusRequest { caller: rows.caller.clone() }.encode_to_vec();
    thread::spawn(move || reflect(&mirror, address, &poll));
    let deadline = Instant::now() + Duration::from_secs(30);
    let calls = [(ROWS_ROUTE, rows.encode_to_vec()), (SEARCH_ROUTE, search.encode_to_vec())];
    for (route, body) in calls {
        loop {
            let answer = post(address, route, &body).unwrap_or_default();
            if status(&answer) == 200 {
                break;
            }
            assert!(!server.is_finished(), "the server has not started");
            assert!(Instant::now() < deadline, "{}", String::from_utf8_lossy(&answer));
            thread::sleep(Duration::from_millis(100));
        }
    }
    Target { address, rows, search }
}

/// Answers the server's polls with its own status. It then serves its version, and computes its
/// vectors.
fn reflect(mirror: &TcpListener, server: SocketAddr, poll: &[u8]) {
    for mut stream in mirror.incoming().flatten() {
        if stream.read(&mut [0; 4096]).is_ok_and(|bytes| bytes > 0) {
            _ = stream.write_all(&post(server, STATUS_ROUTE, poll).unwrap_or_default());
        }
    }
}

fn slice_of_item(model: &Predictor, item: &str) -> u32 {
    let key = Salt::new("tags").key(item.as_bytes());
    let placement = Placement::new(3, 2, 0).expect("a valid placement");
    placement.slice_of(key, model.table_layouts()[0].salt)
}

/// Writes items whose rows the server holds, because it has no peer to ask for others.
fn write_catalog(path: &str, model: &Predictor, placement: Placement) -> Catalog {
    let names = (0..4 * ITEMS).map(|item| if item == 0 { "a".into() } else { item.to_string() });
    let is_held =
        |name: &String| placement.is_holder(placement.member(), slice_of_item(model, name));
    let mut text = String::from("tags,size\n");
    for (row, name) in names.filter(is_held).take(ITEMS).enumerate() {
        text += &format!("{name},{}\n", row % 100);
    }
    std::fs::write(path, text).expect("the catalog is written");
    Catalog::read(&[path.to_owned()], Some("tags")).expect("the catalog is valid")
}

fn valid_rows(model: &Predictor, placement: Placement) -> RowsRequest {
    let description = format!(
        "model \"tiny\" (job \"tiny\", export {:016x} of {}, f32 rows, initial for unseen keys, \
         with a catalog)",
        model.export_checksum(),
        model.version()
    );
    let member = placement.member();
    let mut tables = Vec::new();
    for (table, layout) in (0..).zip(model.table_layouts()) {
        let is_held =
            |key: &u64| placement.is_holder(member, placement.slice_of(*key, layout.salt));
        tables.push(Keys { table, keys: (0..8).filter(is_held).collect() });
    }
    let group = Identity { servers: 3, copies: 2, models: vec![description] };
    let caller = Caller { group, from: (member + 1) % 3, to: member };
    RowsRequest { caller, model: 0, version: model.qualified_version(), tables }
}

fn valid_search(rows: &RowsRequest, catalog: &Catalog, placement: Placement) -> SearchRequest {
    let plain = Search { vector: vec![1.0, -0.5], k: 5, excluded: vec![3], ..Search::default() };
    let searches = [
        Search { filter: Some("size < 50".into()), ..plain.clone() },
        Search { candidates: Some(vec![0, 1500, 2099]), normalizes: true, ..plain },
    ];
    SearchRequest {
        caller: rows.caller.clone(),
        model: 0,
        version: rows.version.clone(),
        catalog: format!("catalog {:016x} of {ITEMS} items", checksum(catalog)),
        slices: placement.own_slices().collect(),
        searches: searches.into_iter().map(Into::into).collect(),
    }
}

fn seeds() -> [Vec<u8>; 5] {
    let rows = TARGET.rows.encode_to_vec();
    let search = TARGET.search.encode_to_vec();
    let status = StatusRequest { caller: TARGET.rows.caller.clone() }.encode_to_vec();
    [
        (STATUS, &status),
        (ROWS, &rows),
        (VALID_ROWS, &rows),
        (SEARCH, &search),
        (VALID_SEARCH, &search),
    ]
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
    let answer = match kind % 5 {
        STATUS => post(TARGET.address, STATUS_ROUTE, body),
        ROWS => post(TARGET.address, ROWS_ROUTE, body),
        SEARCH => post(TARGET.address, SEARCH_ROUTE, body),
        VALID_SEARCH => {
            let Ok(SearchRequest { slices, searches, .. }) = SearchRequest::decode(body) else {
                return;
            };
            let request = SearchRequest { slices, searches, ..TARGET.search.clone() };
            post(TARGET.address, SEARCH_ROUTE, &request.encode_to_vec())
        }
        _ => {
            let Ok(RowsRequest { tables, .. }) = RowsRequest::decode(body) else { return };
            let request = RowsRequest { tables, ..TARGET.rows.clone() };
            post(TARGET.address, ROWS_ROUTE, &request.encode_to_vec())
        }
    };
    let answer = answer.expect("the server answers");
    assert_ne!(status(&answer), 500, "{}", String::from_utf8_lossy(&answer));
}
