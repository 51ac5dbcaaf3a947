//! Fuzzes the HTTP requests of a model server in this process. The first byte of the input selects
//! the route. After a zero byte, the body continues with binary tensors.
//!
//! Every request must get an answer, and none may get a status of 500 or more.

#![no_main]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use downpour_fuzz::{mutate, write_seeds};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};

fuzz_target!(init: write_seeds("serving", SEEDS), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::text(data, size, size_max, seed)
});

const RELEASE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/tests/releases/format-2/small");
const ROUTES: [&str; 3] =
    ["/v2/models/release/infer", "/v2/models/release/recommend", "/v1/models/release:predict"];
const SEEDS: [&str; 6] = [
    r#"0{"id":"a","inputs":[{"name":"user","datatype":"INT64","shape":[1],"data":[7]},
        {"name":"item","datatype":"BYTES","shape":[2,1],"data":[["tea"],[null]]},
        {"name":"price","datatype":"FP32","shape":[2],"data":[1.5,NaN]}],
        "outputs":[{"name":"click","parameters":{"binary_data":true}}]}"#,
    r#"0{"inputs":[{"name":"user","datatype":"BYTES","shape":[1],"data":["[7]"],
        "parameters":{"content_type":"pd_json"}},
        {"name":"item","datatype":"UINT8","shape":[1],"data":[3]},
        {"name":"item__lengths","datatype":"INT32","shape":[1],"data":[1]},
        {"name":"price","datatype":"BOOL","shape":[1,1],"data":[true]}]}"#,
    "0{\"inputs\":[{\"name\":\"user\",\"datatype\":\"INT16\",\"shape\":[1],\"data\":[7]},\
        {\"name\":\"item\",\"datatype\":\"BYTES\",\"shape\":[1],\
        \"parameters\":{\"binary_data_size\":7}},\
        {\"name\":\"price\",\"datatype\":\"FP16\",\"shape\":[1],\
        \"parameters\":{\"binary_data_size\":2}}]}\0\x03\0\0\0tea\0\x3c",
    r#"1{"user":{"user":7},"k":2,"filter":"price < 40","exclude":["tea"],"attributes":["price"]}"#,
    r#"1[{"user":{"user":[null]},"candidates":["cocoa",3],"ranker":"release","retrieve":20,
        "output":"click"},{"user":{"user":1}}]"#,
    r#"2{"signature_name":"click","instances":[{"user":7,"item":["tea"],"price":1.5,"x":{"y":1}},
        {"user":null,"item":{"cocoa":0.5},"price":NaN}]}"#,
];

fn start() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = listener.local_addr().expect("the listener has an address");
    drop(listener);
    let catalog = std::env::temp_dir().join(format!("{}-items.csv", std::process::id()));
    std::fs::write(&catalog, "item,price\ntea,3\ncoffee,\ncocoa,45.5\n").expect("a writable file");
    let args = [
        "downpour-serve".to_owned(),
        format!("--model={RELEASE}/export"),
        format!("--catalog={}", catalog.display()),
        format!("--listen={address}"),
        "--attribute=price".to_owned(),
        "--threads=1".to_owned(),
        "--log-level=error".to_owned(),
    ];
    let server = thread::spawn(|| downpour_serve::cli::main(args.map(Into::into).into()));
    while !matches!(post(address, SEEDS[3].as_bytes()), Ok(answer) if status(&answer) == 200) {
        assert!(!server.is_finished(), "the server has not started");
        thread::sleep(Duration::from_millis(100));
    }
    address
}

fn post(address: SocketAddr, data: &[u8]) -> std::io::Result<Vec<u8>> {
    let (first, body) = data.split_first().unwrap_or((&b'0', &[]));
    let route = ROUTES[usize::from(*first) % ROUTES.len()];
    let mut parts = body.splitn(2, |byte| *byte == 0);
    let [json, binary] = [(); 2].map(|()| parts.next().unwrap_or_default());
    let head = format!(
        "POST {route} HTTP/1.1\r\nhost: fuzz\r\nconnection: close\r\n\
         content-length: {}\r\ninference-header-content-length: {}\r\n\r\n",
        json.len() + binary.len(),
        json.len()
    );
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(&[head.as_bytes(), json, binary].concat())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    Ok(answer)
}

fn status(answer: &[u8]) -> u16 {
    let digits = answer.get("HTTP/1.1 ".len()..).and_then(|rest| rest.get(..3));
    digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(u16::MAX)
}

fn run(data: &[u8]) {
    static ADDRESS: LazyLock<SocketAddr> = LazyLock::new(start);
    let answer = post(*ADDRESS, data).expect("the server answers");
    assert!(status(&answer) < 500, "{}", String::from_utf8_lossy(&answer));
}
