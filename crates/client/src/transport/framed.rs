//! Framed connections (`downpour_proto::frame`) to one server.

use std::collections::VecDeque;

use downpour_proto::frame::connection::{Connection, failure};
use downpour_proto::frame::{Frame, Hello, Kind};
use downpour_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::transport::meter::{Meter, Receiving};

/// Maximum number of requests that are dequeued together and sent with one system call.
const BATCH_MAX: usize = 64;

/// A request-response protocol on one connection. Responses arrive in request order.
trait Exchange {
    type Request;

    /// Queues a request on the connection.
    fn send(&mut self, request: Self::Request, connection: &mut Connection);

    /// Handles the response to the oldest outstanding request.
    ///
    /// # Errors
    /// Fails if the frame is not a valid response. The connection must then be closed.
    fn receive(&mut self, frame: Frame) -> Result<(), Status>;

    /// Records whether only a part of a response has arrived.
    fn set_receiving(&mut self, _: bool) {}
}

/// Connects and sends requests until the connection fails or times out, or the queue closes.
/// Returns the reason.
async fn run<E: Exchange>(
    address: &str,
    hello: Hello,
    requests: &mut mpsc::UnboundedReceiver<E::Request>,
    exchange: &mut E,
) -> Status {
    let broken = |error: std::io::Error| Status::unavailable(error.to_string());
    let mut connection = match Connection::open(address, hello).await {
        Ok(connection) => connection,
        Err(error) => return broken(error),
    };
    let mut batch = Vec::new();
    loop {
        tokio::select! {
            count = requests.recv_many(&mut batch, BATCH_MAX) => {
                if count == 0 {
                    return Status::cancelled("the request queue was closed");
                }
                batch.drain(..).for_each(|request| exchange.send(request, &mut connection));
            }
            turned = connection.drive() => {
                if let Err(error) = turned {
                    return broken(error);
                }
                loop {
                    match connection.take() {
                        Ok(Some(frame)) if frame.kind == Kind::Progress => {}
                        Ok(Some(frame)) => {
                            if let Err(status) = exchange.receive(frame) {
                                return status;
                            }
                            // Let the caller copy the response out of this buffer before more data
                            // arrives.
                            tokio::task::yield_now().await;
                        }
                        Ok(None) => break,
                        Err(invalid) => return Status::internal(invalid.to_string()),
                    }
                }
                exchange.set_receiving(connection.is_receiving());
            }
        }
    }
}

/// Sends pulls to one server. Connects lazily, and reconnects after a failure.
#[derive(Debug, Default)]
pub(crate) struct PullConnection {
    calls: Mutex<Option<mpsc::UnboundedSender<Call>>>,
    meter: Meter,
}

#[derive(Debug)]
struct Call {
    request: v1::PullRequest,
    respond: oneshot::Sender<Result<v1::PullResponse, Status>>,
}

#[derive(Default)]
struct PullExchange {
    meter: Meter,
    receiving: Option<Receiving>,
    next: u64,
    waiting: VecDeque<(u64, oneshot::Sender<Result<v1::PullResponse, Status>>)>,
}

impl PullConnection {
    pub(crate) fn new(meter: Meter) -> Self {
        Self { calls: Mutex::default(), meter }
    }

    /// Sends a pull and waits for the response.
    ///
    /// # Errors
    /// Fails if the server returns an error or is unreachable.
    pub(crate) async fn pull(
        &self,
        address: &str,
        hello: Hello,
        request: v1::PullRequest,
    ) -> Result<v1::PullResponse, Status> {
        let (respond, reply) = oneshot::channel();
        self.send(address, hello, Call { request, respond });
        reply.await.unwrap_or_else(|_| Err(Status::unavailable("the connection was lost")))
    }

    fn send(&self, address: &str, hello: Hello, call: Call) {
        let mut calls = self.calls.lock();
        let call = match &*calls {
            None => call,
            Some(open) => match open.send(call) {
                Ok(()) => return,
                Err(mpsc::error::SendError(call)) => call,
            },
        };
        let (sender, mut queue) = mpsc::unbounded_channel();
        // This cannot fail, because `queue` is still in scope.
        _ = sender.send(call);
        *calls = Some(sender);
        let address = address.to_owned();
        let mut pulling = PullExchange { meter: self.meter.clone(), ..PullExchange::default() };
        tokio::spawn(async move {
            let status = run(&address, hello, &mut queue, &mut pulling).await;
            queue.close();
            while let Some(call) = queue.recv().await {
                _ = call.respond.send(Err(status.clone()));
            }
            for (_, respond) in pulling.waiting {
                _ = respond.send(Err(status.clone()));
            }
        });
    }
}

impl Exchange for PullExchange {
    type Request = Call;

    fn set_receiving(&mut self, is_receiving: bool) {
        if is_receiving != self.receiving.is_some() {
            self.receiving = is_receiving.then(|| self.meter.start_receiving());
        }
    }

    fn send(&mut self, Call { request, respond }: Call, connection: &mut Connection) {
        self.next += 1;
        connection.send(Kind::Pull, self.next, &request);
        self.waiting.push_back((self.next, respond));
    }

    fn receive(&mut self, Frame { kind, request, body }: Frame) -> Result<(), Status> {
        let (_, respond) =
            self.waiting.pop_front().filter(|(number, _)| *number == request).ok_or_else(|| {
                Status::internal("response does not match the oldest pending pull")
            })?;
        let reply = match kind {
            Kind::Pulled => {
                v1::PullResponse::decode(body).map_err(|error| Status::internal(error.to_string()))
            }
            Kind::Failed => Err(failure(body)),
            _ => return Err(Status::internal("unexpected frame kind in response to a pull")),
        };
        // The caller may have canceled the pull.
        _ = respond.send(reply);
        Ok(())
    }
}

struct PushExchange<F>(F);

/// Sends pushes in order until the connection fails or the queue closes, and passes each response
/// to `report`. Returns the reason it stopped.
pub(crate) async fn push(
    address: &str,
    hello: Hello,
    mut requests: mpsc::UnboundedReceiver<v1::PushRequest>,
    report: impl FnMut(v1::PushResponse),
) -> Status {
    run(address, hello, &mut requests, &mut PushExchange(report)).await
}

impl<F: FnMut(v1::PushResponse)> Exchange for PushExchange<F> {
    type Request = v1::PushRequest;

    fn send(&mut self, request: v1::PushRequest, connection: &mut Connection) {
        connection.send(Kind::Push, request.request, &request);
    }

    fn receive(&mut self, Frame { kind, body, .. }: Frame) -> Result<(), Status> {
        match kind {
            Kind::Pushed => {
                let reply = v1::PushResponse::decode(body);
                (self.0)(reply.map_err(|error| Status::internal(error.to_string()))?);
                Ok(())
            }
            Kind::Failed => Err(failure(body)),
            _ => Err(Status::internal("unexpected frame kind in response to a push")),
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_proto::frame::vectored::Segments;
    use downpour_proto::frame::{HEADER_BYTES, HELLO_BYTES};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unresponsive_connection_times_out_and_is_replaced() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let server = tokio::spawn(async move {
            let (mut ignored, _) = listener.accept().await.expect("a connection");
            let swallow =
                async { while ignored.read(&mut [0; 1024]).await.is_ok_and(|n| n > 0) {} };
            let respond = async {
                let (mut stream, _) = listener.accept().await.expect("a second connection");
                let mut request = [0; HELLO_BYTES + HEADER_BYTES];
                stream.read_exact(&mut request).await.expect("a request");
                let mut respond = Segments::default();
                respond.frame(Kind::Pulled, 1, &v1::PullResponse::default());
                stream.write_all_buf(respond.outgoing()).await.expect("sent");
                stream
            };
            tokio::join!(swallow, respond)
        });
        let pulls = PullConnection::default();
        let hello = Hello { session: 1, lane: 0 };
        let pull = || pulls.pull(&address, hello, v1::PullRequest::default());
        let error = pull().await.expect_err("the first connection is unresponsive");
        assert_eq!(error.code(), tonic::Code::Unavailable);
        assert_eq!(pull().await.expect("a response"), v1::PullResponse::default());
        server.await.expect("the server saw the first connection close");
    }
}
