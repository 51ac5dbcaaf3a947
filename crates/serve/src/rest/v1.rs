//! The REST API of TensorFlow Serving and KServe V1, whose rows are JSON objects.

use std::borrow::Cow;
use std::sync::Arc;

use http::request::Parts;
use http::{Method, StatusCode};
use hyper::body::Incoming;
use serde_json::json;

use super::{Admitted, ModelRoute, admit, not_allowed, require_uncompressed, write};
use crate::batcher::{Batcher, Scores};
use crate::error::{Error, Result, quote};
use crate::inputs::{Builder, Inputs, Rows};
use crate::json::Parser;
use crate::model::Model;
use crate::replies::Reply;
use crate::server::Server;
use crate::transport::{self, Call, MODEL_VERSION, error_reply, json_reply};

const PREFIX: &str = "/v1/models/";
/// The signature that TensorFlow's clients name for a model's usual outputs.
const DEFAULT_SIGNATURE: &str = "serving_default";

pub(super) async fn handle(batcher: &Batcher, head: &Parts, body: Incoming) -> Reply {
    let server = &batcher.server;
    let path = head.uri.path();
    let (path, verb) = path.rsplit_once(':').unwrap_or((path, ""));
    let route = ModelRoute::parse(PREFIX, path).filter(|route| route.action.is_empty());
    if let Some(route) = route.as_ref().filter(|_| verb == "predict" && head.method == Method::POST)
    {
        let call = Call::start("http", "POST /v1/models/{model}:predict", head);
        let result = predict(batcher, route, head, body, &call).await;
        call.finish(server, result.as_ref().err());
        return result.unwrap_or_else(|error| error_reply(&error));
    }
    // An unread body would end the connection.
    _ = transport::read(server, body).await;
    let result = match (route, verb) {
        (Some(_), "predict") => Ok(not_allowed("POST")),
        (Some(route), "") if matches!(head.method, Method::GET | Method::HEAD) => {
            status(server, &route)
        }
        (Some(_), "") => Ok(not_allowed("GET")),
        _ => Err(Error::not_found(format!(
            "there is no route {}; POST rows to /v1/models/NAME:predict",
            quote(head.uri.path())
        ))),
    };
    result.unwrap_or_else(|error| error_reply(&error))
}

/// Answers with the fields of both KServe and TensorFlow Serving.
fn status(server: &Server, route: &ModelRoute<'_>) -> Result<Reply> {
    let model = server.model(&route.name, &route.version)?;
    if !server.is_ready() {
        let message = format!("model {} is not ready", quote(&route.name));
        return Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, message));
    }
    let version = json!({
        "version": model.version(),
        "state": "AVAILABLE",
        "status": {"error_code": "OK", "error_message": ""},
    });
    let body = json!({"name": model.name, "ready": true, "model_version_status": [version]});
    Ok(json_reply(StatusCode::OK, &body))
}

async fn predict(
    batcher: &Batcher,
    route: &ModelRoute<'_>,
    head: &Parts,
    body: Incoming,
    call: &Call,
) -> Result<Reply> {
    let server = &batcher.server;
    let Admitted { model, body, received } = admit(batcher, route, body, call).await?;
    received?;
    require_uncompressed(head)?;
    let (inputs, outputs) = decode(&model, &body, server.config.request_rows_max)?;
    drop(body);
    call.span.int("rows", inputs.rows);
    server.replies.hold(encode(&model, &outputs, &batcher.score(inputs).await?))
}

/// Returns the rows of a request, and the positions of the outputs that it wants.
fn decode(model: &Arc<Model>, body: &[u8], rows_max: usize) -> Result<(Inputs, Vec<usize>)> {
    let text = std::str::from_utf8(body).map_err(|error| {
        Error::invalid(format!("invalid JSON: byte {} is not UTF-8", error.valid_up_to()))
    })?;
    let mut parser = Parser::new(text);
    let mut rows = Rows::new(Builder::new(model.clone(), body.len()), rows_max);
    let mut signature = Cow::from("");
    let mut has_instances = false;
    parser.object(|parser, key| match key {
        "instances" if has_instances => {
            Err(Error::invalid("the request has \"instances\" twice; send one list of rows"))
        }
        "instances" => {
            has_instances = true;
            parser.array(|parser| rows.read(parser))
        }
        "signature_name" => parser.string().map(|name| signature = name),
        _ => parser.skip(),
    })?;
    parser.end()?;
    if !has_instances {
        return Err(Error::invalid(
            "the request has no \"instances\"; send a list with one object per row. For tensors, \
             POST to /v2/models/NAME/infer, which the kserve client does with protocol=\"v2\"",
        ));
    }
    let outputs = match &*signature {
        "" | DEFAULT_SIGNATURE => Vec::from_iter(model.default_outputs()),
        name => vec![model.output(name, std::iter::empty())?],
    };
    Ok((rows.finish(&outputs)?, outputs))
}

/// As in TensorFlow Serving, a row's prediction is an object only if there are several outputs.
fn encode(model: &Model, outputs: &[usize], scores: &Scores) -> Reply {
    let rows = scores.rows.len();
    let is_object = outputs.len() != 1;
    let mut out = Vec::with_capacity(80 + 12 * rows);
    out.extend_from_slice(br#"{"predictions":["#);
    for row in 0..rows {
        out.extend((row > 0).then_some(b','));
        out.extend(is_object.then_some(b'{'));
        for (index, &at) in outputs.iter().enumerate() {
            let output = &model.predictor.outputs()[at];
            if is_object {
                write(&mut out, if index == 0 { "" } else { "," }, &output.name);
                out.push(b':');
            }
            match &scores.values(at, output.width)[row * output.width..][..output.width] {
                [value] => write(&mut out, "", value),
                values => write(&mut out, "", values),
            }
        }
        out.extend(is_object.then_some(b'}'));
    }
    write(&mut out, r#"],"model_version":"#, model.version());
    out.push(b'}');
    let mut response = transport::reply("application/json", out);
    response.headers_mut().insert(MODEL_VERSION, model.version_header.clone());
    response
}
