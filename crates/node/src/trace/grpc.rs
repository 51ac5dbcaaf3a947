//! Server spans for gRPC calls that are part of a trace.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::{Layer, Service};

use super::{Span, TRACEPARENT};

/// Records a span for each call that was made with [`Span::grpc`], up to its response headers.
///
/// `server_builder().layer(GrpcLayer)`
#[derive(Clone, Copy, Debug)]
pub struct GrpcLayer;

impl<S> Layer<S> for GrpcLayer {
    type Service = Traced<S>;

    fn layer(&self, service: S) -> Traced<S> {
        Traced(service)
    }
}

/// The service of a [`GrpcLayer`].
#[derive(Clone, Debug)]
#[allow(unreachable_pub, reason = "it is reachable as the layer's service")]
pub struct Traced<S>(S);

impl<S, In, Out> Service<Request<In>> for Traced<S>
where
    S: Service<Request<In>, Response = Response<Out>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let method = request.uri().path().trim_start_matches('/');
        let parent = request.headers().get(TRACEPARENT);
        let span =
            parent.map_or_else(Span::default, |header| Span::server(header.as_bytes(), method));
        span.text("rpc.system", "grpc");
        let responding = self.0.call(request);
        if !span.is_recorded() {
            return Either::Left(responding);
        }
        Either::Right(Box::pin(async move {
            let response = responding.await?;
            // A handler's error is in the headers. Success is in the trailers.
            let status = Status::from_header_map(response.headers());
            if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
                span.fail(format_args!("{:?}: {}", status.code(), status.message()));
            }
            Ok(response)
        }))
    }
}
