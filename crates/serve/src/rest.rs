//! The HTTP form of the protocol, with JSON and binary tensors.

mod v1;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use downpour_node::trace::Span;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use serde_json::json;

use crate::batcher::{Batcher, Scores};
use crate::error::{Error, Result, quote};
use crate::inputs::{Builder, Data, Datatype, Inputs, Shape};
use crate::json::{Parser, Scalar};
use crate::model::Model;
use crate::proto::TensorMetadata;
use crate::recommend;
use crate::replies::Reply;
use crate::server::Server;
use crate::transport::{self, Call, MODEL_VERSION, error_reply, json_reply};

/// The length of the JSON at the start of a body that continues with binary tensors.
const JSON_LENGTH: HeaderName = HeaderName::from_static("inference-header-content-length");

pub(crate) async fn handle(batcher: &Batcher, head: Parts, body: Incoming) -> Reply {
    if head.uri.path().starts_with("/v1/") {
        return v1::handle(batcher, &head, body).await;
    }
    let server = &batcher.server;
    let route = ModelRoute::parse("/v2/models/", head.uri.path());
    if let Some(route) =
        route.as_ref().filter(|route| route.action == "infer" && head.method == Method::POST)
    {
        let call = Call::start("http", "POST /v2/models/{model}/infer", &head);
        let result = infer(batcher, route, &head, body, &call).await;
        call.finish(server, result.as_ref().err());
        return result.unwrap_or_else(|error| error_reply(&error));
    }
    if let Some(ModelRoute { action: "recommend", name, version }) = &route
        && head.method == Method::POST
    {
        let span = Span::request(&head.headers, "POST /v2/models/{model}/recommend");
        return recommend::handle(server, name, version, body).await.unwrap_or_else(|error| {
            span.fail(&error.message);
            error_reply(&error)
        });
    }
    // An unread body would end the connection.
    _ = transport::read(server, body).await;
    describe(server, &head, route).await.unwrap_or_else(|error| error_reply(&error))
}

/// The parts of `NAME[/versions/VERSION][/ACTION]`, which follow a prefix such as `/v2/models/`.
struct ModelRoute<'a> {
    name: Cow<'a, str>,
    version: Cow<'a, str>,
    action: &'a str,
}

impl<'a> ModelRoute<'a> {
    fn parse(prefix: &str, path: &'a str) -> Option<Self> {
        let segment = |path: &'a str| path.split_once('/').unwrap_or((path, ""));
        let (name, rest) = segment(path.strip_prefix(prefix)?);
        let (version, action) = rest.strip_prefix("versions/").map_or(("", rest), segment);
        let [name, version] =
            [name, version].map(|segment| percent_decode_str(segment).decode_utf8_lossy());
        Some(Self { name, version, action })
    }
}

fn not_allowed(method: &'static str) -> Reply {
    let error = Error::new(StatusCode::METHOD_NOT_ALLOWED, format!("this route needs {method}"));
    let mut response = error_reply(&error);
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(method));
    response
}

fn require_uncompressed(head: &Parts) -> Result<()> {
    if head.headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        let message = "compressed requests are not supported; turn off the client's compression";
        return Err(Error::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    Ok(())
}

/// Serves the routes that take no body.
async fn describe(
    server: &Arc<Server>,
    head: &Parts,
    route: Option<ModelRoute<'_>>,
) -> Result<Reply> {
    let ok = |body| json_reply(StatusCode::OK, &body);
    let readiness = |ready, body| match ready {
        true => ok(body),
        false => json_reply(StatusCode::SERVICE_UNAVAILABLE, &body),
    };
    let path = head.uri.path().trim_end_matches('/');
    let response = match (path, route) {
        ("/v2", _) => {
            let metadata = Server::metadata();
            ok(
                json!({"name": metadata.name, "version": metadata.version, "extensions": metadata.extensions}),
            )
        }
        ("/v2/health/live", _) => ok(json!({"live": true})),
        ("/v2/health/ready", _) => {
            let ready = server.is_ready();
            readiness(ready, json!({"ready": ready}))
        }
        ("/metrics", _) => {
            server.refresh().await;
            let text = downpour_node::metrics::render(&server.node.registry);
            transport::reply("text/plain; version=0.0.4; charset=utf-8", text)
        }
        ("/openapi.json", _) => {
            transport::reply("application/json", include_str!("../openapi.json"))
        }
        (_, Some(ModelRoute { action: "infer" | "recommend", .. })) => {
            return Ok(not_allowed("POST"));
        }
        (_, Some(ModelRoute { action: "ready", name, version })) => {
            let ready = match server.model(&name, &version) {
                Err(error) if error.status == StatusCode::NOT_FOUND => return Err(error),
                _ => server.is_ready(),
            };
            readiness(ready, json!({"name": name, "ready": ready}))
        }
        (_, Some(ModelRoute { action: "", name, version })) => {
            let model = server.model(&name, &version)?;
            let metadata = model.metadata();
            let tensors = |tensors: &[TensorMetadata]| {
                Vec::from_iter(tensors.iter().map(
                        |tensor| json!({"name": tensor.name, "datatype": tensor.datatype, "shape": tensor.shape}),
                    ))
            };
            let mut outputs = tensors(&metadata.outputs);
            for (tensor, output) in outputs.iter_mut().zip(model.predictor.outputs()) {
                if !output.classes.is_empty() {
                    tensor["classes"] = json!(output.classes);
                }
            }
            ok(json!({
                "name": metadata.name, "versions": metadata.versions, "platform": metadata.platform,
                "inputs": tensors(&metadata.inputs), "outputs": outputs,
            }))
        }
        (_, Some(ModelRoute { action: "drift", name, version })) => {
            let model = server.model(&name, &version)?;
            let report = server.refresh().await.into_iter().nth(model.position).flatten();
            let report = report.ok_or_else(|| Error::internal("cannot compute the drift"))?;
            let mut body = json!(report);
            body["alerts"] = report.alerts().into();
            body["model_version"] = model.version().into();
            ok(body)
        }
        _ => {
            return Err(Error::not_found(format!(
                "there is no route {}; POST requests to /v2/models/NAME/infer",
                quote(path)
            )));
        }
    };
    Ok(if matches!(head.method, Method::GET | Method::HEAD) {
        response
    } else {
        not_allowed("GET")
    })
}

/// A request that the server has time for.
struct Admitted {
    model: Arc<Model>,
    body: Bytes,
    /// An error if `body` is only the start of the request's body.
    received: Result<()>,
}

/// Reads a request's body and finds its model. Fails if the backlog has no room for the request.
async fn admit(
    batcher: &Batcher,
    route: &ModelRoute<'_>,
    body: Incoming,
    call: &Call,
) -> Result<Admitted> {
    let server = &batcher.server;
    let (body, received) = transport::read(server, body).await;
    let model = server.model(&route.name, &route.version)?;
    call.span.text("model.version", model.version());
    batcher.backlog.admit()?;
    Ok(Admitted { model, body, received })
}

async fn infer(
    batcher: &Batcher,
    route: &ModelRoute<'_>,
    head: &Parts,
    body: Incoming,
    call: &Call,
) -> Result<Reply> {
    let server = &batcher.server;
    let Admitted { model, body, received } = admit(batcher, route, body, call).await?;
    let request = decode(&model, head, &body, server.config.request_rows_max);
    drop(body);
    if let Err(mut error) = received {
        // Decoding the start of the body finds the input in which it ends.
        if let Err(Error { input: Some(input), .. }) = request {
            error.message += &format!("; reading stopped at input {input}");
        }
        return Err(error);
    }
    let (inputs, wanted) = request?;
    call.span.int("rows", inputs.rows);
    server.replies.hold(encode(&model, &wanted, &batcher.score(inputs).await?))
}

/// What a request asks of its response.
#[derive(Default)]
struct Wanted {
    id: Option<String>,
    /// The position of each output, and whether it is binary, if the request says so.
    outputs: Vec<(usize, Option<bool>)>,
    /// Whether the other outputs are binary.
    binary: bool,
}

fn decode(
    model: &Arc<Model>,
    head: &Parts,
    body: &[u8],
    rows_max: usize,
) -> Result<(Inputs, Wanted)> {
    require_uncompressed(head)?;
    let split = |length: &HeaderValue| body.split_at_checked(length.to_str().ok()?.parse().ok()?);
    let parts = head.headers.get(JSON_LENGTH).map_or(Some((body, &[][..])), split);
    let (text, mut binary) = parts.ok_or_else(|| {
        Error::invalid("Inference-Header-Content-Length is not a length within the body")
    })?;
    // Invalid UTF-8 ends the text, so that the parser's error names the input.
    let valid = std::str::from_utf8(text)
        .unwrap_or_else(|_| text.utf8_chunks().next().map_or("", |chunk| chunk.valid()));
    let mut parser = Parser::new(valid);
    let mut builder = Builder::new(model.clone(), body.len());
    let mut wanted = Wanted::default();
    let parsed = parser.object(|parser, key| match key {
        "inputs" => parser.array(|parser| input(parser, &mut builder, &mut binary)),
        "id" => parser.string().map(|id| wanted.id = Some(id.into())),
        "parameters" => {
            flag(parser, "binary_data_output").map(|value| wanted.binary = value == Some(true))
        }
        "outputs" => parser.array(|parser| {
            let mut name = Cow::from("");
            let mut binary = None;
            parser.object(|parser, key| match key {
                "name" => parser.string().map(|value| name = value),
                "parameters" => flag(parser, "binary_data").map(|value| binary = value),
                _ => parser.skip(),
            })?;
            let output = model.output(&name, wanted.outputs.iter().map(|output| output.0))?;
            wanted.outputs.push((output, binary));
            Ok(())
        }),
        _ => parser.skip(),
    });
    let parsed = parsed.and_then(|()| parser.end());
    if valid.len() < text.len() {
        let error = parsed.err().unwrap_or_else(|| Error::invalid("invalid JSON"));
        let message = format!("{}; byte {} is not UTF-8", error.message, valid.len());
        return Err(Error { message, ..error });
    }
    parsed?;
    if !binary.is_empty() {
        return Err(Error::invalid(format!(
            "the last {} bytes of the body belong to no input; check each binary_data_size",
            binary.len()
        )));
    }
    if wanted.outputs.is_empty() {
        wanted.outputs.extend(model.default_outputs().map(|output| (output, None)));
    }
    let outputs = Vec::from_iter(wanted.outputs.iter().map(|output| output.0));
    Ok((builder.finish(&outputs, rows_max)?, wanted))
}

/// Reads an object of parameters, and returns the boolean `name` if it has one.
fn flag(parser: &mut Parser, name: &str) -> Result<Option<bool>> {
    let mut flag = None;
    parser.object(|parser, key| match key == name {
        true => parser.scalar().map(|value| flag = Some(value == Scalar::Bool(true))),
        false => parser.skip(),
    })?;
    Ok(flag)
}

/// The fields of an input, which can come in any order.
#[derive(Default)]
struct Fields<'a> {
    name: Option<Cow<'a, str>>,
    datatype: Option<Cow<'a, str>>,
    shape: Option<Shape>,
    data: Option<Data>,
    binary_size: Option<i64>,
    content_type: Cow<'a, str>,
}

/// Reads one input. If it is binary, its data is taken from the start of `binary`.
fn input(parser: &mut Parser, builder: &mut Builder, binary: &mut &[u8]) -> Result<()> {
    let start = parser.clone();
    let mut fields = Fields::default();
    let parsed = parser.object(|parser, key| match key {
        "name" => parser.string().map(|name| fields.name = Some(name)),
        "datatype" => parser.string().map(|datatype| fields.datatype = Some(datatype)),
        "shape" => {
            let shape = fields.shape.insert(Shape::default());
            parser.array(|parser| parser.integer().map(|size| shape.push(size)))
        }
        "data" => builder.json(parser).map(|data| fields.data = Some(data)),
        "parameters" => parser.object(|parser, key| match key {
            "binary_data_size" => parser.integer().map(|size| fields.binary_size = Some(size)),
            "content_type" => {
                parser.string().map(|content_type| fields.content_type = content_type)
            }
            _ => parser.skip(),
        }),
        _ => parser.skip(),
    });
    parsed.and_then(|()| add(&fields, builder, binary)).map_err(|error| {
        // The name may come after the fault.
        _ = start.clone().object(|parser, key| match key {
            "name" => parser.string().map(|name| fields.name = Some(name)),
            _ => parser.skip(),
        });
        match &fields.name {
            Some(name) => error.in_input(name),
            None => Error { message: format!("an input: {}", error.message), ..error },
        }
    })
}

fn add(fields: &Fields, builder: &mut Builder, binary: &mut &[u8]) -> Result<()> {
    let absent = |field: &str| Error::invalid(format!("the field \"{field}\" is missing"));
    let name = fields.name.as_ref().ok_or_else(|| absent("name"))?;
    let datatype = Datatype::parse(fields.datatype.as_ref().ok_or_else(|| absent("datatype"))?)?;
    let shape = fields.shape.ok_or_else(|| absent("shape"))?;
    let data = match (fields.data.clone(), fields.binary_size) {
        (Some(data), None) => data,
        (None, Some(size)) => {
            let bytes = usize::try_from(size).ok().and_then(|size| binary.split_off(..size));
            let bytes = bytes.ok_or_else(|| {
                let left = binary.len();
                Error::invalid(format!("binary_data_size is {size}, but {left} bytes are left"))
            })?;
            builder.raw(datatype, bytes)?
        }
        (None, None) => return Err(absent("data")),
        (Some(_), Some(_)) => {
            return Err(Error::invalid("it has both data and a binary_data_size"));
        }
    };
    builder.add(name, datatype, shape, &fields.content_type, data)
}

/// Appends `literal` and then `value` as JSON, in which a number that is not finite is null.
fn write(out: &mut Vec<u8>, literal: &str, value: &(impl serde::Serialize + ?Sized)) {
    out.extend_from_slice(literal.as_bytes());
    serde_json::to_writer(out, value).expect("strings and numbers can be written to memory");
}

fn encode(model: &Model, wanted: &Wanted, scores: &Scores) -> Reply {
    let rows = scores.rows.len();
    let mut out = Vec::with_capacity(320 + 12 * rows);
    let mut binary = None::<Vec<u8>>;
    write(&mut out, r#"{"model_name":"#, &model.name);
    write(&mut out, r#","model_version":"#, model.version());
    if let Some(id) = &wanted.id {
        write(&mut out, r#","id":"#, id);
    }
    // The REST client of kserve drops the field `model_version`, but keeps the parameters.
    write(&mut out, r#","parameters":{"model_version":"#, model.version());
    out.extend_from_slice(br#"},"outputs":["#);
    for (index, &(at, is_binary)) in wanted.outputs.iter().enumerate() {
        let output = &model.predictor.outputs()[at];
        let values = scores.values(at, output.width);
        write(&mut out, if index == 0 { r#"{"name":"# } else { r#",{"name":"# }, &output.name);
        write(&mut out, r#","datatype":"FP32","shape":"#, &[rows, output.width]);
        if is_binary.unwrap_or(wanted.binary) {
            write(&mut out, r#","parameters":{"binary_data_size":"#, &size_of_val(values));
            out.push(b'}');
            binary.get_or_insert_default().extend(values.iter().flat_map(|x| x.to_le_bytes()));
        } else {
            write(&mut out, r#","data":"#, values);
        }
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
    let json_length = out.len();
    let mut response = match binary {
        None => transport::reply("application/json", out),
        Some(binary) => {
            out.extend_from_slice(&binary);
            let mut response = transport::reply("application/octet-stream", Bytes::from(out));
            response.headers_mut().insert(JSON_LENGTH, json_length.into());
            response
        }
    };
    response.headers_mut().insert(MODEL_VERSION, model.version_header.clone());
    response
}
