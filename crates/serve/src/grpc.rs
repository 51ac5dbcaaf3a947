//! The gRPC form of the protocol. All its calls are unary, so a body is one message, and it is read
//! under the same limits as over HTTP.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::body::Incoming;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::{Code, Status};

use crate::batcher::Batcher;
use crate::error::{Error, Result, quote};
use crate::inputs::{Builder, Data, Datatype, Element, Inputs, Shape};
use crate::model::Model;
use crate::proto::{
    Contents, ModelInferRequest, ModelInferResponse, ModelRequest, ReadyResponse,
    ServerLiveResponse, Tensor,
};
use crate::replies::Reply;
use crate::server::Server;
use crate::transport::{self, Call};

const SERVICE: &str = "/inference.GRPCInferenceService/";
/// A message follows a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// A field of two bytes can take hundreds when it is decoded, so their number is limited.
const FIELDS_MAX: usize = 50_000;

pub(crate) async fn handle(batcher: &Batcher, head: Parts, body: Incoming) -> Reply {
    let server = &batcher.server;
    let result = match head.uri.path().strip_prefix(SERVICE).unwrap_or_default() {
        "ModelInfer" => {
            let call = Call::start("grpc", &head.uri.path()[1..], &head);
            let result = infer(batcher, body, &call).await;
            call.finish(server, result.as_ref().err());
            result
        }
        // The other requests are empty, or name a model.
        method => {
            receive(server, body).await.and_then(|message| describe(server, method, &message))
        }
    };
    match result {
        Ok(mut response) => {
            let trailers = response.body_mut().trailers.insert(HeaderMap::with_capacity(1));
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            response
        }
        Err(error) => error_response(error),
    }
}

pub(crate) fn error_response(error: Error) -> Reply {
    Status::new(code(error.status), error.message).into_http()
}

fn code(status: StatusCode) -> Code {
    match status {
        StatusCode::BAD_REQUEST => Code::InvalidArgument,
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::REQUEST_TIMEOUT => Code::DeadlineExceeded,
        StatusCode::PAYLOAD_TOO_LARGE => Code::OutOfRange,
        StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
        StatusCode::UNSUPPORTED_MEDIA_TYPE | StatusCode::NOT_IMPLEMENTED => Code::Unimplemented,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        _ => Code::Internal,
    }
}

/// Returns the encoded message in `body`.
async fn receive(server: &Server, body: Incoming) -> Result<Bytes> {
    let (mut body, received) = transport::read(server, body).await;
    received?;
    match (body.try_get_u8(), body.try_get_u32()) {
        (Ok(0), Ok(length)) if length as usize == body.len() => Ok(body),
        (Ok(1), Ok(_)) => Err(Error::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "compressed requests are not supported; turn off the client's compression",
        )),
        _ => Err(Error::invalid("the body is not one gRPC message")),
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M> {
    let invalid = |error| Error::invalid(format!("the request is malformed: {error}"));
    let mut rest = &message[..];
    for _ in 0..FIELDS_MAX {
        if rest.is_empty() {
            return M::decode(message).map_err(invalid);
        }
        let (tag, wire_type) = decode_key(&mut rest).map_err(invalid)?;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).map_err(invalid)?;
    }
    Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, "the request has too many inputs or outputs"))
}

fn reply(message: &impl Message) -> Reply {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.push(0);
    body.extend((length as u32).to_be_bytes());
    message.encode(&mut body).expect("a vector grows as needed");
    transport::reply("application/grpc", body)
}

fn describe(server: &Server, method: &str, message: &Bytes) -> Result<Reply> {
    let request = || decode::<ModelRequest>(message.clone());
    let model = |request: ModelRequest| server.model(&request.name, &request.version);
    Ok(match method {
        "ServerLive" => reply(&ServerLiveResponse { live: true }),
        "ServerReady" => reply(&ReadyResponse { ready: server.is_ready() }),
        "ServerMetadata" => reply(&Server::metadata()),
        "ModelReady" => {
            reply(&ReadyResponse { ready: model(request()?).is_ok() && server.is_ready() })
        }
        "ModelMetadata" => reply(&model(request()?)?.metadata()),
        _ => {
            let message = format!("{SERVICE} has no method {}", quote(method));
            return Err(Error::new(StatusCode::NOT_IMPLEMENTED, message));
        }
    })
}

async fn infer(batcher: &Batcher, body: Incoming, call: &Call) -> Result<Reply> {
    let server = &batcher.server;
    let message = receive(server, body).await?;
    batcher.backlog.admit()?;
    let mut request: ModelInferRequest = decode(message)?;
    let model = server.model(&request.model_name, &request.model_version)?;
    call.span.text("model.version", model.version());
    let mut outputs = Vec::new();
    for output in &request.outputs {
        outputs.push(model.output(&output.name, outputs.iter().copied())?);
    }
    if outputs.is_empty() {
        outputs.extend(model.default_outputs());
    }
    let inputs = inputs(&model, &request, &outputs, server.config.request_rows_max)?;
    let rows = inputs.rows as i64;
    let is_raw = !request.raw_input_contents.is_empty();
    call.span.int("rows", rows);
    let mut response = ModelInferResponse {
        model_name: model.name.clone(),
        model_version: model.version().into(),
        id: std::mem::take(&mut request.id),
        ..Default::default()
    };
    drop(request);
    let scores = batcher.score(inputs).await?;
    for at in outputs {
        let output = &model.predictor.outputs()[at];
        let values = scores.values(at, output.width);
        let raw = || values.iter().flat_map(|x| x.to_le_bytes()).collect::<Bytes>();
        response.raw_output_contents.extend(is_raw.then(raw));
        response.outputs.push(Tensor {
            name: output.name.clone(),
            datatype: "FP32".into(),
            shape: vec![rows, output.width as i64],
            contents: (!is_raw)
                .then(|| Contents { fp32_contents: values.into(), ..Default::default() }),
            ..Default::default()
        });
    }
    server.replies.hold(reply(&response))
}

fn inputs(
    model: &Arc<Model>,
    request: &ModelInferRequest,
    outputs: &[usize],
    rows_max: usize,
) -> Result<Inputs> {
    let mut raw = request.raw_input_contents.iter();
    let mut builder = Builder::new(model.clone(), raw.clone().map(Bytes::len).sum());
    for tensor in &request.inputs {
        let mut add = || {
            let datatype = Datatype::parse(&tensor.datatype)?;
            let mut shape = Shape::default();
            tensor.shape.iter().for_each(|dimension| shape.push(*dimension));
            // The raw contents belong to the inputs that have no other contents, in order.
            let contents =
                tensor.contents.as_ref().filter(|contents| **contents != Contents::default());
            let data = match contents {
                Some(contents) => typed(&mut builder, datatype, contents)?,
                None => builder.raw(datatype, raw.next().map_or(&[], |bytes| bytes))?,
            };
            let content_type = tensor.parameters.get("content_type");
            let content_type = content_type.map_or("", |parameter| &parameter.string_param);
            builder.add(&tensor.name, datatype, shape, content_type, data)
        };
        add().map_err(|error| error.in_input(&tensor.name))?;
    }
    match raw.len() {
        0 => builder.finish(outputs, rows_max),
        extra => Err(Error::invalid(format!("{extra} raw_input_contents belong to no input"))),
    }
}

fn typed(builder: &mut Builder, datatype: Datatype, contents: &Contents) -> Result<Data> {
    fn numbers<T: Copy + Into<W>, W>(
        builder: &mut Builder,
        values: &[T],
        element: impl Fn(W) -> Element,
    ) -> Data {
        builder.elements(values.iter().map(|value| element((*value).into())))
    }
    Ok(match datatype {
        Datatype::Bool => numbers(builder, &contents.bool_contents, Element::Bool),
        Datatype::Int(8) => numbers(builder, &contents.int64_contents, Element::Int),
        Datatype::Int(_) => numbers(builder, &contents.int_contents, Element::Int),
        Datatype::Unsigned(8) => numbers(builder, &contents.uint64_contents, Element::Unsigned),
        Datatype::Unsigned(_) => numbers(builder, &contents.uint_contents, Element::Unsigned),
        Datatype::Float(8) => numbers(builder, &contents.fp64_contents, Element::Float),
        Datatype::Float(4) => numbers(builder, &contents.fp32_contents, Element::Float),
        Datatype::Bytes => builder.texts(contents.bytes_contents.iter().map(|bytes| &bytes[..])),
        Datatype::Float(_) | Datatype::Bfloat16 => {
            return Err(Error::invalid("16-bit floats must be sent in raw_input_contents"));
        }
    })
}
