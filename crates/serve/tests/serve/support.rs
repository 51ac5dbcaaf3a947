//! Starts servers, and speaks HTTP/1.1 to them.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use downpour_local::testing::{wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

pub(crate) const INFER: &str = "/v2/models/tiny/infer";
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn command() -> Command {
    Command::new(env!("CARGO_BIN_EXE_downpour-serve"))
}

pub(crate) struct Server {
    child: Child,
    directory: TempDir,
    pub(crate) address: String,
}

impl Server {
    /// Serves the tiny export.
    pub(crate) fn start(flags: &str) -> Self {
        let directory = TempDir::new().unwrap();
        downpour_predict::testing::write_export(&directory.path().join("model"));
        Self::start_in(directory, &format!("--model=model --threads=1 {flags}"))
    }

    pub(crate) fn start_in(directory: TempDir, flags: &str) -> Self {
        let log = std::fs::File::create(directory.path().join("log")).unwrap();
        let mut command = command();
        command.args(["--listen=127.0.0.1:0", "--log-format=json", "--scratch-dir=scratch"]);
        command.args(flags.split_whitespace()).current_dir(directory.path()).stderr(log);
        let mut server =
            Self { child: command.spawn().unwrap(), directory, address: String::new() };
        server.address = server.logged_address("listening for HTTP and gRPC");
        server
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path().join("log")).unwrap()
    }

    pub(crate) fn logged_address(&mut self, message: &str) -> String {
        wait_for("the server listens", || {
            assert!(self.child.try_wait().unwrap().is_none(), "the server exited");
            let log = self.log();
            let line: Value = log.lines().find(|line| line.contains(message))?.parse().ok()?;
            line["address"].as_str().map(Into::into)
        })
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        Client::new(&self.address).call("GET", path, "", b"")
    }

    pub(crate) fn infer(&self, request: &Value) -> Response {
        Client::new(&self.address).infer(request)
    }

    /// Returns the value of a series, whose name is given without `downpour_serve_`.
    pub(crate) fn metric(&self, series: &str) -> Option<f64> {
        let text = self.get("/metrics").text();
        let prefix = format!("downpour_serve_{series} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }

    pub(crate) fn wait_for(&self, series: &str, value: f64) {
        wait_until(&format!("{series} is {value}"), || self.metric(series) == Some(value));
    }

    pub(crate) fn terminate(&self) {
        let kill = format!("kill -TERM {}", self.child.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
    }

    pub(crate) fn exit_status(&mut self) -> ExitStatus {
        wait_for("the server exits", || self.child.try_wait().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

pub(crate) struct Client(pub(crate) BufReader<TcpStream>);

impl Client {
    pub(crate) fn new(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }

    /// Each of the `headers` must end in a line break.
    pub(crate) fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) {
        let length = body.len();
        let head = format!("{method} {path} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n");
        self.write(&[head.as_bytes(), body].concat());
    }

    pub(crate) fn send_infer(&mut self, request: &Value) {
        self.send("POST", INFER, "", request.to_string().as_bytes());
    }

    pub(crate) fn receive(&mut self) -> Response {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(self.0.read_line(&mut head).unwrap(), 0, "the connection is closed");
        }
        let mut response =
            Response { status: head[9..12].parse().unwrap(), head, body: Vec::new() };
        response.body.resize(response.header("content-length").parse().unwrap(), 0);
        self.0.read_exact(&mut response.body).unwrap();
        response
    }

    pub(crate) fn call(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> Response {
        self.send(method, path, headers, body);
        self.receive()
    }

    pub(crate) fn infer(&mut self, request: &Value) -> Response {
        self.send_infer(request);
        self.receive()
    }
}

pub(crate) struct Response {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_logits(&self, expected: &[f32]) {
        assert_eq!(self.status, 200, "{}", self.text());
        let output = &self.json()["outputs"][0];
        assert_eq!(output["shape"], json!([expected.len(), 1]));
        assert_logits(
            &serde_json::from_value::<Vec<f32>>(output["data"].clone()).unwrap(),
            expected,
        );
    }

    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, words: &[&str]) {
        assert_eq!(self.status, status, "{words:?}: {}", self.text());
        let error = self.json()["error"].as_str().unwrap().to_owned();
        assert!(words.iter().all(|word| error.contains(word)), "{words:?}: {error}");
    }
}

#[track_caller]
pub(crate) fn assert_logits(scores: &[f32], logits: &[f32]) {
    let close = |(score, logit): (&f32, &f32)| (score - 1.0 / (1.0 + (-logit).exp())).abs() < 1e-6;
    let equal = scores.len() == logits.len() && scores.iter().zip(logits).all(close);
    assert!(equal, "{scores:?} are not the probabilities of {logits:?}");
}

pub(crate) fn floats(bytes: &[u8]) -> Vec<f32> {
    bytes.as_chunks().0.iter().map(|chunk| f32::from_le_bytes(*chunk)).collect()
}

/// Returns an input with one element of `data` per row.
pub(crate) fn input(name: &str, datatype: &str, data: Value) -> Value {
    let rows = data.as_array().unwrap().len();
    json!({"name": name, "datatype": datatype, "shape": [rows], "data": data})
}

/// Returns a request with `inputs`. The other columns have `rows` missing values.
pub(crate) fn request(rows: usize, inputs: impl IntoIterator<Item = Value>) -> Value {
    let mut inputs = Vec::from_iter(inputs);
    for name in ["user", "tags", "price"] {
        if inputs.iter().all(|input| input["name"] != name) {
            inputs.push(input(name, "BYTES", vec![Value::Null; rows].into()));
        }
    }
    json!({"inputs": inputs})
}

pub(crate) fn user(name: &str) -> Value {
    request(1, [input("user", "BYTES", json!([name]))])
}
