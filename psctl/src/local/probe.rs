//! HTTP readiness probe.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Sends a readiness probe to `path`. The error holds the reasons that the process gave.
pub(super) fn ready(http: &str, path: &str) -> Result<(), String> {
    let response = get(http, path).map_err(|error| format!("{http}: {error}"))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    match head.split_whitespace().nth(1) {
        Some("200") => Ok(()),
        Some("503") => Err(body.trim().replace('\n', ", ")),
        _ => Err(format!(
            "unexpected response from {http}: {:?}",
            head.lines().next().unwrap_or_default()
        )),
    }
}

/// Returns the raw response to `GET path`, including the headers.
pub(super) fn get(http: &str, path: &str) -> std::io::Result<String> {
    let address: SocketAddr = http.parse().map_err(std::io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
