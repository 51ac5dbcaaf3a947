//! The HTTP client below `object_store`: which answers are repeated, and for how long.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use http::StatusCode;
use http::header::CONTENT_RANGE;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use tokio::time::{Instant, sleep_until};

const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// Returns true if a service that answers with `status` may accept the same request later.
#[must_use]
pub fn is_temporary(status: StatusCode) -> bool {
    // 501 and 505 say that the server lacks a feature.
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 506..)
}

/// An extension of a request that counts how often it has been sent.
#[derive(Clone, Debug, Default)]
pub struct Attempts(Arc<AtomicUsize>);

impl Attempts {
    /// Returns true if an earlier attempt may have taken effect although its answer was lost.
    #[must_use]
    pub fn are_several(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 1
    }
}

#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) patience: Duration,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut options = options.clone();
        // A download over a slow link must fail only if its bytes stop.
        if let Some(timeout) = options.get_config_value(&ClientConfigKey::Timeout)
            && options.get_config_value(&ClientConfigKey::ReadTimeout).is_none()
        {
            options = options.with_config(ClientConfigKey::ReadTimeout, timeout);
            options = options.with_timeout_disabled();
        }
        let http = ReqwestConnector::default().connect(&options)?;
        Ok(HttpClient::new(Patient { http, patience: self.patience }))
    }
}

/// Repeats a request while the store is busy. The retries of `object_store` cannot do that alone,
/// because it has one count for these and for connections that fail.
#[derive(Debug)]
struct Patient {
    http: HttpClient,
    patience: Duration,
}

impl Patient {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let deadline = Instant::now() + self.patience;
        let mut pause = PAUSE_FIRST;
        loop {
            if let Some(Attempts(count)) = request.extensions().get() {
                count.fetch_add(1, Ordering::Relaxed);
            }
            let response = self.http.execute(request.clone()).await?;
            if !is_temporary(response.status()) || Instant::now() >= deadline {
                return Ok(response);
            }
            drop(response);
            // The clients that a store has throttled together must not return together.
            let percent = 50 + (RandomState::new().hash_one(()) % 51) as u32;
            sleep_until(deadline.min(Instant::now() + pause * percent / 100)).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }
}

impl HttpService for Patient {
    fn call<'this: 'future, 'future>(
        &'this self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let mut response = self.send(request).await?;
            // `rclone serve s3` sends the bytes of a range with status 200, but `object_store`
            // requires 206. It still checks the `Content-Range` header.
            if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE)
            {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            Ok(response)
        })
    }
}
