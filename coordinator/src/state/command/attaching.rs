//! The command that names an attachment.

use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::id::SessionId;
use downpour_core::model::spec::check_name;
use downpour_proto::convert::attachment::parse_name;
use downpour_proto::{Invalid, v1};

use super::session;

/// See [`v1::AttachRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Attach {
    pub session: SessionId,
    pub key: String,
    pub name: AttachmentName,
    pub uploaded: Option<u64>,
}

impl TryFrom<v1::AttachRequest> for Attach {
    type Error = Invalid;

    fn try_from(request: v1::AttachRequest) -> Result<Self, Invalid> {
        check_name("key", &request.key)?;
        Ok(Self {
            session: session(request.session)?,
            key: request.key,
            name: parse_name(&request.name)?,
            uploaded: request.uploaded,
        })
    }
}
