//! Code that the fuzz targets in `src/bin` share. docs/internals/testing.md has their commands.

pub mod job;
pub mod mutate;
pub mod rows;

use std::fs;
use std::path::Path;

/// Writes valid inputs into a target's corpus, which libFuzzer reads after the target's `init`.
pub fn write_seeds(target: &str, seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&corpus).expect("the corpus can be created");
    for (index, seed) in seeds.into_iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), seed).expect("the corpus is writable");
    }
}
