//! Tests of the store and the repository against an S3 bucket.

use std::io::Cursor;

use crate::support::bucket::with_bucket;
use crate::support::{JOB, checkpoint};
use downpour_checkpoint::Error;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};

#[test]
fn store_and_repository_work_in_a_bucket() {
    with_bucket(|| {
        tokio::runtime::Runtime::new().unwrap().block_on(in_a_bucket());
    });
}

async fn in_a_bucket() {
    let store = Store::open("s3://models/some/prefix/", Access::Write).unwrap();
    // Cover a single request, and a multipart upload that takes several requests to read back.
    for bytes in [10usize, 40 << 20] {
        let content = || Cursor::new(vec![7; bytes]);
        let name = format!("files/{bytes}");
        let stored = store.create(&name, bytes as u64, content()).await.unwrap();
        let again = store.create(&name, bytes as u64, content()).await;
        assert!(matches!(again, Err(Error::Exists(_))), "{again:?}");
        store.fetch(&name, stored).await.unwrap();
        let wrong = store.fetch(&name, downpour_checkpoint::store::Stored { crc32: 1, ..stored });
        assert!(matches!(wrong.await, Err(Error::Checksum { .. })));
    }
    let sizes = [10u64, 40 << 20].map(|bytes| (bytes.to_string(), bytes));
    assert_eq!(store.list_sizes("files").await.unwrap(), sizes.into());
    let shared = Store::open("s3://models/project", Access::Write).unwrap();
    crate::support::check_foreign_files_survive(&Repository::new(shared)).await;
    let repository = Repository::new(store);
    let full = checkpoint(&repository, 1, &[], 400).await;
    let one = checkpoint(&repository, 2, &[&full], 30).await;
    let other = checkpoint(&repository, 3, &[], 400).await;
    repository.verify(one.clone(), |_, _| {}).await.unwrap();
    assert_eq!(repository.latest(JOB).await.unwrap().manifest, other);
    let kept = repository.prune(JOB, 1, &[]).await.unwrap();
    assert_eq!(kept.deleted, [one.checkpoint, full.checkpoint]);
    repository.sweep(JOB, &other.checkpoint, &[]).await.unwrap();
    assert_eq!(repository.names(JOB).await.unwrap(), [other.checkpoint]);
    assert!(matches!(repository.latest("nobody").await, Err(Error::Missing(_))));
}
