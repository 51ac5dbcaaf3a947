//! The control socket through which another psctl scales a local cluster: a Unix socket in the
//! cluster directory, with one JSON line per request and response.
//!
//! [`Control`] is the server side, in the process that owns the cluster. It never blocks on a
//! client, and serves one client until it disconnects, so that two scale commands cannot interfere.
//! [`ControlClient`] is the client side.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use downpour_platform::platform;
use downpour_proto::access::Role;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Error, LocalCluster, Process};

/// File name of the socket in the cluster directory.
const SOCKET: &str = "control.sock";
const REQUEST_BYTES_MAX: usize = 1 << 10;
/// Limit on the response size. Describing 64 servers takes about a tenth of it.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// Time a server gets to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Deserialize, Serialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
enum Request {
    Show {},
    Start {},
    Stop { server: String },
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Response<T> {
    Done(T),
    Rejected(String),
}

/// A description of a local cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ClusterInfo {
    /// Coordinator addresses, in the format of `--coordinators`.
    pub coordinators: String,
    /// An operator's credentials, if the cluster uses TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_dir: Option<PathBuf>,
    /// The servers, in start order.
    pub servers: Vec<Server>,
}

/// A server process.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Server {
    /// Server name.
    pub name: String,
    /// Process ID, if the server is running.
    pub pid: Option<u32>,
    /// Path of the log file.
    pub log: PathBuf,
}

impl From<&Process> for Server {
    fn from(process: &Process) -> Self {
        Self { name: process.name().to_owned(), pid: process.pid(), log: process.log().to_owned() }
    }
}

/// The server side of the control socket. Dropping it removes the socket file.
#[derive(Debug)]
pub struct Control {
    path: PathBuf,
    listener: UnixListener,
    client: Option<Client>,
    ready_timeout: Duration,
}

/// The connected client and its partly received request.
#[derive(Debug)]
struct Client {
    stream: UnixStream,
    line: Vec<u8>,
}

impl Control {
    /// Creates the socket, accessible only to the current user. New servers get `ready_timeout` to
    /// become ready.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn open(cluster: &LocalCluster, ready_timeout: Duration) -> Result<Self, Error> {
        let path = cluster.dir().join(SOCKET);
        let listener = listener(cluster.dir())
            .map_err(Error::io(format!("cannot listen on {}", path.display())))?;
        Ok(Self { path, listener, client: None, ready_timeout })
    }

    /// Executes pending requests and returns one message per change. Blocks while processes start
    /// or stop, but never on a client.
    pub fn serve(&mut self, cluster: &mut LocalCluster) -> Vec<String> {
        let mut messages = Vec::new();
        loop {
            self.handle_requests(cluster, &mut messages);
            let Ok((mut stream, _)) = self.listener.accept() else { return messages };
            if self.client.is_some() {
                // Best effort: the client may have disconnected.
                _ = write_line(&mut stream, &busy());
            } else if stream.set_nonblocking(true).is_ok() {
                self.client = Some(Client { stream, line: Vec::new() });
            }
        }
    }

    /// Handles all complete request lines received so far.
    fn handle_requests(&mut self, cluster: &mut LocalCluster, messages: &mut Vec<String>) {
        let Some(mut client) = self.client.take() else { return };
        loop {
            while let Some(end) = client.line.iter().position(|&byte| byte == b'\n') {
                let line: Vec<u8> = client.line.drain(..=end).collect();
                let response = match serde_json::from_slice(&line) {
                    Ok(request) => execute(request, cluster, self.ready_timeout, messages),
                    Err(error) => rejected(format!("invalid request: {error}")),
                };
                // Responses are small and psctl reads each one before its next request, so the
                // write fails only for a misbehaving client.
                if write_line(&mut client.stream, &response).is_err() {
                    return;
                }
            }
            let mut buffer = [0; 512];
            match client.stream.read(&mut buffer) {
                Ok(0) => return,
                Ok(_) if client.line.len() > REQUEST_BYTES_MAX => return,
                Ok(count) => client.line.extend(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => return,
            }
        }
        self.client = Some(client);
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        // This fails only if the file is already gone.
        _ = std::fs::remove_file(&self.path);
    }
}

type Json = serde_json::Value;

fn execute(
    request: Request,
    cluster: &mut LocalCluster,
    ready_timeout: Duration,
    messages: &mut Vec<String>,
) -> Json {
    match request {
        Request::Show {} => success(&ClusterInfo {
            coordinators: cluster.coordinator_addresses(),
            tls_dir: cluster.tls_dir(Role::Operator),
            servers: cluster.servers.iter().map(Server::from).collect(),
        }),
        Request::Start {} => match cluster.add_server(ready_timeout) {
            Ok(server) => {
                messages.push(format!("{} started", server.name()));
                success(&Server::from(server))
            }
            Err(error) => rejected(error.to_string()),
        },
        Request::Stop { server } => match cluster.remove_server(&server, STOP_TIMEOUT) {
            Ok(()) => {
                messages.push(format!("{server} stopped"));
                success(&())
            }
            Err(error) => rejected(error.to_string()),
        },
    }
}

fn success(value: &impl Serialize) -> Json {
    serde_json::to_value(Response::Done(value)).unwrap_or_else(|error| rejected(error.to_string()))
}

fn rejected(problem: String) -> Json {
    serde_json::json!({ "rejected": problem })
}

fn busy() -> Json {
    rejected("another psctl is scaling this cluster; wait for it to finish or stop it".into())
}

fn write_line(stream: &mut UnixStream, value: &impl Serialize) -> io::Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(value)?).as_bytes())
}

fn listener(dir: &Path) -> io::Result<UnixListener> {
    let listener = platform().listen_in(dir, SOCKET)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// The client side of the control socket. No other client can scale the cluster while it is
/// connected.
#[derive(Debug)]
pub struct ControlClient {
    stream: BufReader<UnixStream>,
    dir: PathBuf,
}

impl ControlClient {
    /// Connects to the cluster in `dir`. `timeout` applies to each response.
    ///
    /// # Errors
    /// Fails if no cluster runs in `dir`, or if it was killed.
    pub fn connect(dir: &Path, timeout: Duration) -> Result<Self, Error> {
        let stream = platform().connect_in(dir, SOCKET).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => {
                Error::NoCluster { dir: dir.to_owned() }
            }
            ErrorKind::ConnectionRefused => Error::ClusterKilled { dir: dir.to_owned() },
            _ => Error::io(format!("cannot connect to {}", dir.join(SOCKET).display()))(error),
        })?;
        stream
            .set_read_timeout(Some(timeout))
            .map_err(Error::io("cannot set the socket timeout"))?;
        Ok(Self { stream: BufReader::new(stream), dir: dir.to_owned() })
    }

    /// Returns the cluster's coordinators and servers.
    ///
    /// # Errors
    /// Fails if `psctl local` has exited or is serving another client.
    pub fn show(&mut self) -> Result<ClusterInfo, Error> {
        self.call(&Request::Show {})
    }

    /// Starts another server and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the server does not become ready, in which case it is killed.
    pub fn start(&mut self) -> Result<Server, Error> {
        self.call(&Request::Start {})
    }

    /// Stops a server with SIGTERM.
    ///
    /// # Errors
    /// Fails if there is no such server, or if it had to be killed.
    pub fn stop(&mut self, server: &str) -> Result<(), Error> {
        self.call(&Request::Stop { server: server.to_owned() })
    }

    fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Error> {
        // A rejected client's write may fail on the closed connection, but the reason can still be
        // read.
        let sent = write_line(self.stream.get_mut(), request);
        let mut line = String::new();
        let read = (&mut self.stream).take(RESPONSE_BYTES_MAX).read_line(&mut line);
        match sent.and(read).map_err(|error| error.kind()) {
            _ if line.ends_with('\n') => {}
            Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return Err(Error::OwnerUnresponsive { dir: self.dir.clone() });
            }
            _ => return Err(Error::OwnerExited { dir: self.dir.clone() }),
        }
        match serde_json::from_str(&line) {
            Ok(Response::Done(value)) => Ok(value),
            Ok(Response::Rejected(problem)) => Err(Error::Rejected(problem)),
            Err(error) => Err(Error::io("cannot parse the control response")(error)),
        }
    }
}

impl Drop for ControlClient {
    fn drop(&mut self) {
        // Shut down explicitly: a child that is between fork and exec also has the socket open.
        _ = self.stream.get_ref().shutdown(Shutdown::Both);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::tests::empty;

    /// Runs `client` on another thread while serving its requests.
    fn serve_while<T: Send>(
        control: &mut Control,
        cluster: &mut LocalCluster,
        client: impl FnOnce() -> T + Send,
    ) -> T {
        std::thread::scope(|scope| {
            let client_thread = scope.spawn(client);
            while !client_thread.is_finished() {
                control.serve(cluster);
                std::thread::sleep(Duration::from_millis(1));
            }
            client_thread.join().expect("no panic")
        })
    }

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn socket_is_private_exclusive_and_works_with_long_paths() {
        let root = tempfile::tempdir().expect("directory");
        let dir = root.path().join("x".repeat(200));
        let mut cluster = empty(&dir);
        let mut control = Control::open(&cluster, TIMEOUT).expect("listens");
        let socket = dir.join(SOCKET);
        let mode = socket.metadata().expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut duplicate = None;
        serve_while(&mut control, &mut cluster, || {
            let mut first = ControlClient::connect(&dir, TIMEOUT).expect("connects");
            assert!(first.show().expect("answered").servers.is_empty());
            let second = ControlClient::connect(&dir, TIMEOUT).expect("connects").show();
            assert!(second.expect_err("busy").to_string().contains("another psctl"));
            let missing = first.stop("ps-9").expect_err("no such server").to_string();
            assert!(missing.contains("ps-9"), "{missing}");
            let missing = first.start().expect_err("no binary").to_string();
            assert!(missing.contains("downpour-ps"), "{missing}");
            duplicate = Some(
                first
                    .stream
                    .get_ref()
                    .try_clone()
                    .expect("duplicate the socket, as a forked child would"),
            );
        });
        let after = || ControlClient::connect(&dir, TIMEOUT).expect("connects").show();
        serve_while(&mut control, &mut cluster, after).expect("the first client has disconnected");
        drop(duplicate);
        drop(control);
        assert!(!socket.exists());
        assert!(matches!(ControlClient::connect(&dir, TIMEOUT), Err(Error::NoCluster { .. })));
    }

    #[test]
    fn invalid_requests_are_rejected_and_endless_ones_dropped() {
        let root = tempfile::tempdir().expect("directory");
        let dir = root.path().join("cluster");
        let mut cluster = empty(&dir);
        let mut control = Control::open(&cluster, TIMEOUT).expect("listens");
        let raw = |bytes: &[u8]| {
            let mut stream = UnixStream::connect(dir.join(SOCKET)).expect("connects");
            // The write fails if the server closes the connection first.
            _ = stream.write_all(bytes);
            let mut response = String::new();
            _ = BufReader::new(&stream).read_line(&mut response);
            // Another test may fork now, and its child would briefly keep the socket open.
            _ = stream.shutdown(Shutdown::Both);
            response
        };
        for bad in ["{}", "null", "{\"do\":\"stop\"}", "{\"do\":\"show\",\"more\":1}", "\u{0}"] {
            let response =
                serve_while(&mut control, &mut cluster, || raw(format!("{bad}\n").as_bytes()));
            assert!(response.starts_with("{\"rejected\":\"invalid request"), "{bad}: {response}");
        }
        let endless = serve_while(&mut control, &mut cluster, || raw(&vec![b'x'; 1 << 20]));
        assert_eq!(endless, "");
    }

    #[test]
    fn stale_socket_is_distinguished_from_no_cluster() {
        let dir = tempfile::tempdir().expect("directory");
        // Close the socket but leave its file.
        drop(listener(dir.path()).expect("listens"));
        let error = ControlClient::connect(dir.path(), TIMEOUT).expect_err("no listener");
        assert!(matches!(error, Error::ClusterKilled { .. }), "{error}");
        assert!(matches!(
            ControlClient::connect(&dir.path().join("none"), TIMEOUT),
            Err(Error::NoCluster { .. })
        ));
    }
}
