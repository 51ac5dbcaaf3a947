//! Attaches the caller's Raft membership version to coordinator calls (docs/internals/protocol.md
//! 12.7). A coordinator with an older version rejects the call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::Invalid;

/// Request metadata key for the Raft log index of the newest membership change that the caller has
/// seen.
const METADATA: &str = "downpour-coordinators";

/// A coordinator connection that sends the membership version with each call.
pub type Connection = InterceptedService<Channel, MembershipVersion>;

/// The newest Raft membership version that this process has seen. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct MembershipVersion(Arc<AtomicU64>);

impl MembershipVersion {
    /// Records a membership change at Raft log index `version`.
    pub fn raise(&self, version: u64) {
        self.0.fetch_max(version, Ordering::Relaxed);
    }

    /// Returns the highest version seen, or 0 if there is none.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Wraps `channel` so that each call carries the version.
    #[must_use]
    pub fn intercept(&self, channel: Channel) -> Connection {
        InterceptedService::new(channel, self.clone())
    }
}

impl Interceptor for MembershipVersion {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let version = self.get();
        if version > 0 {
            request.metadata_mut().insert(METADATA, MetadataValue::from(version));
        }
        Ok(request)
    }
}

/// Returns the membership version in a request's metadata, or 0 if there is none.
///
/// # Errors
/// Fails if the value is not a log index.
pub fn membership_version(metadata: &MetadataMap) -> Result<u64, Invalid> {
    let Some(value) = metadata.get(METADATA) else { return Ok(0) };
    let position = value.to_str().ok().and_then(|text| text.parse().ok());
    position.ok_or_else(|| Invalid::new(METADATA, format!("{value:?} is not a valid log index")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_carry_highest_version_and_bad_values_are_rejected() {
        let local_version = MembershipVersion::default();
        let send =
            || local_version.clone().call(Request::new(())).expect("the interceptor never fails");
        assert_eq!(membership_version(send().metadata()), Ok(0));
        local_version.raise(7);
        local_version.raise(5);
        assert_eq!(membership_version(send().metadata()), Ok(7));
        let mut request = send();
        for invalid in ["", "-1", "7 ", "99999999999999999999"] {
            request.metadata_mut().insert(METADATA, invalid.parse().expect("ASCII"));
            assert_eq!(
                membership_version(request.metadata()).unwrap_err().field,
                METADATA,
                "{invalid}"
            );
        }
    }
}
