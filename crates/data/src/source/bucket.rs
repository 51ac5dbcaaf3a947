//! Blocking access to S3, Google Cloud Storage and Azure Blob Storage, with a download cache.
//!
//! Files are read in blocks. Adjacent blocks are fetched with one ranged request on a background
//! thread, so a reader that announces its ranges rarely waits.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use downpour_features::{Error, Result};
use downpour_store::{BucketPath, Kind, Problem, Provider};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use object_store::path::Path;
use object_store::{Error as StoreError, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::runtime::{self, Runtime};
use tokio::sync::Semaphore;

use crate::source::storage::{CHANGED, Entry, Object, join};

const BLOCK_BYTES: u64 = 64 << 10;
/// The size of the download cache of one dataset.
pub(crate) const CACHE_BYTES: u64 = 256 << 20;
const CACHE_BLOCKS: NonZeroUsize = NonZeroUsize::new((CACHE_BYTES / BLOCK_BYTES) as usize).unwrap();
const REQUEST_BYTES_MAX: u64 = 4 << 20;
const REQUESTS_MAX: usize = 16;
/// How long any request is retried while the store is busy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the read of a listed file is retried, so that training outlasts a restart of the store.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// The same for "not found" and "forbidden", which some stores answer while they start.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);
const NO_ANSWER: &str = "the store does not answer";

/// Creates a client for the bucket of `url`. Its credentials come from the environment.
pub(crate) fn connect(url: &str) -> Result<Arc<dyn ObjectStore>> {
    let bucket = downpour_store::connect(BucketPath::split(url).unwrap_or_default(), RETRY_TIMEOUT);
    Ok(bucket.map_err(|problem| Error::file(url, problem))?)
}

fn inaccessible(url: &str, error: &StoreError) -> Error {
    let problem = Problem::of(url, error);
    match problem.kind {
        Kind::Unreachable | Kind::Busy => {
            return Error::Unavailable { path: url.into(), reason: problem.message };
        }
        Kind::Other => {}
        _ => return Error::file(url, problem),
    }
    let advice = Provider::of(url).unwrap_or_default().advice();
    Error::file(url, format!("cannot access the bucket ({}); {advice}", describe(error)))
}

/// Returns the error's message and its root cause on one line.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let root = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
    let text = error.to_string();
    let root = root.to_string();
    let text = if text.contains(&root) { text } else { format!("{text}: {root}") };
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits for `future`, even inside a runtime, whose task budget would never be renewed meanwhile.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    futures::executor::block_on(tokio::task::unconstrained(future))
}

/// A running or finished request.
type Download = Shared<BoxFuture<'static, std::result::Result<Bytes, String>>>;

/// For each block, by file and offset, the request that holds it and that request's offset.
type Blocks = LruCache<(Arc<str>, u64), (Download, u64)>;

/// The connections and the download cache of one dataset.
#[derive(Default)]
pub(crate) struct Buckets {
    connected: Mutex<Option<Connected>>,
    /// True for a stream, whose reads fail early in an outage because its caller repeats them.
    pub(crate) is_followed: bool,
    last_outage: Arc<Mutex<Option<Instant>>>,
}

struct Connected {
    /// `None` only while dropping.
    runtime: Option<Runtime>,
    requests: Arc<Semaphore>,
    stores: HashMap<String, Arc<dyn ObjectStore>>,
    blocks: Arc<Mutex<Blocks>>,
}

impl Drop for Connected {
    fn drop(&mut self) {
        // An ordinary drop waits for the requests, and panics inside another runtime.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Buckets {
    pub(crate) fn followed() -> Self {
        Self { is_followed: true, ..Self::default() }
    }

    /// Returns when a call last failed because the store did not answer.
    pub(crate) fn last_outage(&self) -> Option<Instant> {
        *self.last_outage.lock()
    }

    /// Returns [`Error::Unavailable`] if an outage may have affected `call`. Its result does not
    /// tell, because a decoder takes a failed read for a damaged file or for the end of a sample.
    pub(crate) fn detect_outage<T>(
        &self,
        path: &str,
        call: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let started = Instant::now();
        let reason = match (call(), self.last_outage()) {
            (Err(error @ Error::Unavailable { .. }), _) => return Err(error),
            (Err(error), Some(outage)) if started < outage + REFUSAL_TIMEOUT => error.to_string(),
            (Ok(_), Some(outage)) if started < outage => NO_ANSWER.into(),
            (result, _) => return result,
        };
        Err(Error::Unavailable { path: path.into(), reason })
    }

    pub(crate) fn open(&self, object: &Object) -> Result<Remote> {
        let url = &object.path;
        let BucketPath { root, key, .. } = BucketPath::split(url).unwrap_or_default();
        let key = Path::parse(key).map_err(|error| Error::file(url, error))?;
        let mut connected = self.connected.lock();
        let connected = connected.get_or_insert_with(|| Connected {
            runtime: None,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            stores: HashMap::new(),
            blocks: Arc::new(LruCache::new(CACHE_BLOCKS).into()),
        });
        let runtime = match &mut connected.runtime {
            Some(runtime) => runtime,
            none => {
                let mut builder = runtime::Builder::new_multi_thread();
                let built = builder.worker_threads(1).thread_name("downpour-fetch").enable_all();
                none.insert(built.build().map_err(|error| Error::file(url, error))?)
            }
        };
        if !connected.stores.contains_key(root) {
            connected.stores.insert(root.into(), connect(url)?);
        }
        Ok(Remote {
            object: object.clone(),
            name: url.as_str().into(),
            key,
            store: connected.stores[root].clone(),
            runtime: runtime.handle().clone(),
            requests: connected.requests.clone(),
            blocks: connected.blocks.clone(),
            last_outage: self.is_followed.then(|| self.last_outage.clone()),
        })
    }

    /// Sends one request for `url`, and waits for the response.
    fn request<T: Send + 'static, F: Future<Output = object_store::Result<T>> + Send + 'static>(
        &self,
        url: &str,
        send: impl FnOnce(Arc<dyn ObjectStore>, Path) -> F,
    ) -> Result<T> {
        let Remote { runtime, store, key, .. } =
            self.open(&Object { path: url.into(), ..Object::default() })?;
        let response = block_on(runtime.spawn(send(store, key)));
        let response = response.map_err(|error| Error::file(url, error))?;
        let response = response.map_err(|error| inaccessible(url, &error));
        if matches!(response, Err(Error::Unavailable { .. })) {
            *self.last_outage.lock() = Some(Instant::now());
        }
        response
    }

    pub(crate) fn find(&self, url: &str) -> Result<Option<Entry>> {
        let path = url.to_owned();
        self.request(url, |store, key| async move {
            let head = match path.ends_with('/') || key.is_root() {
                true => None,
                false => match store.head(&key).await {
                    Err(StoreError::NotFound { .. } | StoreError::PermissionDenied { .. }) => None,
                    head => Some(head?),
                },
            };
            // Some stores and writers represent a folder as an empty object.
            if head.as_ref().is_none_or(|head| head.size == 0)
                && store.list(Some(&key)).next().await.transpose()?.is_some()
            {
                return Ok(Some(Entry::Folder(path)));
            }
            Ok(head.map(|head| file(path, head)))
        })
    }

    pub(crate) fn list(&self, folder: &str) -> Result<Vec<Entry>> {
        let (key, listed) = self.request(folder, |store, key| async move {
            store.list_with_delimiter(Some(&key)).await.map(|listed| (key, listed))
        })?;
        let path = |child: &Path| join(folder, child.filename().unwrap_or_default());
        let files = listed.objects.into_iter().filter(|object| object.location != key);
        let folders = listed.common_prefixes.iter().map(|prefix| Entry::Folder(path(prefix)));
        Ok(files.map(|object| file(path(&object.location), object)).chain(folders).collect())
    }
}

fn file(path: String, listed: ObjectMeta) -> Entry {
    let modified = Some(listed.last_modified.into());
    Entry::File(Object { path, size: listed.size, modified, e_tag: listed.e_tag, frame: None })
}

/// An open file in a bucket.
#[derive(Clone)]
pub(crate) struct Remote {
    pub(crate) object: Object,
    name: Arc<str>,
    key: Path,
    store: Arc<dyn ObjectStore>,
    pub(crate) runtime: runtime::Handle,
    requests: Arc<Semaphore>,
    blocks: Arc<Mutex<Blocks>>,
    /// Set only for a stream.
    last_outage: Option<Arc<Mutex<Option<Instant>>>>,
}

impl Remote {
    /// Starts requests for the blocks of `range` that are not in the cache. Returns the request
    /// that holds the first block, and that request's offset.
    pub(crate) fn prefetch(&self, range: Range<u64>) -> Option<(Download, u64)> {
        let first = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let end = range.end.min(self.object.size);
        let block = |offset| (self.name.clone(), offset);
        let mut blocks = self.blocks.lock();
        let mut start = first;
        while start < end {
            let offsets = (start..end.min(start + REQUEST_BYTES_MAX)).step_by(BLOCK_BYTES as usize);
            let missing =
                Vec::from_iter(offsets.take_while(|&offset| blocks.get(&block(offset)).is_none()));
            let next = missing.last().unwrap_or(&start) + BLOCK_BYTES;
            if !missing.is_empty() {
                let task =
                    self.runtime.spawn(self.clone().fetch(start..next.min(self.object.size)));
                let download =
                    task.map(|joined| joined.map_err(|error| error.to_string())?).boxed().shared();
                for offset in missing {
                    blocks.put(block(offset), (download.clone(), start));
                }
            }
            start = next;
        }
        blocks.get(&block(first)).cloned()
    }

    /// Reads from `position` to at most the end of the request that holds it.
    pub(crate) fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if position >= self.object.size || buffer.is_empty() {
            return Ok(0);
        }
        let (download, start) =
            self.prefetch(position..position + 1).ok_or(io::ErrorKind::Other)?;
        // A failure must not outlive this read.
        let bytes = block_on(download).inspect_err(|_| self.blocks.lock().clear());
        if let Some(last_outage) = &self.last_outage
            && bytes.as_ref().is_err_and(|cause| cause.starts_with(NO_ANSWER))
        {
            *last_outage.lock() = Some(Instant::now());
        }
        io::Read::read(
            &mut &bytes.map_err(io::Error::other)?[(position - start) as usize..],
            buffer,
        )
    }

    /// Downloads `ranges` to the same offsets of `file`, past the cache.
    pub(crate) fn copy_to(&self, file: &File, ranges: &[Range<u64>]) -> io::Result<()> {
        let requests = ranges.iter().flat_map(|range| {
            let end = range.end.min(self.object.size);
            let starts = (range.start..end).step_by(REQUEST_BYTES_MAX as usize);
            starts.map(move |start| start..end.min(start + REQUEST_BYTES_MAX))
        });
        let download = |range: Range<u64>| async move {
            let bytes = self.runtime.spawn(self.clone().fetch(range.clone())).await?;
            file.write_all_at(&bytes.map_err(io::Error::other)?, range.start)
        };
        let downloads = futures::stream::iter(requests).map(download);
        block_on(downloads.buffer_unordered(REQUESTS_MAX).try_collect())
    }

    async fn fetch(self, range: Range<u64>) -> std::result::Result<Bytes, String> {
        let _permit = self.requests.acquire().await;
        let started = Instant::now();
        let mut warned = false;
        loop {
            let error = match self.fetch_once(range.clone()).await {
                Ok(Some(bytes)) => return Ok(bytes),
                Ok(None) => return Err(CHANGED.into()),
                Err(error) => error,
            };
            let cause = describe(&error);
            let timeout = match error {
                StoreError::NotFound { .. }
                | StoreError::PermissionDenied { .. }
                | StoreError::Unauthenticated { .. } => REFUSAL_TIMEOUT,
                _ if self.last_outage.is_some() => return Err(format!("{NO_ANSWER} ({cause})")),
                _ => OUTAGE_TIMEOUT,
            };
            let seconds = timeout.as_secs();
            if started.elapsed() >= timeout {
                return Err(format!(
                    "reading failed for {seconds} s ({cause}); check that the store is running and \
                     that the file still exists"
                ));
            }
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!("cannot read {} ({cause}); retrying for {seconds} s", self.name);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns `None` if the file has changed since it was listed.
    async fn fetch_once(&self, range: Range<u64>) -> object_store::Result<Option<Bytes>> {
        let options = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
        let response = self.store.get_opts(&self.key, options).await?;
        // Azure quotes the tag in a response, but not in a listing.
        let tags = [&self.object.e_tag, &response.meta.e_tag];
        let [then, now] = tags.map(|tag| tag.as_deref().map(|tag| tag.trim_matches('"')));
        if response.meta.size != self.object.size || then.zip(now).is_some_and(|(a, b)| a != b) {
            return Ok(None);
        }
        Ok(Some(response.bytes().await?)
            .filter(|bytes| bytes.len() as u64 == range.end - range.start))
    }
}
