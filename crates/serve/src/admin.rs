//! The API that lists, pins and rolls back versions. It has a listener of its own, so that clients
//! of the model cannot reach it.

use std::convert::Infallible;

use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::error::{Error, Result};
use crate::follow::{Command, Order};
use crate::listener::accept;
use crate::transport::{Reply, error_reply, json_reply};

const ROUTES: &str =
    "the routes are GET /versions, and POST /pin, /pin/VERSION, /rollback and /unpin";

pub(crate) async fn serve(listener: TcpListener, orders: mpsc::Sender<Order>) {
    loop {
        let stream = TokioIo::new(accept(&listener).await);
        let orders = orders.clone();
        let service = service_fn(move |request| {
            let command = parse(&request);
            let orders = orders.clone();
            async move {
                Ok::<_, Infallible>(
                    execute(command, orders).await.unwrap_or_else(|error| error_reply(&error)),
                )
            }
        });
        let mut builder = http1::Builder::new();
        tokio::spawn(builder.timer(TokioTimer::new()).serve_connection(stream, service));
    }
}

fn parse(request: &Request<Incoming>) -> Result<Command> {
    // Any web page can make a browser POST to a loopback address.
    if request.headers().contains_key(header::ORIGIN) {
        return Err(Error::new(StatusCode::FORBIDDEN, "requests from web pages are not allowed"));
    }
    // Ignoring `/pin?version=...` or a body would pin the wrong version.
    if request.uri().query().is_some() || !hyper::body::Body::is_end_stream(request.body()) {
        return Err(Error::invalid(format!("send neither a query nor a body; {ROUTES}")));
    }
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy();
    match (request.method(), &*path, path.strip_prefix("/pin/")) {
        (&Method::GET, "/versions", _) => Ok(Command::List),
        (&Method::POST, "/pin", _) => Ok(Command::Pin(None)),
        (&Method::POST, _, Some(version)) => Ok(Command::Pin(Some(version.into()))),
        (&Method::POST, "/rollback", _) => Ok(Command::RollBack),
        (&Method::POST, "/unpin", _) => Ok(Command::Unpin),
        _ => Err(Error::not_found(ROUTES)),
    }
}

async fn execute(command: Result<Command>, orders: mpsc::Sender<Order>) -> Result<Reply> {
    let (reply, state) = oneshot::channel();
    // If the follower has stopped, the reply is dropped.
    _ = orders.send((command?, reply)).await;
    let stopped = |_| Error::new(StatusCode::SERVICE_UNAVAILABLE, "the server is shutting down");
    Ok(json_reply(StatusCode::OK, &state.await.map_err(stopped)??))
}
