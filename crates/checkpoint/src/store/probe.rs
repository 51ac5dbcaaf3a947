//! Checks that a store works before a process relies on it.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::Duration;

use downpour_proto::transport::threads;
use downpour_store::{Kind, Problem, Provider};
use parking_lot::Mutex;
use tracing::warn;

use super::{Access, Backend, Store};
use crate::Error;

/// The start of the names of test objects.
pub(super) const PREFIX: &str = ".downpour-probe-";
const CONTENT: &[u8] = b"Downpour wrote this file to test the location. It is safe to delete.\n";
/// Time allowed for one request of a probe, including its retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the read that tells a store that is down from one that refuses writes.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of remembered stores.
const PROBED_MAX: usize = 1024;

/// The stores that have passed their probe in this process.
static PROBED: Mutex<BTreeSet<(String, Access)>> = Mutex::new(BTreeSet::new());

impl Store {
    /// Like [`Store::open`], but on a blocking thread, because opening reads the disk or
    /// certificates.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub async fn open_async(uri: &str, access: Access) -> Result<Store, Error> {
        let location = uri.to_owned();
        let opened = threads::blocking(move || Store::open(&location, access)).await;
        opened.map_err(|error| Error::Io { object: uri.into(), source: io::Error::other(error) })?
    }

    /// Opens a store and, unless it has worked in this process before, probes it. A bucket must
    /// exist and accept the credentials. For [`Access::Write`], a test object is also written, read
    /// back as a shard file would be, and deleted.
    ///
    /// # Errors
    /// Fails if the store cannot be opened, or if a request fails or takes more than 10 seconds.
    pub async fn connect(uri: &str, access: Access) -> Result<Store, Error> {
        let store = Store::open_async(uri, access).await?;
        let key = (store.uri.clone(), access);
        // The simulated store always works, and its processes would share the cache.
        if cfg!(feature = "sim") || PROBED.lock().contains(&key) {
            return Ok(store);
        }
        store.check_bucket().await?;
        if access == Access::Write {
            match store.with_test_object(|name| store.read_back(name)).await {
                // Space may be freed, and writers report a full disk themselves.
                Err(Error::Store { problem, .. }) if problem.kind == Kind::Full => {
                    return Ok(store);
                }
                probed => probed??,
            }
        }
        let mut probed = PROBED.lock();
        if probed.len() == PROBED_MAX {
            probed.clear();
        }
        probed.insert(key);
        Ok(store)
    }

    /// Writes a small object, awaits `work` with its name, and deletes the object.
    ///
    /// # Errors
    /// Fails if the object cannot be written.
    pub async fn with_test_object<F: Future>(
        &self,
        work: impl FnOnce(String) -> F,
    ) -> Result<F::Output, Error> {
        let name = format!("{PREFIX}{:016x}", RandomState::new().hash_one(std::process::id()));
        let mut written = self.in_time(self.create(&name, CONTENT.len() as u64, CONTENT)).await;
        // Some read-only stores answer a write with status 500, which is retried beyond the limit.
        if let Err(Error::Store { problem, .. }) = &mut written
            && problem.kind == Kind::Unreachable
            && let Ok(Ok(false)) = tokio::time::timeout(READ_TIMEOUT, self.exists(&name)).await
        {
            let message = "the store answers reads, but does not accept this write".into();
            *problem = Problem { kind: Kind::Other, message };
        }
        let fix = "check that the location is not read-only";
        written.map_err(|error| self.failed("cannot write a test file", error, fix))?;
        let output = work(name.clone()).await;
        if let Err(error) = self.in_time(self.delete_quietly(&name)).await {
            warn!(%error, "cannot delete a test file; old checkpoints cannot be deleted either");
        }
        Ok(output)
    }

    /// Lists an empty prefix. Only a listing tells a missing bucket from a missing object, and some
    /// stores would create a mistyped bucket on the first write.
    async fn check_bucket(&self) -> Result<(), Error> {
        if matches!(self.backend, Backend::Directory(_)) {
            return Ok(());
        }
        match self.in_time(self.list_dirs(PREFIX)).await {
            // The credentials may allow reading and writing but not listing.
            Err(Error::Store { problem, .. }) if problem.kind == Kind::Denied => Ok(()),
            Ok(_) => Ok(()),
            Err(error @ Error::Store { problem: Problem { kind: Kind::Other, .. }, .. }) => {
                Err(self.failed("cannot list the bucket", error, &self.provider().advice()))
            }
            Err(error) => Err(error),
        }
    }

    fn provider(&self) -> Provider {
        Provider::of(&self.uri).unwrap_or_default()
    }

    async fn read_back(&self, name: String) -> Result<(), Error> {
        let read = self.in_time(async {
            if self.read_range(&name, 0..CONTENT.len() as u64).await? == CONTENT {
                return Ok(());
            }
            Err(Error::Io { object: name.clone(), source: io::Error::other("its content differs") })
        });
        let fix = "use a store that supports range requests";
        read.await.map_err(|error| self.failed("cannot read a test file back", error, fix))
    }

    async fn in_time<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::time::timeout(TIMEOUT, request).await.unwrap_or_else(|_| {
            let cause = format!("no answer within {TIMEOUT:?}");
            let message = match self.backend {
                Backend::Directory(_) => format!("{cause}; check the mount"),
                Backend::Bucket(_) => self.provider().unreachable(&cause),
            };
            let problem = Problem { kind: Kind::Unreachable, message };
            Err(Error::Store { object: self.uri.clone(), problem })
        })
    }

    /// Reports a failed step of a probe. `fix` is added if the error does not name one.
    fn failed(&self, step: &str, error: Error, fix: &str) -> Error {
        let Problem { kind, message } = match error {
            Error::Store { problem, .. } => problem,
            error => Problem { kind: Kind::Other, message: error.to_string() },
        };
        let message = match kind {
            Kind::Other | Kind::Busy => format!("{step}: {message}; {fix}"),
            _ => format!("{step}: {message}"),
        };
        Error::Store { object: self.uri.clone(), problem: Problem { kind, message } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_leaves_no_file_and_rejects_a_bad_directory() {
        let dir = tempfile::tempdir().unwrap();
        let uri = format!("file://{}/new", dir.path().display());
        Store::connect(&uri, Access::Write).await.unwrap();
        assert_eq!(dir.path().join("new").read_dir().unwrap().count(), 0);
        std::fs::write(dir.path().join("new/file"), "").unwrap();
        let error = Store::connect(&format!("{uri}/file/below"), Access::Write).await.unwrap_err();
        assert!(error.is_refusal() && error.to_string().contains("check the path"), "{error}");
        // Not even root can create a file there.
        let error = Store::connect("file:///sys/kernel", Access::Write).await.unwrap_err();
        assert!(error.is_refusal() && error.to_string().contains("read-only"), "{error}");
    }
}
