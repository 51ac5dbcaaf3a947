//! Tests of the store and the catalog against an S3 bucket.

use std::io::Cursor;

use crate::support::bucket::with_bucket;
use crate::support::{JOB, checkpoint};
use downpour_checkpoint::Error;
use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::store::{Access, Store};

#[test]
fn store_and_catalog_work_in_a_bucket() {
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
    crate::support::check_foreign_files_survive(&Catalog::new(shared)).await;
    let catalog = Catalog::new(store);
    let full = checkpoint(&catalog, 1, &[], 400).await;
    let one = checkpoint(&catalog, 2, &[&full], 30).await;
    let other = checkpoint(&catalog, 3, &[], 400).await;
    catalog.verify(one.clone(), |_, _| {}).await.unwrap();
    assert_eq!(catalog.latest(JOB).await.unwrap().manifest, other);
    let kept = catalog.prune(JOB, 1, &[]).await.unwrap();
    assert_eq!(kept.deleted, [one.checkpoint, full.checkpoint]);
    catalog.sweep(JOB, &other.checkpoint, &[]).await.unwrap();
    assert_eq!(catalog.names(JOB).await.unwrap(), [other.checkpoint]);
    assert!(matches!(catalog.latest("nobody").await, Err(Error::Missing(_))));
}
