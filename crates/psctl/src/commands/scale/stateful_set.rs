//! Reads and sets the size of a StatefulSet through its `scale` subresource, using the pod's
//! service account.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use reqwest::{Certificate, Client, Method, Url};
use serde::Deserialize;

use super::Args;
use crate::cli::Exit;

/// Timeout for one API server request.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on the response size. A scale object or an error takes a few hundred bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A client for the `scale` subresource of one StatefulSet.
pub(super) struct StatefulSet {
    client: Client,
    scale: Url,
    /// Path of the token file, which is read for every request because tokens rotate. `None` if a
    /// proxy authenticates.
    token: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Scale {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    /// The API server omits this field when it is 0.
    #[serde(default)]
    replicas: u32,
}

/// The body of an API server error response.
#[derive(Default, Deserialize)]
struct ApiError {
    #[serde(default)]
    message: String,
}

impl StatefulSet {
    pub(super) fn find(args: &Args) -> anyhow::Result<Self> {
        let server = match &args.api_server {
            Some(server) => server.clone(),
            None => in_cluster()?,
        };
        let mut scale = Url::parse(&server)
            .map_err(|error| Exit::Usage(format!("--api-server {server}: {error}")))?;
        let loopback = matches!(scale.host_str(), Some("127.0.0.1" | "[::1]" | "localhost"));
        let encrypted = scale.scheme() == "https";
        if !(encrypted || scale.scheme() == "http" && loopback) {
            return Err(Exit::Usage(format!(
                "--api-server {server}: https is required, except for http on loopback"
            ))
            .into());
        }
        ensure!(
            !encrypted || args.service_account.join("token").exists(),
            "cannot resize the StatefulSet, because there is no service account token in {}; run \
             this command in the pod that has one: `kubectl exec downpour-psctl-0 -- psctl scale \
             ps {} --yes`",
            args.service_account.display(),
            args.count
        );
        let namespace = match &args.namespace {
            Some(namespace) => namespace.clone(),
            None => read(&args.service_account, "namespace")
                .context("--namespace is required outside a pod")?,
        };
        let path = [
            "apis",
            "apps",
            "v1",
            "namespaces",
            namespace.trim(),
            "statefulsets",
            args.stateful_set(),
            "scale",
        ];
        scale
            .path_segments_mut()
            .map_err(|()| Exit::Usage(format!("--api-server {server} is not a valid server URL")))?
            .pop_if_empty()
            .extend(path);
        downpour_platform::install_crypto_provider();
        let mut client = Client::builder().timeout(CALL_TIMEOUT).no_proxy();
        if encrypted {
            let authority = read(&args.service_account, "ca.crt")?;
            let authority = Certificate::from_pem_bundle(authority.as_bytes())
                .context("cannot parse the service account's ca.crt")?;
            client = client.tls_certs_only(authority);
        }
        let token = encrypted.then(|| args.service_account.join("token"));
        Ok(StatefulSet {
            client: client.build().context("cannot create the HTTP client")?,
            scale,
            token,
        })
    }

    pub(super) async fn replicas(&self) -> anyhow::Result<u32> {
        self.call(Method::GET, None).await
    }

    pub(super) async fn set_replicas(&self, count: u32) -> anyhow::Result<()> {
        let body = format!("{{\"spec\":{{\"replicas\":{count}}}}}");
        let actual = self.call(Method::PATCH, Some(body)).await?;
        ensure!(
            actual == count,
            "the API server set the StatefulSet to {actual} replicas instead of {count}"
        );
        Ok(())
    }

    async fn call(&self, method: Method, body: Option<String>) -> anyhow::Result<u32> {
        let operation = format!("{method} {}", self.scale);
        let mut request = self.client.request(method, self.scale.clone());
        if let Some(token) = &self.token {
            let token = std::fs::read_to_string(token)
                .with_context(|| format!("cannot read {}", token.display()))?;
            request = request.bearer_auth(token.trim());
        }
        if let Some(body) = body {
            request = request.header("content-type", "application/merge-patch+json").body(body);
        }
        let mut response = request.send().await.with_context(|| operation.clone())?;
        let status = response.status();
        let mut text = Vec::new();
        while let Some(chunk) = response.chunk().await.with_context(|| operation.clone())? {
            ensure!(
                text.len() + chunk.len() <= RESPONSE_BYTES_MAX,
                "{operation}: the response is too large"
            );
            text.extend_from_slice(&chunk);
        }
        if !status.is_success() {
            let api_error: ApiError = serde_json::from_slice(&text).unwrap_or_default();
            bail!("{operation}: {status}: {}", api_error.message);
        }
        let scale: Scale = serde_json::from_slice(&text)
            .with_context(|| format!("{operation}: the response is not a Scale object"))?;
        Ok(scale.spec.replicas)
    }
}

fn read(dir: &Path, name: &str) -> anyhow::Result<String> {
    let path = dir.join(name);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns the API server URL from the environment variables that Kubernetes sets in every pod.
fn in_cluster() -> anyhow::Result<String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    match (variable("KUBERNETES_SERVICE_HOST"), variable("KUBERNETES_SERVICE_PORT")) {
        (Some(host), Some(port)) if host.contains(':') => Ok(format!("https://[{host}]:{port}")),
        (Some(host), Some(port)) => Ok(format!("https://{host}:{port}")),
        _ => Err(Exit::Usage(
            "no cluster to scale: for `psctl local`, pass --dir or set DOWNPOUR_LOCAL; for \
             Kubernetes, run inside a pod or pass --api-server (for example http://127.0.0.1:8001 \
             with `kubectl proxy`)"
                .into(),
        )
        .into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn find(server: &str, account: &Path) -> anyhow::Result<StatefulSet> {
        let account = account.to_str().expect("UTF-8");
        let words = ["scale", "3", "--api-server", server, "--service-account", account];
        StatefulSet::find(&Cli::try_parse_from(words).expect("valid").args)
    }

    #[test]
    fn token_is_sent_only_over_https() {
        let account = tempfile::tempdir().expect("a directory");
        std::fs::write(account.path().join("namespace"), "training\n").expect("write");
        let proxied = find("http://127.0.0.1:8001", account.path()).expect("loopback");
        assert!(proxied.token.is_none());
        let scale = "/apis/apps/v1/namespaces/training/statefulsets/downpour-ps/scale";
        assert_eq!(proxied.scale.path(), scale);
        for server in ["http://10.0.0.1:8001", "http://127.0.0.1.example", "ftp://127.0.0.1", "?"] {
            let error = find(server, account.path()).err().expect(server);
            assert!(matches!(error.downcast_ref(), Some(Exit::Usage(_))), "{server}: {error:#}");
        }
        let error = find("https://10.0.0.1", account.path()).err().expect("no token");
        assert!(error.to_string().contains("kubectl exec downpour-psctl-0"), "{error:#}");
        std::fs::write(account.path().join("token"), "secret\n").expect("write");
        let error = find("https://10.0.0.1", account.path()).err().expect("no CA certificate");
        assert!(format!("{error:#}").contains("ca.crt"), "{error:#}");
    }
}
