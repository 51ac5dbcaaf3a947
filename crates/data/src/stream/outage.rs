//! Reports the outages of a bucket as such, so that the caller waits for them.

use std::sync::Arc;

use downpour_features::{Result, Schema};

use super::{Blocks, Cut, CutLimits, Stream};
use crate::Files;
use crate::source::bucket::Buckets;

/// A stream whose calls go through [`Buckets::detect_outage`].
pub(super) struct OutageGuard<S> {
    pub(super) stream: S,
    pub(super) buckets: Arc<Buckets>,
}

impl<S: Stream> Stream for OutageGuard<S> {
    fn name(&self) -> String {
        self.stream.name()
    }

    fn first_cursor(&self) -> Result<String> {
        self.buckets.detect_outage(&self.name(), || self.stream.first_cursor())
    }

    fn end_cursor(&self) -> Result<String> {
        self.buckets.detect_outage(&self.name(), || self.stream.end_cursor())
    }

    fn cut(&self, cursor: &str, end: Option<&str>, limits: CutLimits) -> Result<Cut> {
        self.buckets.detect_outage(&self.name(), || self.stream.cut(cursor, end, limits))
    }

    fn jump(&self, cursor: &str, target: &str) -> Result<String> {
        self.buckets.detect_outage(&self.name(), || self.stream.jump(cursor, target))
    }

    fn passed(&self, cursor: &str, files: &Files) -> Result<Vec<bool>> {
        self.buckets.detect_outage(&self.name(), || self.stream.passed(cursor, files))
    }

    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks> {
        let name = self.name();
        let buckets = self.buckets.clone();
        let mut blocks =
            buckets.detect_outage(&name, || self.stream.read(task, schema, block_rows))?;
        Ok(Box::new(std::iter::from_fn(move || {
            let block = buckets.detect_outage(&name, || blocks.next().transpose());
            if block.is_err() {
                blocks = Box::new(std::iter::empty());
            }
            block.transpose()
        })))
    }

    fn sample(&self, schema: &Schema) -> Result<Option<Files>> {
        self.buckets.detect_outage(&self.name(), || self.stream.sample(schema))
    }
}
