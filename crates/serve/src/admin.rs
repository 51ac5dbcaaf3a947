//! The API that lists, pins and rolls back versions. It has a listener of its own, so that clients
//! of the model cannot reach it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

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

/// The channel to the follower of each model, by its name.
pub(crate) type Followers = BTreeMap<String, mpsc::Sender<Order>>;

pub(crate) async fn serve(listener: TcpListener, followers: Arc<Followers>) {
    loop {
        let stream = TokioIo::new(accept(&listener).await);
        let followers = followers.clone();
        let service = service_fn(move |request| {
            let order = select(request.uri().path(), &followers)
                .and_then(|(orders, route)| Ok((parse(&request, route)?, orders.clone())));
            async move {
                Ok::<_, Infallible>(
                    execute(order).await.unwrap_or_else(|error| error_reply(&error)),
                )
            }
        });
        let mut builder = http1::Builder::new();
        tokio::spawn(builder.timer(TokioTimer::new()).serve_connection(stream, service));
    }
}

/// Returns the follower that `/models/NAME` selects or the only one, and the rest of the path.
fn select<'a>(
    path: &'a str,
    followers: &'a Followers,
) -> Result<(&'a mpsc::Sender<Order>, &'a str)> {
    let named = path.strip_prefix("/models/").and_then(|rest| Some(rest.split_at(rest.find('/')?)));
    let found = match named {
        Some((name, route)) => {
            followers.get(&*percent_decode_str(name).decode_utf8_lossy()).zip(Some(route))
        }
        None => followers.values().next().zip((followers.len() == 1).then_some(path)),
    };
    found.ok_or_else(|| {
        let names = Vec::from_iter(followers.keys());
        Error::not_found(format!("start the route with /models/NAME, for one of {names:?}"))
    })
}

fn parse(request: &Request<Incoming>, route: &str) -> Result<Command> {
    // Any web page can make a browser POST to a loopback address.
    if request.headers().contains_key(header::ORIGIN) {
        return Err(Error::new(StatusCode::FORBIDDEN, "requests from web pages are not allowed"));
    }
    // Ignoring `/pin?version=...` or a body would pin the wrong version.
    if request.uri().query().is_some() || !hyper::body::Body::is_end_stream(request.body()) {
        return Err(Error::invalid(format!("send neither a query nor a body; {ROUTES}")));
    }
    let path = percent_decode_str(route).decode_utf8_lossy();
    match (request.method(), &*path, path.strip_prefix("/pin/")) {
        (&Method::GET, "/versions", _) => Ok(Command::List),
        (&Method::POST, "/pin", _) => Ok(Command::Pin(None)),
        (&Method::POST, _, Some(version)) => Ok(Command::Pin(Some(version.into()))),
        (&Method::POST, "/rollback", _) => Ok(Command::RollBack),
        (&Method::POST, "/unpin", _) => Ok(Command::Unpin),
        _ => Err(Error::not_found(ROUTES)),
    }
}

async fn execute(order: Result<(Command, mpsc::Sender<Order>)>) -> Result<Reply> {
    let (command, orders) = order?;
    let (reply, state) = oneshot::channel();
    // If the follower has stopped, the reply is dropped.
    _ = orders.send((command, reply)).await;
    let stopped = |_| Error::new(StatusCode::SERVICE_UNAVAILABLE, "the server is shutting down");
    Ok(json_reply(StatusCode::OK, &state.await.map_err(stopped)??))
}
