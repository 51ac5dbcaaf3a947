//! What checkpoints, exports and datasets need to reach their storage.
//!
//! [`Location`] parses paths and URIs, [`connect`] reaches an object store, and
//! [`Problem`] turns the errors of `object_store` into short messages that name a fix.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod location;
mod transport;

use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use http::{StatusCode, Uri};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3CopyIfNotExists};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::HttpError;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::MultipartStore;
use object_store::path::Error as PathError;
use object_store::{ObjectStore, RetryConfig};

pub use location::{
    BucketPath, InvalidLocation, Location, Place, restore_slashes, strip_file_scheme,
};
use transport::Connector;
pub use transport::{Attempts, is_temporary};

/// The API of an object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Provider {
    /// Amazon S3, or a compatible store.
    #[default]
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage.
    Azure,
}

impl Provider {
    /// Names the environment variables with the credentials.
    #[must_use]
    pub fn credentials(self) -> &'static str {
        match self {
            Provider::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            Provider::Google => "GOOGLE_APPLICATION_CREDENTIALS",
            Provider::Azure => "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        }
    }

    fn variable_prefix(self) -> &'static str {
        match self {
            Provider::S3 => "AWS",
            Provider::Google => "GOOGLE",
            Provider::Azure => "AZURE",
        }
    }

    /// Returns what to check after a failure that has no known cause.
    #[must_use]
    pub fn advice(self) -> String {
        match self {
            Provider::S3 => "check that AWS_ENDPOINT is the address of a working S3 API".into(),
            _ => format!("check the network, {}", self.credentials()),
        }
    }

    /// Describes a store that did not answer because of `cause`, and the fix.
    #[must_use]
    pub fn unreachable(self, cause: &str) -> String {
        match self {
            Provider::S3 => unreachable_s3(cause),
            _ => format!("cannot reach the store ({cause}); {}", self.advice()),
        }
    }
}

/// A client for one bucket.
pub trait Bucket: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Bucket for T {}

/// Creates a client for the bucket of `path`. Its credentials and endpoint come from the provider's
/// environment variables. Sends no request. While the store is [busy](is_temporary), each request
/// is repeated for as long as `patience`.
///
/// # Errors
/// Returns a message if the scheme, the name or a variable is invalid.
pub fn connect(path: BucketPath<'_>, patience: Duration) -> Result<Arc<dyn Bucket>, String> {
    downpour_platform::install_crypto_provider();
    let provider = Provider::of(path.root).ok_or_else(|| {
        format!("cannot read from {}://; use a local path, s3://, gs:// or az://", path.scheme)
    })?;
    let invalid = |error| format!("{error}; check the bucket's name, {}", provider.credentials());
    // These retries are for connections that fail. They end soon, since the address may be wrong.
    let retry = RetryConfig { max_retries: 6, retry_timeout: patience, ..RetryConfig::default() };
    let connector = Connector { patience };
    Ok(match provider {
        Provider::S3 => Arc::new(s3(path.bucket, retry, connector)?),
        Provider::Google => {
            let builder = GoogleCloudStorageBuilder::from_env().with_url(path.root);
            let built = builder.with_retry(retry).with_http_connector(connector).build();
            Arc::new(built.map_err(|error| {
                let types = "a file of the type `service_account` or `authorized_user`";
                format!("{}, which must name {types}", invalid(error))
            })?)
        }
        Provider::Azure => {
            let builder = MicrosoftAzureBuilder::from_env().with_url(path.root);
            let built = builder.with_retry(retry).with_http_connector(connector).build();
            Arc::new(built.map_err(invalid)?)
        }
    })
}

fn s3(name: &str, retry: RetryConfig, connector: Connector) -> Result<AmazonS3, String> {
    let builder = AmazonS3Builder::from_env();
    check_settings(name, &builder)?;
    let builder = builder
        .with_bucket_name(name)
        .with_copy_if_not_exists(S3CopyIfNotExists::Multipart)
        .with_retry(retry)
        .with_http_connector(connector);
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

fn unreachable_s3(cause: &str) -> String {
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

/// The kind of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The bucket, the endpoint or the credentials are wrong, so every request fails.
    Misconfigured,
    /// This operation is not permitted, but others may be.
    Denied,
    /// The store did not answer.
    Unreachable,
    /// The store has answered that it is throttling or out of order.
    Busy,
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
    /// Explains an error of `object_store` or of the file system at `uri`.
    #[must_use]
    pub fn of(uri: &str, error: &(dyn Error + 'static)) -> Self {
        let provider = Provider::of(uri).unwrap_or_default();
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
            Self::of_response(provider, response)
        } else if root.contains("redirect without LOCATION") {
            problem(Kind::Misconfigured, "the bucket is in another region; set AWS_REGION")
        } else if root.contains("URL scheme is not allowed") {
            let fix = format!("set {}_ALLOW_HTTP=true to allow that", provider.variable_prefix());
            problem(Kind::Misconfigured, &format!("the endpoint does not use HTTPS; {fix}"))
        } else if Provider::of(uri).is_some() && chain().any(is_invalid_key) {
            let fix = "rename or delete that object, which makes its whole folder unreadable";
            problem(Kind::Misconfigured, &format!("{root}; {fix}"))
        } else if chain().any(<dyn Error>::is::<HttpError>) {
            problem(Kind::Unreachable, &provider.unreachable(&root))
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
    fn of_response(provider: Provider, response: &str) -> Self {
        let credentials = provider.credentials();
        let element = |name: &str| {
            let (_, rest) = response.split_once(&format!("<{name}>"))?;
            rest.split(['<', '\n']).next()
        };
        let status = response.split(':').next().unwrap_or_default();
        let code = element("Code").unwrap_or(status);
        let (kind, message) = match code {
            "NoSuchBucket" | "InvalidBucketName" | "ContainerNotFound" => (
                Kind::Misconfigured,
                "the bucket does not exist; create it or correct its name".into(),
            ),
            "InvalidAccessKeyId"
            | "SignatureDoesNotMatch"
            | "InvalidToken"
            | "ExpiredToken"
            | "AuthenticationFailed" => {
                let fix = format!("check {credentials}");
                (Kind::Misconfigured, format!("the store rejected the credentials ({code}); {fix}"))
            }
            "AuthorizationHeaderMalformed" => (
                Kind::Misconfigured,
                format!("the store rejected the request ({code}); check AWS_REGION"),
            ),
            _ if status.starts_with("401") || status.starts_with("403") => {
                let fix = format!("check {credentials}, and their permissions");
                (Kind::Denied, format!("access was denied ({code}); {fix}"))
            }
            _ => {
                let detail = element("Message").or_else(|| element("Code"));
                let detail = detail.map_or_else(String::new, |detail| format!(" ({detail})"));
                let number = status.get(..3).and_then(|number| number.parse::<StatusCode>().ok());
                let kind = if number.is_some_and(is_temporary) { Kind::Busy } else { Kind::Other };
                (kind, format!("the store answered {status}{detail}"))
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

fn is_invalid_key(error: &(dyn Error + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(PathError::EmptySegment { .. } | PathError::BadSegment { .. })
    )
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
