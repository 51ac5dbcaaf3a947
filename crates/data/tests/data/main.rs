//! Tests of the public API, from files to batches or errors.

mod bad_input;
mod batches;
mod cases;
mod features;
mod folders;
mod formats;
mod forms;
mod generate;
mod hash;
mod ids;
mod inputs;
mod lists;
mod malformed_input;
mod parquet;
mod profile;
mod samples;
mod streams;
mod tasks;
mod text;
mod threads;
mod unlabeled;
mod values;
mod vectors;

use std::path::PathBuf;
use std::sync::Arc;

use downpour_data::{Dataset, EpochOptions, Files, open, read_epoch};
use downpour_features::{Encoded, Result, Schema, Split};

/// A temporary directory that is deleted on drop.
struct TestDir(tempfile::TempDir);

impl TestDir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        std::fs::create_dir_all(self.path(name).parent().expect("a folder")).expect("created");
        std::fs::write(self.path(name), content).expect("written");
        self.name(name)
    }

    fn name(&self, name: &str) -> String {
        self.path(name).to_str().expect("UTF-8").into()
    }
}

fn schema(text: &str) -> Schema {
    Schema::parse(text).expect("a schema")
}

fn options(batch: usize) -> EpochOptions {
    EpochOptions { batch_size: batch, seed: None, epoch: 0, row_bytes: 0 }
}

fn batches(files: Files, schema: Schema, options: EpochOptions) -> Result<Vec<Encoded>> {
    let splits = files.splits()?;
    read_epoch(Arc::new(files), schema, splits, options)?.collect()
}

/// Reads all rows of the files into one batch.
fn all(paths: &[&str], schema: Schema) -> Result<Encoded> {
    let batches = batches(open(paths, &schema)?, schema, options(1 << 30))?;
    Ok(batches.into_iter().next().expect("a batch"))
}

/// Writes a text file and reads it into one batch.
fn text(name: &str, content: &str, schema_text: &str) -> Result<Encoded> {
    let dir = TestDir::new();
    all(&[&dir.file(name, content)], schema(schema_text))
}

/// Returns the error message with the temporary directory removed from paths.
fn message<T>(result: Result<T>) -> String {
    let text = result.err().expect("an error").to_string();
    match text.find("/.tmp") {
        Some(at) => {
            let dir_end = at + 1 + text[at + 1..].find('/').expect("a file in the directory") + 1;
            let start = text[..at].rfind(|c: char| c.is_whitespace()).map_or(0, |space| space + 1);
            format!("{}{}", &text[..start], &text[dir_end..])
        }
        None => text,
    }
}

fn rows(splits: &[Split]) -> Option<u64> {
    splits.iter().map(|split| split.rows).sum()
}
