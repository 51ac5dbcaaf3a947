//! What checkpoints, exports and datasets need to reach their storage.
//!
//! [`Location`] parses paths and URIs, [`s3`] connects to an S3-compatible object store, and
//! [`Problem`] turns the errors of `object_store` into short messages that name a fix.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod location;

use std::error::Error;
use std::io::{self, ErrorKind};

use futures::future::BoxFuture;
use http::header::CONTENT_RANGE;
use http::{StatusCode, Uri};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3CopyIfNotExists};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, RetryConfig};

pub use location::{
    BucketPath, InvalidLocation, Location, Place, restore_slashes, strip_file_scheme,
};

/// Creates a client for the bucket `name`. Its credentials, region and endpoint come from the
/// `AWS_*` environment variables. Sends no request.
///
/// # Errors
/// Returns a message if the name or a variable is invalid.
pub fn s3(name: &str, retry: RetryConfig) -> Result<AmazonS3, String> {
    downpour_http::install_crypto_provider();
    let builder = AmazonS3Builder::from_env();
    check_settings(name, &builder)?;
    let builder = builder
        .with_bucket_name(name)
        .with_copy_if_not_exists(S3CopyIfNotExists::Multipart)
        .with_retry(retry)
        .with_http_connector(Connector);
    builder.build().map_err(|error| format!("{error}; check the AWS_* environment variables"))
}

/// Rejects the values on which `object_store` would panic when it signs a request.
fn check_settings(name: &str, builder: &AmazonS3Builder) -> Result<(), String> {
    let is_name = |name: &str| {
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
    };
    let value = |key| builder.get_config_value(&key).unwrap_or_default();
    let is_url = |url: &str| {
        url.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
            && reqwest::Url::parse(url).is_ok()
    };
    if !is_name(name) {
        return Err(format!("{name:?} is not a valid bucket name"));
    }
    if !is_name(&value(AmazonS3ConfigKey::Region)) {
        return Err("AWS_REGION is not a valid region; use a name such as us-east-1".into());
    }
    if let Some(url) = configured_endpoint(builder).filter(|url| !is_url(url)) {
        return Err(format!("AWS_ENDPOINT is {url:?}; set it to a URL such as https://host:9000"));
    }
    for (key, variable) in [
        (AmazonS3ConfigKey::AccessKeyId, "AWS_ACCESS_KEY_ID"),
        (AmazonS3ConfigKey::Token, "AWS_SESSION_TOKEN"),
    ] {
        if !value(key).bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("{variable} contains a space or a line break; remove it"));
        }
    }
    Ok(())
}

fn configured_endpoint(builder: &AmazonS3Builder) -> Option<String> {
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    keys.iter().find_map(|key| builder.get_config_value(key))
}

/// Describes an S3 endpoint that did not answer because of `cause`, and the fix.
#[must_use]
pub fn unreachable(cause: &str) -> String {
    match configured_endpoint(&AmazonS3Builder::from_env()) {
        Some(url) => {
            format!(
                "cannot reach {url} ({cause}); check AWS_ENDPOINT and that the store is running"
            )
        }
        None => format!(
            "cannot reach Amazon S3 ({cause}); check the network, AWS_REGION and the \
             credentials, or set AWS_ENDPOINT for another store"
        ),
    }
}

#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(PartialContent(ReqwestConnector::default().connect(options)?)))
    }
}

/// Corrects the status of ranged responses. `rclone serve s3` sends the requested bytes with status
/// 200, but `object_store` requires 206. It still checks the `Content-Range` header.
#[derive(Debug)]
struct PartialContent(HttpClient);

impl HttpService for PartialContent {
    fn call<'this: 'future, 'future>(
        &'this self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let mut response = self.0.execute(request).await?;
            if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE)
            {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            Ok(response)
        })
    }
}

/// The kind of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The bucket, the endpoint or the credentials are wrong, so every request fails.
    Misconfigured,
    /// This operation is not permitted, but others may be.
    Denied,
    /// The store did not answer.
    Unreachable,
    /// The file system has no space left.
    Full,
    /// Any other failure, which may be temporary.
    Other,
}

/// Why a request to a bucket or a directory failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of failure.
    pub kind: Kind,
    /// One line with the cause and, if it is known, the fix. It is the same for every retry.
    pub message: String,
}

impl Problem {
    /// Explains an error of `object_store` or of the file system.
    #[must_use]
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let chain = || std::iter::successors(Some(error), |&error| error.source());
        let text = error.to_string();
        let root = chain().last().unwrap_or(error).to_string();
        let problem = |kind, message: &str| Problem { kind, message: message.into() };
        // `object_store` keeps the status and body of a response in a private type.
        if text.contains("/latest/api/token") || text.contains("/latest/meta-data/") {
            let message = "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                           or give this machine an IAM role";
            problem(Kind::Unreachable, message)
        } else if let Some((_, response)) = text.split_once("status code: ") {
            Self::of_response(response)
        } else if root.contains("redirect without LOCATION") {
            problem(Kind::Misconfigured, "the bucket is in another region; set AWS_REGION")
        } else if root.contains("URL scheme is not allowed") {
            let message = "the endpoint does not use HTTPS; set AWS_ALLOW_HTTP=true to allow that";
            problem(Kind::Misconfigured, message)
        } else if chain().any(<dyn Error>::is::<HttpError>) {
            problem(Kind::Unreachable, &unreachable(&root))
        } else {
            match chain().find_map(|cause| cause.downcast_ref()).map(io::Error::kind) {
                Some(
                    ErrorKind::PermissionDenied
                    | ErrorKind::ReadOnlyFilesystem
                    | ErrorKind::NotADirectory
                    | ErrorKind::AlreadyExists,
                ) => {
                    let fix = "check the path, its permissions and that it is not read-only";
                    problem(Kind::Denied, &format!("{root}; {fix}"))
                }
                Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    problem(Kind::Full, &format!("{root}; free some space"))
                }
                _ => problem(Kind::Other, &root),
            }
        }
    }

    /// Explains a response such as `404 Not Found: <Error><Code>NoSuchBucket</Code>…`.
    fn of_response(response: &str) -> Self {
        let element = |name: &str| {
            let (_, rest) = response.split_once(&format!("<{name}>"))?;
            rest.split(['<', '\n']).next()
        };
        let status = response.split(':').next().unwrap_or_default();
        let code = element("Code").unwrap_or(status);
        let (kind, message) = match code {
            "NoSuchBucket" | "InvalidBucketName" => (
                Kind::Misconfigured,
                "the bucket does not exist; create it or correct its name".into(),
            ),
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken" => {
                let fix = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
                (Kind::Misconfigured, format!("the store rejected the credentials ({code}); {fix}"))
            }
            "AuthorizationHeaderMalformed" => (
                Kind::Misconfigured,
                format!("the store rejected the request ({code}); check AWS_REGION"),
            ),
            _ if status.starts_with("401") || status.starts_with("403") => {
                let fix = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions";
                (Kind::Denied, format!("access was denied ({code}); {fix}"))
            }
            _ => {
                let detail = element("Message").or_else(|| element("Code"));
                let detail = detail.map_or_else(String::new, |detail| format!(" ({detail})"));
                (Kind::Other, format!("the store answered {status}{detail}"))
            }
        };
        Problem { kind, message }
    }

    /// Returns true if retrying will not help until the settings or permissions change.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(self.kind, Kind::Misconfigured | Kind::Denied)
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
