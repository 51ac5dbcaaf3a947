//! The routes of TensorFlow Serving and KServe V1.

use serde_json::{Value, json};

use crate::support::{Client, Response, Server, assert_logits};

const PREDICT: &str = "/v1/models/tiny:predict";

/// Returns a row with `fields`, and missing values in the other columns.
fn row(mut fields: Value) -> Value {
    for name in ["user", "tags", "price"] {
        if fields.get(name).is_none() {
            fields[name] = Value::Null;
        }
    }
    fields
}

fn post(server: &Server, path: &str, request: &Value) -> Response {
    Client::new(&server.address).call("POST", path, "", request.to_string().as_bytes())
}

#[test]
fn every_form_of_row_is_scored() {
    let server = Server::start("");
    let id = (1_u64 << 53) + 1;
    let cases: [(&str, Value, &[f32]); 8] = [
        ("user", json!(["ada", "new", null, id, 7.0, u64::MAX]), &[1., 0., 0., 2., 0., 0.]),
        ("user", json!([id, id - 1]), &[2., 0.]),
        ("price", json!([10, 2.5, null]), &[1., 0.25, 0.]),
        ("price", json!([true, false]), &[0.1, 0.]),
        ("tags", json!([["a", "b"], [], "b", ["a", null]]), &[0.375, 0., 0.25, 0.5]),
        ("tags", json!([["a", "b"], {"a": 3, "b": 1}, {}, "b"]), &[0.375, 0.4375, 0., 0.25]),
        ("unused", json!([{"nested": [1]}, null]), &[0., 0.]),
        ("user", json!([]), &[]),
    ];
    for (column, values, logits) in cases {
        let rows = values.as_array().unwrap().iter().map(|value| row(json!({column: value})));
        let response = post(&server, PREDICT, &json!({"instances": Vec::from_iter(rows)}));
        assert_eq!(response.status, 200, "{values}: {}", response.text());
        let scores: Vec<f32> =
            serde_json::from_value(response.json()["predictions"].clone()).unwrap();
        assert_logits(&scores, logits);
    }

    let status = server.get("/v1/models/tiny").json();
    assert_eq!(status["ready"], true);
    let version = status["model_version_status"][0]["version"].as_str().unwrap();
    let request = json!({"signature_name": "serving_default", "instances": [row(json!({}))]});
    let response = post(&server, &format!("/v1/models/tiny/versions/{version}:predict"), &request);
    assert_eq!(response.json(), json!({"predictions": [0.5], "model_version": version}));
    post(&server, "/v1/models/tiny/versions/1:predict", &request).assert_error(404, &[version]);
    post(&server, "/v1/models/tiny:classify", &request).assert_error(404, &[":predict"]);
    server.get(PREDICT).assert_error(405, &["POST"]);
}

#[test]
fn malformed_rows_are_named() {
    let server = Server::start("--request-rows-max=2");
    let blank = row(json!({}));
    for (rows, status, words) in [
        (json!([blank, {"user": 1, "tags": []}]), 400, ["instances[1]", "price"]),
        (json!([{"user": 1, "tags": [], "prize": 1}]), 400, ["price", "prize"]),
        (json!([blank, [1, [], 2]]), 400, ["instances[1]", "object"]),
        (json!([row(json!({"user": {"b64": "YQ=="}}))]), 400, ["user", "number"]),
        (json!([row(json!({"tags__weights": [1]}))]), 400, ["tags__weights", "by key"]),
        (json!([blank, row(json!({"tags__weight": [1]}))]), 400, ["instances[1]", "tags__weight"]),
        (json!([row(json!({"tags": ["a", 0.5]}))]), 400, ["tags", "floats and text"]),
        (json!([row(json!({"price": [1, 2]}))]), 400, ["price", "one value"]),
        (json!([blank, blank, blank]), 413, ["limit of 2", "--request-rows-max"]),
    ] {
        post(&server, PREDICT, &json!({"instances": rows})).assert_error(status, &words);
    }
    let request = json!({"signature_name": "clack", "instances": []});
    post(&server, PREDICT, &request).assert_error(400, &["clack", "click"]);
    let twice = br#"{"instances": [], "instances": []}"#;
    Client::new(&server.address).call("POST", PREDICT, "", twice).assert_error(400, &["twice"]);
}
