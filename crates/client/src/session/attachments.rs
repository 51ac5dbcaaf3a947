//! Stores and reads the attachments of a job (docs/internals/protocol.md 8.14).

use bytes::Bytes;
use downpour_core::cluster::attachment::{ATTACHMENT_SHARD, AttachmentName};
use downpour_core::cluster::checkpoint::JobRequests;
use downpour_proto::convert::attachment::{AttachmentChunk, name_of};
use downpour_proto::v1;

use crate::Error;
use crate::session::Session;
use crate::session::primaries::{Primaries, Primary};

impl Session {
    /// Stores `content` of any size with the job, and sets the property `key` to its name. Nothing
    /// is sent if the job has this content already. It is freed once no property names it.
    ///
    /// # Errors
    /// Fails if the servers have no memory for it, the session has ended, or the cluster does not
    /// respond within the session's deadline.
    pub async fn attach(&self, key: &str, content: Bytes) -> Result<AttachmentName, Error> {
        // Like a push, it waits for a reshard, which may take longer than the deadline.
        loop {
            self.until(|requests| !requests.is_sealed()).await;
            tokio::select! {
                biased;
                stored = Box::pin(self.try_attach(key, &content)) => return stored,
                () = self.until(JobRequests::is_sealed) => {}
            }
            self.ended().map_or(Ok(()), Err)?;
        }
    }

    async fn try_attach(&self, key: &str, content: &Bytes) -> Result<AttachmentName, Error> {
        let name = name_of(content);
        let mut request = v1::AttachRequest {
            job: self.job().0,
            session: self.id().0,
            key: key.into(),
            name: name.to_string(),
            uploaded: None,
        };
        // The upload is repeated only if the coordinators have voided it, as a rollback does.
        while let Some(version) = self.0.coordinators.attach(&request).await? {
            match self.upload(name, content, version).await {
                Ok(()) => request.uploaded = Some(version),
                Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(name)
    }

    /// Returns the content of an attachment.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if it has been freed. Also fails if the session has ended, or
    /// the cluster does not respond within the session's deadline.
    pub async fn attachment(&self, name: AttachmentName) -> Result<Bytes, Error> {
        let primaries = Primaries::default();
        let mut content = Vec::new();
        for index in 0..name.chunks() {
            let send = |mut primary: Primary| async move {
                let request = v1::ReadAttachmentRequest {
                    job: self.job().0,
                    incarnation: primary.server.incarnation.0,
                    epoch: primary.epoch.0,
                    name: name.to_string(),
                    index,
                };
                primary.client.read_attachment(request).await
            };
            let chunk = primaries.call(self, "read attachment", ATTACHMENT_SHARD, send).await?;
            content.extend_from_slice(&chunk.data);
        }
        if name_of(&content) != name {
            return Err(Error::invalid("attachment", format!("the content of {name} is corrupt")));
        }
        Ok(content.into())
    }

    async fn upload(
        &self,
        name: AttachmentName,
        content: &Bytes,
        view_version: u64,
    ) -> Result<(), Error> {
        let primaries = Primaries::default();
        let mut index = 0;
        while index < name.chunks() {
            let send = move |mut primary: Primary| async move {
                let request = v1::WriteAttachmentRequest {
                    job: self.job().0,
                    incarnation: primary.server.incarnation.0,
                    epoch: primary.epoch.0,
                    view_version,
                    chunk: Some(AttachmentChunk::of(name, content, index).into()),
                };
                primary.client.write_attachment(request).await
            };
            index = primaries.call(self, "write attachment", ATTACHMENT_SHARD, send).await?.chunks;
        }
        Ok(())
    }
}
