use serde_json::{Value, json};

use crate::support::{Client, INFER, Server, assert_logits, floats, input, request, user};

fn with(mut input: Value, field: &str, value: Value) -> Value {
    input[field] = value;
    input
}

fn shaped(name: &str, datatype: &str, shape: Value, data: Value) -> Value {
    with(input(name, datatype, data), "shape", shape)
}

/// Sends `request`, followed by binary tensors.
fn send_binary(client: &mut Client, request: &Value, binary: &[u8]) {
    let text = request.to_string();
    let header = format!("Inference-Header-Content-Length: {}\r\n", text.len());
    client.send("POST", INFER, &header, &[text.as_bytes(), binary].concat());
}

fn binary(name: &str, datatype: &str, rows: usize, size: i64) -> Value {
    json!({"name": name, "datatype": datatype, "shape": [rows], "parameters": {"binary_data_size": size}})
}

#[test]
fn every_form_of_input_is_scored() {
    let server = Server::start("");
    let id = (1_u64 << 53) + 1;
    let tags = |shape, data| shaped("tags", "BYTES", shape, data);
    let lists = || tags(json!([3]), json!(["a", "b", "b"]));
    let lengths = || input("tags__lengths", "INT32", json!([2, 0, 1]));
    let weights = input("tags__weights", "FP32", json!([[3, 1, 9], [], [2]]));
    let as_text = tags(json!([2, 1]), json!([r#"["a", "b"]"#, "null"]));
    let cases: Vec<(Vec<Value>, &[f32])> = vec![
        (vec![input("user", "BYTES", json!(["ada", "new", "", null, id]))], &[1., 0., 0., 0., 2.]),
        (
            vec![input("user", "INT64", json!([id, id - 1, null, id.to_string()]))],
            &[2., 0., 0., 2.],
        ),
        (vec![input("user", "UINT64", json!([id, u64::MAX]))], &[2., 0.]),
        (vec![shaped("user", "BYTES", json!([2, 1]), json!([["alan"], ["ada"]]))], &[-1., 1.]),
        (vec![shaped("price", "FP32", json!([2, 1]), json!([10, 2.5]))], &[1., 0.25]),
        (vec![input("price", "FP16", json!([10, null]))], &[1., 0.]),
        (vec![input("price", "INT8", json!([-10, 10.0]))], &[-1., 1.]),
        (vec![input("price", "BOOL", json!([true, false]))], &[0.1, 0.]),
        (vec![input("price", "BYTES", json!(["10", ""]))], &[1., 0.]),
        (vec![tags(json!([2, 2]), json!(["a", "b", "b", ""]))], &[0.375, 0.25]),
        (vec![tags(json!([2, 2]), json!([["a", null], null]))], &[0.5, 0.]),
        (vec![tags(json!([4]), json!([null, "a", ["a", "b"], []]))], &[0., 0.5, 0.375, 0.]),
        (vec![tags(json!([2, -1]), json!([["b"], ["a", "b"]]))], &[0.25, 0.375]),
        (vec![tags(json!([2, 0]), json!([]))], &[0., 0.]),
        (vec![lists(), lengths()], &[0.375, 0., 0.25]),
        (
            vec![tags(json!([3]), json!([["a", "b", null], [], ["b"]])), weights],
            &[0.4375, 0., 0.25],
        ),
        (vec![with(as_text, "parameters", json!({"content_type": "pd_json"}))], &[0.375, 0.]),
        (vec![input("label", "INT32", json!([1]))], &[0.]),
        (vec![], &[]),
    ];
    let mut client = Client::new(&server.address);
    for (inputs, logits) in cases {
        eprintln!("{}", json!(inputs));
        client.infer(&request(logits.len(), inputs)).assert_logits(logits);
    }
    let python = request(2, [input("price", "FP64", json!([12345, 10]))]).to_string();
    let python = python.replace("12345", "NaN");
    client.call("POST", INFER, "", python.as_bytes()).assert_logits(&[0., 1.]);
}

#[test]
fn rows_from_disk_reach_the_requests_that_wait_for_them() {
    let server = Server::start("--row-memory=0 --batch-delay-ms=20");
    let for_one_user = request(
        2,
        [input("user", "BYTES", json!(["ada"])), input("tags", "BYTES", json!(["a", "b"]))],
    );
    let cases: [(Value, &[f32]); 4] = [
        (user("ada"), &[1.]),
        (user("alan"), &[-1.]),
        (user("new"), &[0.]),
        (for_one_user, &[1.5, 1.25]),
    ];
    let invalid = request(1, [input("price", "BYTES", json!(["cheap"]))]);
    // The rows are cold in the first round, and cached in the second.
    for _ in 0..2 {
        let mut culprit = Client::new(&server.address);
        culprit.send_infer(&invalid);
        let mut clients = Vec::new();
        for (request, logits) in &cases {
            let mut client = Client::new(&server.address);
            client.send_infer(request);
            clients.push((client, logits));
        }
        for (mut client, logits) in clients {
            client.receive().assert_logits(logits);
        }
        culprit.receive().assert_error(400, &["price"]);
    }
    assert!(server.metric("fetch_seconds_count").unwrap() > 0.0);
    assert_eq!(server.metric("queue_requests"), Some(0.0));
}

#[test]
fn binary_tensors_are_read_and_written() {
    let server = Server::start("");
    let mut client = Client::new(&server.address);
    let inputs = [binary("user", "UINT64", 1, 8), binary("tags", "BYTES", 1, 5)];
    let data = [&((1_u64 << 53) + 1).to_le_bytes()[..], b"\x01\0\0\0a"].concat();
    for (datatype, price) in [
        ("INT16", &(-10_i16).to_le_bytes()[..]),
        ("FP16", &0xc900_u16.to_le_bytes()),
        ("BF16", &0xc120_u16.to_le_bytes()),
        ("FP32", &(-10_f32).to_le_bytes()),
        ("FP64", &(-10_f64).to_le_bytes()),
    ] {
        let price_input = binary("price", datatype, 1, price.len() as i64);
        let mut request = request(1, inputs.iter().cloned().chain([price_input]));
        let data = [&data, price].concat();
        send_binary(&mut client, &request, &data);
        client.receive().assert_logits(&[1.5]);

        request["parameters"] = json!({"binary_data_output": true});
        send_binary(&mut client, &request, &data);
        let response = client.receive();
        let length = response.header("inference-header-content-length").parse().unwrap();
        let (text, scores) = response.body.split_at(length);
        let text: Value = serde_json::from_slice(text).unwrap();
        assert_eq!(text["outputs"][0]["parameters"]["binary_data_size"], 4);
        assert_logits(&floats(scores), &[1.5]);
    }
}

#[test]
fn routes_describe_the_model_and_its_version() {
    let server = Server::start("");
    assert_eq!(server.get("/v2/health/live").json(), json!({"live": true}));
    assert_eq!(server.get("/v2/health/ready").json(), json!({"ready": true}));
    assert_eq!(server.get("/v2").json()["extensions"], json!(["binary_tensor_data"]));
    let metadata = server.get("/v2/models/tiny").json();
    assert_eq!(metadata["inputs"].as_array().unwrap().len(), 3);
    assert_eq!(
        metadata["outputs"],
        json!([{"name": "click", "datatype": "FP32", "shape": [-1, 1]}])
    );
    let version = metadata["versions"][0].as_str().unwrap();
    let path = format!("/v2/models/%74iny/versions/{version}");
    assert_eq!(server.get(&path).json(), metadata);
    assert_eq!(server.get(&format!("{path}/ready")).json()["ready"], true);

    let request =
        with(with(user("ada"), "id", "a\"b".into()), "outputs", json!([{"name": "click"}]));
    let request = with(request, "model_name", json!({"unknown": [1]})).to_string();
    let post = |path: &str| Client::new(&server.address).call("POST", path, "", request.as_bytes());
    let response = post(&format!("{path}/infer"));
    response.assert_logits(&[1.]);
    assert_eq!(
        (&response.json()["id"], &response.json()["model_version"]),
        (&json!("a\"b"), &json!(version))
    );
    assert_eq!(response.header("downpour-model-version"), version);

    post("/v2/models/tiny/versions/1/infer").assert_error(404, &[version]);
    post("/v2/models/other/infer").assert_error(404, &["other", "tiny"]);
    post("/v1/models/tiny:predict").assert_error(400, &["protocol=\"v2\""]);
    post("/rollback").assert_error(404, &[]);
    server.get(INFER).assert_error(405, &["POST"]);
    assert_eq!(server.metric(r#"requests_total{protocol="http",status="404"}"#), Some(2.0));
}

#[test]
fn malformed_inputs_are_named() {
    let server = Server::start("");
    let mut client = Client::new(&server.address);
    let price = |datatype, data| input("price", datatype, data);
    let one = || price("FP32", json!([1]));
    let shape = |shape| with(one(), "shape", shape);
    let tags = |shape, data| shaped("tags", "BYTES", shape, data);
    let lengths = |data| input("tags__lengths", "UINT64", data);
    for (inputs, words) in [
        (vec![shape(json!([2]))], ["price", "1 elements"]),
        (vec![one(), input("tags__weight", "FP32", json!([1]))], ["tags__weight", "tags__weights"]),
        (vec![shape(json!([1_u64 << 62, 4]))], ["price", "1 elements"]),
        (vec![shape(json!([i64::MAX, i64::MAX]))], ["price", "1 elements"]),
        (vec![shape(json!([u64::MAX]))], ["price", "integer"]),
        (vec![shape(json!([-1]))], ["price", "negative"]),
        (vec![shape(json!([1, -2]))], ["price", "negative"]),
        (vec![shape(json!([]))], ["price", "0 dimensions"]),
        (vec![shape(json!([1, 1, 1]))], ["price", "3 dimensions"]),
        (vec![shape(json!([1.5]))], ["price", "integer"]),
        (vec![shape(json!("1"))], ["price", "array"]),
        (vec![shape(Value::Null)], ["price", "shape"]),
        (vec![with(one(), "data", Value::Null)], ["price", "data"]),
        (vec![with(one(), "data", json!(1))], ["price", "array"]),
        (vec![with(one(), "parameters", json!({"binary_data_size": 4}))], ["price", "both"]),
        (vec![price("FLOAT", json!([1]))], ["price", "FP32"]),
        (vec![price("FP32", json!(["a"]))], ["price", "element 0"]),
        (vec![price("FP32", json!([{}]))], ["price", "JSON"]),
        (vec![price("FP32", json!([[[1]]]))], ["price", "JSON"]),
        (vec![price("FP32", json!([[1, 2]]))], ["price", "one value"]),
        (vec![price("FP32", json!([1e300]))], ["price", "finite"]),
        (
            vec![price("FP32", json!([1, 2])), input("user", "INT64", json!([1, 2, 3]))],
            ["price", "2 rows"],
        ),
        (vec![price("BYTES", json!(["cheap"]))], ["price", "cheap"]),
        (vec![price("INT8", json!([128]))], ["price", "INT8"]),
        (vec![price("UINT64", json!([-1]))], ["price", "UINT64"]),
        (vec![price("INT64", json!([1.5]))], ["price", "INT64"]),
        (vec![price("BOOL", json!([2]))], ["price", "BOOL"]),
        (vec![one(), one()], ["price", "two inputs"]),
        (vec![input("user", "INT64", json!([u64::MAX]))], ["user", "INT64"]),
        (vec![input("user", "FP32", json!([16_777_217]))], ["user", "lost digits"]),
        (vec![input("user", "FP64", json!([0.5]))], ["user", "integer"]),
        (vec![tags(json!([1, 3]), json!([["a", "b"]]))], ["tags", "a row of 2"]),
        (vec![tags(json!([1]), json!([["a"], ["b"]]))], ["tags", "2 rows"]),
        (vec![lengths(json!([u64::MAX, 2]))], ["tags__lengths", "add up"]),
        (vec![lengths(json!([null]))], ["tags__lengths", "integer"]),
        (vec![input("tags__weights", "FP32", json!([1, 2]))], ["tags__weights", "one weight"]),
        (vec![binary("price", "FP32", 1, 4)], ["price", "0 bytes are left"]),
        (vec![binary("price", "FP32", 1, -4)], ["price", "-4"]),
    ] {
        client.infer(&request(1, inputs)).assert_error(400, &words);
    }
    for (input, bytes, word) in [
        (binary("price", "FP32", 1, 3), &b"abc"[..], "price"),
        (binary("price", "FP32", 1, 8), b"abcdabcd", "price"),
        (binary("user", "BYTES", 1, 5), b"\xff\xff\xff\xffa", "user"),
        (binary("user", "BYTES", 1, 2), b"\0\0", "user"),
        (binary("price", "FP32", 1, 4), b"abcde", "no input"),
    ] {
        send_binary(&mut client, &request(1, [input]), bytes);
        client.receive().assert_error(400, &[word]);
    }
    let misspelled = user("ada").to_string().replace("price", "prize");
    client.infer(&misspelled.parse().unwrap()).assert_error(400, &["\"price\"", "prize"]);
    for outputs in [json!([{"name": "clicks"}]), json!([{"name": "click"}, {"name": "click"}])] {
        client.infer(&with(user("ada"), "outputs", outputs)).assert_error(400, &["\"click"]);
    }
    client.infer(&user("ada")).assert_logits(&[1.]);
}

#[test]
fn damaged_bodies_never_harm_the_server() {
    let server = Server::start("");
    let mut client = Client::new(&server.address);
    let inputs =
        [input("tags", "BYTES", json!([["é\n", null]])), input("price", "FP32", json!([1]))];
    let body = request(1, inputs).to_string().into_bytes();
    for at in 0..body.len() {
        client.call("POST", INFER, "", &body[..at]).assert_error(400, &[]);
        for byte in [b'"', b'[', b'9', 0xff] {
            let mut body = body.clone();
            body[at] = byte;
            let response = client.call("POST", INFER, "", &body);
            assert!(matches!(response.status, 200 | 400), "{}", response.text());
        }
    }
    for start in [r#"{"other":"#, r#"{"inputs":[{"name":"user","data":"#] {
        let deep = start.to_owned() + &"[".repeat(100_000);
        client.call("POST", INFER, "", deep.as_bytes()).assert_error(400, &["JSON"]);
    }
    for length in ["-1", "many", "100000"] {
        let header = format!("Inference-Header-Content-Length: {length}\r\n");
        client.call("POST", INFER, &header, &body).assert_error(400, &["Content-Length"]);
    }
    client.call("POST", INFER, "Content-Encoding: gzip\r\n", &body).assert_error(415, &[]);
    assert!(!server.log().contains("panic"));
}

#[test]
fn oversized_requests_get_413() {
    let server = Server::start("--request-rows-max=2 --request-bytes-max=1000");
    let mut client = Client::new(&server.address);
    client.infer(&request(3, [])).assert_error(413, &["user", "--request-rows-max"]);
    let empty = shaped("user", "BYTES", json!([i64::MAX, 0]), json!([]));
    client.infer(&request(1, [empty])).assert_error(413, &["user"]);
    let long = format!(r#"{{"inputs":[{{"name":"user","data":["{}"]}}]}}"#, "a".repeat(20 << 20));
    let response = client.call("POST", INFER, "", long.as_bytes());
    response.assert_error(413, &["user", "--request-bytes-max"]);

    let mut client = Client::new(&server.address);
    let head = format!("POST {INFER} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
    client.write((head + &format!("200\r\n{}\r\n", " ".repeat(0x200)).repeat(3)).as_bytes());
    client.receive().assert_error(413, &[]);
    let mut client = Client::new(&server.address);
    client
        .write(format!("POST {INFER} HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n").as_bytes());
    client.receive().assert_error(413, &[]);
    server.infer(&request(2, [])).assert_logits(&[0., 0.]);
}
