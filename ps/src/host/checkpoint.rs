//! Checkpoints (docs/internals/protocol.md 8). [`take`] saves the shards for which this server is
//! the primary, and [`restore`] loads shards from a checkpoint.

pub(crate) mod failures;
pub(crate) mod loads;
pub(crate) mod restore;
pub(crate) mod take;

use downpour_checkpoint::Error;
use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::store::{Access, Store};
use downpour_proto::transport::threads;

/// Opens a checkpoint store on a blocking thread, because that reads the disk or certificates.
pub(crate) async fn catalog(uri: &str, access: Access) -> Result<Catalog, Error> {
    let (location, uri) = (uri.to_owned(), uri.to_owned());
    let opened = threads::blocking(move || Store::open(&location, access)).await;
    let failed = |error| Error::Io { object: uri, source: std::io::Error::other(error) };
    Ok(Catalog::new(opened.map_err(failed)??))
}
