//! HTTP requests to the readiness and metrics endpoints of a process.

use std::time::Duration;

use anyhow::anyhow;
use reqwest::{Client, StatusCode};

/// Timeout for connecting and for each read.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a readiness probe to `path`. The error contains the reasons that the process gave.
pub(super) fn ready(http: &str, path: &str) -> Result<(), String> {
    match get(http, path).map_err(|error| format!("{http}: {}", error.root_cause()))? {
        (StatusCode::OK, _) => Ok(()),
        (StatusCode::SERVICE_UNAVAILABLE, body) => Err(body.trim().replace('\n', ", ")),
        (status, _) => Err(format!("unexpected response from {http}: {status}")),
    }
}

/// Sends `GET path` and returns the status and the body. Blocks the calling thread.
pub(super) fn get(http: &str, path: &str) -> anyhow::Result<(StatusCode, String)> {
    downpour_platform::install_crypto_provider();
    let request = async {
        // An empty list of certificates avoids loading those of the system.
        let client = Client::builder().tls_certs_only([]).no_proxy();
        let client = client.connect_timeout(TIMEOUT).read_timeout(TIMEOUT).build()?;
        let response = client.get(format!("http://{http}{path}")).send().await?;
        anyhow::Ok((response.status(), response.text().await?))
    };
    // The caller may be inside a tokio runtime, where another runtime cannot block.
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request);
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    result.unwrap_or_else(|_| Err(anyhow!("the request thread panicked")))
}
