//! A blocking client for the few JSON requests to a schema registry or an Iceberg catalog.

use std::time::Duration;

use downpour_features::{Error, Result};
use percent_encoding::percent_decode_str;
use reqwest::StatusCode;
use reqwest::blocking::Client;
use serde_json::Value;
use url::Url;

use crate::source::bucket::describe;

pub(crate) struct Service {
    /// The base URL without its credentials, so that messages can show it.
    pub(crate) url: Url,
    /// A bearer token.
    pub(crate) token: Option<String>,
    login: Option<(String, String)>,
    /// What the service is, such as "schema registry".
    kind: &'static str,
    timeout: Duration,
}

impl Service {
    /// Returns `None` unless `url` is an HTTP URL. It may have a user and a password.
    pub(crate) fn new(kind: &'static str, url: &str, timeout: Duration) -> Option<Self> {
        let mut url =
            Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
        // An unescaped `/`, `?` or `#` in a password would move the rest of it out of the login.
        if url[url::Position::BeforePath..].contains('@') {
            return None;
        }
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = (decode(url.username()), decode(url.password().unwrap_or_default()));
        let login = Some(login).filter(|(user, _)| !user.is_empty());
        url.set_username("").and_then(|()| url.set_password(None)).ok()?;
        Some(Self { url, token: None, login, kind, timeout })
    }

    /// Appends path segments to the base URL, and escapes them.
    pub(crate) fn endpoint(&self, segments: &[&str]) -> Url {
        let mut url = self.url.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty().extend(segments);
        }
        url
    }

    /// Gets `url`, or posts `form` to it. The body of the answer is null unless it is JSON.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if there is no answer, or one that asks to try again.
    pub(crate) fn request(&self, url: Url, form: Option<String>) -> Result<(StatusCode, Value)> {
        // The blocking client must not run on a thread of the caller's runtime.
        let sent = std::thread::scope(|scope| scope.spawn(|| self.send(url, form)).join());
        let cause = match sent.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok((status, _)) if downpour_store::is_temporary(status) => status.to_string(),
            Ok(answer) => return Ok(answer),
            Err(error) => describe(&error.without_url()),
        };
        let reason = format!("the {} is unavailable ({cause})", self.kind);
        Err(Error::Unavailable { path: self.url.to_string(), reason })
    }

    fn send(&self, url: Url, form: Option<String>) -> reqwest::Result<(StatusCode, Value)> {
        downpour_platform::install_crypto_provider();
        let mut client = Client::builder().timeout(self.timeout);
        if url.scheme() == "http" {
            // The machine may have no certificates.
            client = client.tls_certs_only([]);
        }
        let client = client.build()?;
        let request = match form {
            Some(form) => client
                .post(url)
                .header("content-type", "application/x-www-form-urlencoded")
                .body(form),
            None => client.get(url),
        };
        let request = match (&self.token, &self.login) {
            (Some(token), _) => request.bearer_auth(token),
            (_, Some((user, password))) => request.basic_auth(user, Some(password)),
            _ => request,
        };
        let response = request.send()?;
        Ok((response.status(), serde_json::from_str(&response.text()?).unwrap_or_default()))
    }
}
