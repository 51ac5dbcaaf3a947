//! Runs an S3-compatible server in a child process.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tokio::net::TcpSocket;

use super::python;

/// The environment variable that marks the child process in which the bucket is configured.
const CHILD: &str = "DOWNPOUR_TEST_S3_CHILD";

/// The server process and a socket that reserves its port. The server binds the same port with
/// `SO_REUSEADDR`.
struct Server(Child, TcpSocket);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(path: &str) -> Server {
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = reserved.local_addr().unwrap().port();
    let mut server = Command::new("python3");
    server.args(["-m", "moto.server", "-H", "127.0.0.1", "-p", &port.to_string()]);
    server.env("PYTHONPATH", path).stdout(Stdio::null()).stderr(Stdio::null());
    let server = Server(server.spawn().unwrap(), reserved);
    let deadline = Instant::now() + Duration::from_secs(60);
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(Instant::now() < deadline, "the S3 server did not start");
        std::thread::sleep(Duration::from_millis(50));
    }
    server
}

/// Runs `test` with the environment configured for an empty bucket named `models`. A test cannot
/// safely change its own environment, so the calling test is rerun in a child process.
pub(crate) fn with_bucket(test: impl FnOnce()) {
    if std::env::var_os(CHILD).is_some() {
        return test();
    }
    let Some(path) = python() else { return };
    let server = start(&path);
    let endpoint = format!("http://{}", server.1.local_addr().unwrap());
    let bucket = r#"
import boto3, sys
boto3.client("s3", endpoint_url=sys.argv[1], region_name="us-east-1").create_bucket(Bucket="models")
"#;
    let environment = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];
    let mut create = Command::new("python3");
    create.args(["-c", bucket, &endpoint]).env("PYTHONPATH", &path).envs(environment);
    assert!(create.status().unwrap().success());
    let mut child = Command::new(std::env::current_exe().unwrap());
    let thread = std::thread::current();
    let name = thread.name().expect("the test harness names a thread after its test");
    child.args(["--exact", name, "--include-ignored", "--nocapture"]);
    child.envs(environment).env("AWS_REGION", "us-east-1").env("AWS_ENDPOINT", &endpoint);
    child.env("AWS_ALLOW_HTTP", "true").env(CHILD, "1");
    let output = child.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "no test named {name}");
}
