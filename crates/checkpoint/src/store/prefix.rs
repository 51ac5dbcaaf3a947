//! Finds the key prefix of a location in a bucket.
//!
//! Format versions 1 to 3 percent-encoded the characters of a prefix that are not ASCII, and some
//! others such as `~`. Those locations stay where they are, and new ones use the name as written.

use futures::StreamExt as _;
use object_store::path::Path;
use object_store::{Error, ObjectStore, Result};
use tokio::sync::OnceCell;

#[derive(Clone, Debug, Default)]
pub(super) struct Prefix {
    written: Path,
    /// Only a prefix with an escaped form has this.
    found: Option<std::sync::Arc<OnceCell<Path>>>,
}

impl Prefix {
    pub(super) fn new(written: Path) -> Self {
        Self { found: (escaped(&written, usize::MAX) != written).then(Default::default), written }
    }

    /// Returns the prefix of the objects. Only the first call for an unusual name sends requests.
    pub(super) async fn get(&self, objects: &dyn ObjectStore) -> Result<&Path> {
        match &self.found {
            None => Ok(&self.written),
            Some(found) => found.get_or_try_init(|| Box::pin(self.find(objects))).await,
        }
    }

    async fn find(&self, objects: &dyn ObjectStore) -> Result<Path> {
        let old = escaped(&self.written, usize::MAX);
        let has_old = has_objects(objects, &old).await?;
        let is_old = match (has_old, has_objects(objects, &self.written).await?) {
            (Some(true), _) | (_, None) => true,
            (_, Some(true)) | (None, _) => false,
            // A new place inside of an old one must be found through that one too.
            (Some(false), Some(false)) => {
                let pairs = self.written.parts().zip(old.parts());
                let plain = pairs.take_while(|(written, old)| written == old).count();
                has_objects(objects, &escaped(&self.written, plain + 1)).await? == Some(true)
            }
        };
        Ok(if is_old { old } else { self.written.clone() })
    }
}

/// Percent-encodes the first `parts` parts of a path, and drops the others.
fn escaped(path: &Path, parts: usize) -> Path {
    path.parts().take(parts).map(|part| part.as_ref().to_owned()).collect()
}

/// Returns `None` if the credentials do not allow the listing.
async fn has_objects(objects: &dyn ObjectStore, prefix: &Path) -> Result<Option<bool>> {
    match objects.list(Some(prefix)).next().await.transpose() {
        Ok(first) => Ok(Some(first.is_some())),
        Err(error) if is_denied(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_denied(error: &Error) -> bool {
    downpour_store::Problem::of("", error).kind == downpour_store::Kind::Denied
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn escaped_places_stay_and_new_ones_have_their_name() {
        for (stored, written, expected) in [
            ("other/a", "plain/model", "plain/model"),
            ("other/a", "~ana/modèle", "~ana/modèle"),
            ("%7Eana/mod%C3%A8le/a", "~ana/modèle", "%7Eana/mod%C3%A8le"),
            ("%7Eana/mod%C3%A8le/a ~ana/modèle/b", "~ana/modèle", "%7Eana/mod%C3%A8le"),
            ("x/%7Eana/1/a", "x/~ana/2", "x/%7Eana/2"),
            ("x/%7Eana/1/a x/~ana/2/a", "x/~ana/2", "x/~ana/2"),
        ] {
            let objects = InMemory::new();
            for key in stored.split(' ') {
                objects.put(&Path::parse(key).unwrap(), "x".into()).await.unwrap();
            }
            let prefix = Prefix::new(Path::parse(written).unwrap());
            assert_eq!(prefix.get(&objects).await.unwrap().as_ref(), expected, "{stored}");
        }
    }
}
