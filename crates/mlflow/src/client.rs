//! The HTTP client: authentication, errors, experiments, runs and artifacts.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::time::Duration;

use downpour_checkpoint::store::{Access, Location, Store};
use futures::future::BoxFuture;
use reqwest::{Body, Certificate, Method, RequestBuilder, StatusCode, Url};
use serde_json::{Value, json};

use crate::RunLink;

/// The run tag that holds the value of [`RunLink::key`].
pub const KEY_TAG: &str = "downpour.key";
/// The run tag that holds the job's name.
pub const JOB_TAG: &str = "downpour.job";

const TIMEOUT: Duration = Duration::from_secs(30);
/// An upload gets one more second for each of this many bytes.
const UPLOAD_BYTES_PER_S_MIN: u64 = 256 << 10;
const CHUNK_BYTES: u64 = 1 << 20;
const NOT_FOUND: &str = "RESOURCE_DOES_NOT_EXIST";

/// A failed request, or an invalid configuration.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// MLflow's `error_code`, or empty if MLflow did not answer. The HTTP status says less, because
    /// it is 400 for most errors.
    pub code: String,
    message: String,
}

impl Error {
    pub(crate) fn new(message: String) -> Self {
        Self { code: String::new(), message }
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A run that is not deleted.
#[derive(Clone, Debug)]
pub struct Run {
    /// The run's ID.
    pub id: String,
    /// The ID of the run's experiment.
    pub experiment: String,
    /// The run's artifact location.
    pub artifacts: String,
    /// The parameters, by name.
    pub params: BTreeMap<String, String>,
    /// The tags, by name.
    pub tags: BTreeMap<String, String>,
    /// The highest step of each metric.
    pub steps: BTreeMap<String, u64>,
}

impl Run {
    /// Parses the `run` of a response. Returns `None` if there is none, or if it is deleted.
    #[must_use]
    pub fn parse(run: &Value) -> Option<Self> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let list = |name: &str| run["data"][name].as_array().into_iter().flatten();
        let pairs =
            |name| list(name).map(|pair| (text(&pair["key"]), text(&pair["value"]))).collect();
        let step = |metric: &Value| (text(&metric["key"]), metric["step"].as_u64().unwrap_or(0));
        let info = &run["info"];
        (info["lifecycle_stage"] == "active").then(|| Self {
            id: text(&info["run_id"]),
            experiment: text(&info["experiment_id"]),
            artifacts: text(&info["artifact_uri"]),
            params: pairs("params"),
            tags: pairs("tags"),
            steps: list("metrics").map(step).collect(),
        })
    }
}

/// A connection to the server at `MLFLOW_TRACKING_URI`.
pub struct Client {
    http: reqwest::Client,
    /// The server's URL, without credentials.
    url: Url,
    /// The user name and the password.
    login: Option<(String, String)>,
    env: BTreeMap<String, String>,
}

impl Client {
    /// Returns the environment variables that are not empty, if `MLFLOW_TRACKING_URI` is one.
    #[must_use]
    pub fn environment() -> Option<BTreeMap<String, String>> {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((
                name.into_string().ok()?,
                value.into_string().ok().filter(|text| !text.is_empty())?,
            ))
        };
        let env: BTreeMap<_, _> = std::env::vars_os().filter_map(text).collect();
        env.contains_key("MLFLOW_TRACKING_URI").then_some(env)
    }

    /// Creates a client from the result of [`Client::environment`]. Sends no request.
    ///
    /// # Errors
    /// Fails if the URI is not that of a server, or if the certificates cannot be loaded.
    pub fn new(env: BTreeMap<String, String>) -> Result<Self> {
        let get = |name: &str| env.get(&format!("MLFLOW_TRACKING_{name}")).cloned();
        let url = Url::parse(&get("URI").unwrap_or_default()).ok();
        let Some(mut url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
            // The value is not shown, because a database URI may contain a password.
            return Err(Error::new(
                "MLFLOW_TRACKING_URI must start with http:// or https://; for a directory or a \
                 database, run `mlflow server --backend-store-uri URI` and use its address"
                    .into(),
            ));
        };
        let decode =
            |text| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
        let in_url = url.password().map(|password| (decode(url.username()), decode(password)));
        let login = get("USERNAME").zip(get("PASSWORD")).or(in_url);
        _ = (url.set_username(""), url.set_password(None));
        downpour_platform::install_crypto_provider();
        let mut http = reqwest::Client::builder().timeout(TIMEOUT);
        if let Some(path) = get("SERVER_CERT_PATH") {
            let pem = std::fs::read(&path).map_err(|error| error.to_string());
            let roots = pem.and_then(|pem| Certificate::from_pem_bundle(&pem).map_err(causes));
            http = http.tls_certs_only(roots.map_err(|problem| {
                Error::new(format!(
                    "cannot read MLFLOW_TRACKING_SERVER_CERT_PATH {path}: {problem}"
                ))
            })?);
        } else if url.scheme() == "http" {
            // The machine may have no certificates.
            http = http.tls_certs_only([]);
        }
        let insecure =
            get("INSECURE_TLS").is_some_and(|value| value == "1" || value.to_lowercase() == "true");
        let http = http.tls_danger_accept_invalid_certs(insecure).build();
        let http = http.map_err(|error| Error::new(format!("{url}: {}", causes(error))))?;
        Ok(Self { http, url, login, env })
    }

    /// Returns the value of an environment variable, unless it is empty.
    #[must_use]
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.env.get(name).map(String::as_str)
    }

    /// Returns the server's URL, without credentials and without a trailing slash.
    #[must_use]
    pub fn url(&self) -> &str {
        self.url.as_str().trim_end_matches('/')
    }

    /// Sends `GET /api/2.0/mlflow/PATH`. Returns null if the object does not exist.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request.
    pub(crate) async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value> {
        let mut url = self.endpoint(&["mlflow", path]);
        url.query_pairs_mut().extend_pairs(query);
        match self.send(self.request(Method::GET, url)).await {
            Err(error) if error.code == NOT_FOUND => Ok(Value::Null),
            answer => answer,
        }
    }

    /// Sends `body` to `/api/2.0/mlflow/PATH`.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request.
    pub(crate) async fn call(&self, method: Method, path: &str, body: Value) -> Result<Value> {
        let request = self.request(method, self.endpoint(&["mlflow", path]));
        self.send(request.header("content-type", "application/json").body(body.to_string())).await
    }

    /// Sends `POST /api/2.0/mlflow/PATH`.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request.
    pub fn post<'a>(&'a self, path: &'a str, body: Value) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move { self.call(Method::POST, path, body).await })
    }

    /// Returns the ID of the experiment that `MLFLOW_EXPERIMENT_ID` or `MLFLOW_EXPERIMENT_NAME`
    /// selects, or else of the default one. Creates an experiment whose name is new.
    ///
    /// # Errors
    /// Fails if a request fails, or if the experiment is deleted or its ID is unknown.
    pub fn experiment(&self) -> BoxFuture<'_, Result<String>> {
        Box::pin(async move {
            let id = self.setting("MLFLOW_EXPERIMENT_ID");
            let name = self.setting("MLFLOW_EXPERIMENT_NAME").filter(|_| id.is_none());
            let (path, query) = match name {
                Some(name) => ("experiments/get-by-name", [("experiment_name", name)]),
                None => ("experiments/get", [("experiment_id", id.unwrap_or("0"))]),
            };
            let mut found = self.get(path, &query).await?;
            if let (Value::Null, Some(name)) = (&found, name) {
                let created = self.post("experiments/create", json!({"name": name})).await;
                // Another worker may have created it in the meantime.
                found = self.get(path, &query).await?;
                if found.is_null() {
                    created?;
                }
            }
            let found = &found["experiment"];
            let shown = query[0].1;
            let problem = match found["experiment_id"].as_str() {
                Some(id) if found["lifecycle_stage"] != "deleted" => return Ok(id.into()),
                Some(_) => {
                    "is deleted; restore it with `mlflow experiments restore`, or choose another"
                }
                None => "does not exist; check MLFLOW_EXPERIMENT_ID",
            };
            Err(Error::new(format!("experiment {shown:?} at {} {problem}", self.url())))
        })
    }

    /// Returns the run with this ID, unless it does not exist or is deleted.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request.
    pub fn run<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Option<Run>>> {
        Box::pin(
            async move { Ok(Run::parse(&self.get("runs/get", &[("run_id", id)]).await?["run"])) },
        )
    }

    /// Returns the run of the job with this name and these properties, if it has one on this
    /// server. A job that was restored under another name does not have the run of the original.
    ///
    /// # Errors
    /// Fails as [`Client::experiment`] does.
    pub fn run_of_job<'a>(
        &'a self,
        job: &'a str,
        properties: &'a BTreeMap<String, String>,
    ) -> BoxFuture<'a, Result<Option<Run>>> {
        Box::pin(async move {
            let is_own = |run: &Run| run.tags.get(JOB_TAG).is_none_or(|name| name == job);
            let Some(RunLink { key, run }) = RunLink::of(properties) else { return Ok(None) };
            if let Some(id) = run
                && let Some(run) = self.run(&id).await?.filter(is_own)
            {
                return Ok(Some(run));
            }
            let search = json!({
                "experiment_ids": [self.experiment().await?],
                "filter": format!("tags.`{KEY_TAG}` = '{key}' and tags.`{JOB_TAG}` = '{job}'"),
                "order_by": ["attributes.start_time"], "max_results": 1,
            });
            Ok(Run::parse(&self.post("runs/search", search).await?["runs"][0]))
        })
    }

    /// Checks that [`Client::upload`] supports the artifact location `root`.
    ///
    /// # Errors
    /// Fails with a message that names the supported locations.
    pub(crate) fn check_artifact_root(&self, root: &str) -> Result<()> {
        self.destination(root).map(drop)
    }

    /// Returns true if the artifact location `root` is a directory.
    #[must_use]
    pub(crate) fn is_local(root: &str) -> bool {
        root.starts_with('/') || root.starts_with("file:")
    }

    /// Writes `text` to the file `name` in the artifact location `root`.
    ///
    /// # Errors
    /// Fails if the location is not supported or the upload fails.
    pub fn upload_text<'a>(
        &'a self,
        root: &'a str,
        name: &'a str,
        text: String,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.upload(root, name, text.len() as u64, Box::new(Cursor::new(text))).await
        })
    }

    /// Streams `content`, which has `bytes` bytes, to the file `name` in the artifact location
    /// `root`.
    ///
    /// # Errors
    /// Fails if the location is not supported or the upload fails.
    pub(crate) async fn upload(
        &self,
        root: &str,
        name: &str,
        bytes: u64,
        mut content: Box<dyn Read + Send>,
    ) -> Result<()> {
        let mut url = match self.destination(root)? {
            Destination::Http(url) => url,
            Destination::Store(uri) => {
                let failed = |error| Error::new(format!("cannot write an artifact: {error}"));
                let store = Store::open(&uri, Access::Write).map_err(failed)?;
                return store.create(name, bytes, content).await.map(drop).map_err(failed);
            }
        };
        append(&mut url, &[name]);
        let chunks = std::iter::from_fn(move || -> Option<io::Result<Vec<u8>>> {
            let mut chunk = Vec::new();
            match content.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk) {
                Ok(0) => None,
                read => Some(read.map(|_| chunk)),
            }
        });
        let request = (self.request(Method::PUT, url).header("content-length", bytes))
            .timeout(TIMEOUT * 4 + Duration::from_secs(bytes / UPLOAD_BYTES_PER_S_MIN))
            .body(Body::wrap_stream(futures::stream::iter(chunks)));
        self.send(request).await.map(drop)
    }

    fn destination(&self, root: &str) -> Result<Destination> {
        let is_set = |name: &&str| self.setting(name).is_some();
        let has_endpoint = ["AWS_ENDPOINT", "AWS_ENDPOINT_URL"].iter().any(is_set);
        let store = |text: &str| Some(Destination::Store(Location::parse(text).ok()?.uri().into()));
        let url = Url::parse(root).ok();
        let found = match url.as_ref().map(|url| (url.scheme(), url)) {
            Some(("mlflow-artifacts", url)) => {
                let mut proxy = self.endpoint(&["mlflow-artifacts/artifacts", url.path()]);
                if url.has_host() {
                    _ = (proxy.set_host(url.host_str()), proxy.set_port(url.port()));
                }
                Some(Destination::Http(proxy))
            }
            Some(("http" | "https", url)) => Some(Destination::Http(url.clone())),
            Some(("s3", _)) if is_set(&"MLFLOW_S3_ENDPOINT_URL") && !has_endpoint => {
                let fix = "set AWS_ENDPOINT to the value of MLFLOW_S3_ENDPOINT_URL";
                return Err(Error::new(format!("to write artifacts to {root}, {fix}")));
            }
            Some(("s3", _)) => store(root),
            // Unlike Downpour, MLflow escapes the special characters of a `file:` URI.
            Some(("file", url)) => url.to_file_path().ok().and_then(|dir| store(dir.to_str()?)),
            _ => store(root).filter(|_| Self::is_local(root)),
        };
        found.ok_or_else(|| {
            Error::new(format!(
                "cannot write artifacts to {root}: only mlflow-artifacts:, s3:// and absolute \
                 directories are supported; run `mlflow server --artifacts-destination URI`, so \
                 that the server stores them, and use a new experiment"
            ))
        })
    }

    fn endpoint(&self, paths: &[&str]) -> Url {
        let mut url = self.url.clone();
        append(&mut url, &[&["api/2.0"], paths].concat());
        url
    }

    fn request(&self, method: Method, url: Url) -> RequestBuilder {
        let mut request = self.http.request(method, url);
        if let Some(workspace) = self.setting("MLFLOW_WORKSPACE") {
            request = request.header("X-MLFLOW-WORKSPACE", workspace.trim());
        }
        match (&self.login, self.setting("MLFLOW_TRACKING_TOKEN")) {
            (Some((user, password)), _) => request.basic_auth(user, Some(password)),
            (None, Some(token)) => request.bearer_auth(token),
            (None, None) => request,
        }
    }

    async fn send(&self, request: RequestBuilder) -> Result<Value> {
        let failed = |error: reqwest::Error| {
            Error::new(format!("cannot reach {}: {}", self.url(), causes(error.without_url())))
        };
        let response = request.send().await.map_err(failed)?;
        let status = response.status();
        parse_response(self.url(), status, &response.text().await.map_err(failed)?)
    }
}

#[derive(Debug, PartialEq)]
enum Destination {
    Http(Url),
    /// The URI of a [`Store`].
    Store(String),
}

fn append(url: &mut Url, paths: &[&str]) {
    if let Ok(mut segments) = url.path_segments_mut() {
        let parts = paths.iter().flat_map(|path| path.split('/'));
        segments.pop_if_empty().extend(parts.filter(|part| !part.is_empty()));
    }
}

fn causes(error: reqwest::Error) -> String {
    let all = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    Vec::from_iter(all.map(ToString::to_string)).join(": ")
}

fn parse_response(server: &str, status: StatusCode, body: &str) -> Result<Value> {
    let answer: Value = serde_json::from_str(body).unwrap_or_default();
    if status.is_success() && (answer.is_object() || body.is_empty()) {
        return Ok(answer);
    }
    let hint = match status {
        _ if body.contains("Invalid Host header") => {
            "; add this host, with its port, to `mlflow server --allowed-hosts`"
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "; check MLFLOW_TRACKING_TOKEN, or MLFLOW_TRACKING_USERNAME and \
             MLFLOW_TRACKING_PASSWORD"
        }
        _ if answer.is_null() && !status.is_server_error() => {
            "; check that MLFLOW_TRACKING_URI is the address of an MLflow server"
        }
        _ => "",
    };
    let words = Vec::from_iter(answer["message"].as_str().unwrap_or(body).split_whitespace());
    let text: String = words.join(" ").chars().take(300).collect();
    let code = answer["error_code"].as_str().unwrap_or_default().into();
    Err(Error { code, message: format!("{server} answered {status}: {text}{hint}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(uri: &str, more: &[(&str, &str)]) -> Result<Client> {
        let all = [&[("MLFLOW_TRACKING_URI", uri)], more].concat();
        Client::new(all.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }

    #[test]
    fn only_a_server_uri_is_accepted() {
        for uri in ["sqlite:///mlflow.db", "./mlruns", "databricks", "mysql://me:secret@db/x"] {
            let message = client(uri, &[]).err().unwrap().to_string();
            assert!(message.contains("mlflow server") && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn credentials_are_sent_but_not_shown() {
        let header = |uri, more| {
            let client = client(uri, more).unwrap();
            assert_eq!(client.url(), "http://host/prefix");
            let request = client.request(Method::GET, client.endpoint(&["a/b"])).build().unwrap();
            assert_eq!(request.url().as_str(), "http://host/prefix/api/2.0/a/b");
            request.headers()["authorization"].to_str().unwrap().to_owned()
        };
        let login = [("MLFLOW_TRACKING_USERNAME", "a"), ("MLFLOW_TRACKING_PASSWORD", "@")];
        assert_eq!(header("http://host/prefix/", &login), "Basic YTpA");
        assert_eq!(header("http://a:%40@host/prefix", &[]), "Basic YTpA");
        assert_eq!(header("http://host/prefix", &[("MLFLOW_TRACKING_TOKEN", "t")]), "Bearer t");
    }

    #[test]
    fn artifact_locations_are_resolved_or_refused() {
        let plain = client("http://host:5000", &[]).unwrap();
        let resolved = |root| match plain.destination(root).unwrap() {
            Destination::Http(url) => url.to_string(),
            Destination::Store(uri) => uri,
        };
        let path = "api/2.0/mlflow-artifacts/artifacts/1/m";
        assert_eq!(resolved("mlflow-artifacts:/1/m"), format!("http://host:5000/{path}"));
        assert_eq!(resolved("mlflow-artifacts://other:1/1/m"), format!("http://other:1/{path}"));
        assert_eq!([resolved("/a b"), resolved("file:///a%20b")], ["file:///a b"; 2]);
        assert_eq!(resolved("s3://bucket/1"), "s3://bucket/1");
        assert!(plain.destination("gs://bucket").is_err() && plain.destination("./runs").is_err());
        let other_s3 = client("http://host", &[("MLFLOW_S3_ENDPOINT_URL", "http://s3")]).unwrap();
        assert!(other_s3.destination("s3://bucket/1").is_err());
    }

    #[test]
    fn errors_have_a_code_or_name_the_fix() {
        let error = |status, body| {
            parse_response("S", StatusCode::from_u16(status).unwrap(), body).unwrap_err()
        };
        let exists = error(400, r#"{"error_code": "RESOURCE_ALREADY_EXISTS", "message": "m"}"#);
        assert_eq!(exists.code, "RESOURCE_ALREADY_EXISTS");
        assert!(error(403, "Invalid Host header").message.contains("--allowed-hosts"));
        assert!(error(401, "").message.contains("MLFLOW_TRACKING_TOKEN"));
        assert!(error(200, "<html>Log in</html>").message.contains("MLFLOW_TRACKING_URI"));
    }
}
