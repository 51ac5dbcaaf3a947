//! Startup of a member that is added to a running group.
//!
//! The member first persists a data directory ID and then requests its member ID from the group.
//! This ensures that a member ID is never used with two data directories.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use downpour_core::id::list;
use downpour_proto::transport::group::channel;
use downpour_proto::transport::grpc::LEADER_METADATA;
use downpour_proto::v1;
use downpour_proto::v1::raft_client::RaftClient;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::log::{Admission, Change, Disk, Error, Identity, Log};
use super::peers::Group;

/// Timeout of one join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between join requests.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The contents of a data directory at startup.
#[derive(Debug)]
pub(crate) enum Directory<D> {
    /// The directory holds a member's log.
    Owned(Box<Log<D>>, Identity),
    /// The directory belongs to no member yet. Its directory ID is already durable.
    Unowned(D, u64),
}

/// Loads `disk` to find its owner. An unused disk without a directory ID gets `random_id`.
///
/// # Errors
/// Fails if the disk fails or belongs to another cluster.
pub(crate) fn inspect<D: Disk>(
    mut disk: D,
    cluster: &str,
    random_id: u64,
) -> Result<Directory<D>, Error> {
    let image = disk.load()?;
    let Some(found) = image.identity else {
        let directory_id = if image.admission.directory_id == 0 {
            random_id
        } else {
            image.admission.directory_id
        };
        let admission = Some(Admission { directory_id, joining: false });
        disk.write(&Change { admission, sync: true, ..Change::default() })?;
        return Ok(Directory::Unowned(disk, directory_id));
    };
    if found.cluster != cluster {
        let expected = Identity { cluster: cluster.into(), ..found.clone() };
        return Err(Error::IdentityMismatch { found, expected });
    }
    let log = Log::open(disk, &found, image.admission)?;
    Ok(Directory::Owned(Box::new(log), found))
}

/// Sends join requests to `addresses` until the leader returns the ID of the member at address
/// `own`.
///
/// # Errors
/// Fails if the group rejects this process or its data directory.
pub(crate) async fn request_join(
    addresses: &[String],
    cluster: &str,
    own: &str,
    directory_id: u64,
) -> anyhow::Result<Group> {
    let mut last_message = String::new();
    let mut attempt = 0;
    let mut hinted: Option<String> = None;
    loop {
        let address = hinted.take().unwrap_or_else(|| addresses[attempt % addresses.len()].clone());
        attempt += 1;
        let request =
            v1::JoinRequest { cluster: cluster.into(), address: own.into(), directory_id };
        let status = match join(&address, request).await {
            Ok(reply) => {
                let v1::JoinResponse { member: me, initial_members: founders, members } = reply;
                let members: BTreeMap<_, _> =
                    members.into_iter().map(|one| (one.id, one.address)).collect();
                info!(member = me, members = %list(members.keys()), "joined the group as an added member");
                return Ok(Group {
                    cluster: cluster.into(),
                    me,
                    address: own.into(),
                    members,
                    founders,
                });
            }
            Err(status) => status,
        };
        match status.code() {
            Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
                bail!("{address} rejected the join request: {}", status.message())
            }
            _ => {}
        }
        hinted = status
            .metadata()
            .get(LEADER_METADATA)
            .and_then(|leader| leader.to_str().ok())
            .filter(|leader| *leader != address)
            .map(str::to_owned);
        if hinted.is_none() {
            if last_message != status.message() {
                status.message().clone_into(&mut last_message);
                warn!(asked = address, answer = last_message, "waiting to be added to the group");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn join(address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, Status> {
    let mut client = RaftClient::new(channel(address)?);
    match tokio::time::timeout(JOIN_TIMEOUT, client.join(request)).await {
        Ok(reply) => Ok(reply?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded("join request timed out")),
    }
}
