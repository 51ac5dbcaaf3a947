//! Tests for dividing an epoch into tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arrow_array::{ArrayRef, Float32Array};
use downpour_data::{
    BatchReader, CheckOptions, DataCheck, Dataset, EpochOptions, RecordBatch, SplitOrder,
    TaskLayout, TaskReader, read_epoch,
};
use downpour_features::{Chunk, Encoded, Part, Result, Split};

use crate::schema;

const SCHEMA: &str = "[[number]]\ncolumn = \"a\"";
const BATCH: usize = 256;

/// A dataset in which each row holds its own number.
struct Numbers {
    rows: u64,
    splits: u64,
    has_row_counts: bool,
    row_bytes: u64,
    /// If the data is in a bucket, the number of splits in a row group.
    group_splits: Option<u64>,
    opened: AtomicUsize,
}

impl Numbers {
    fn new(rows: u64, splits: u64) -> Self {
        Self {
            rows,
            splits,
            has_row_counts: true,
            row_bytes: 0,
            group_splits: None,
            opened: AtomicUsize::new(0),
        }
    }

    fn layout(&self, seed: Option<u64>) -> TaskLayout {
        TaskLayout::new(self, &self.splits().unwrap(), BATCH, self.row_bytes, seed).unwrap()
    }

    fn reader(self: &Arc<Self>, seed: Option<u64>, epoch: u64) -> TaskReader {
        let splits = self.splits().unwrap();
        TaskReader::new(self.clone(), schema(SCHEMA), splits, self.layout(seed), epoch)
    }

    fn tasks(self: &Arc<Self>, seed: Option<u64>, epoch: u64) -> Vec<Vec<u64>> {
        let mut reader = self.reader(seed, epoch);
        (0..self.layout(seed).tasks()).map(|position| read(&mut reader, position, 0)).collect()
    }
}

impl Dataset for Numbers {
    fn splits(&self) -> Result<Vec<Split>> {
        let split = |index: u64| {
            let start = self.rows * index / self.splits;
            let end = self.rows * (index + 1) / self.splits;
            let rows = self.has_row_counts.then_some(end - start);
            let group = self.group_splits.map_or(0, |splits| index / splits) as u32;
            Split { file: "numbers".into(), part: Part::Rows { group, start, end }, rows }
        };
        Ok((0..self.splits).map(split).collect())
    }

    fn staged(&self, _: &[Split]) -> Option<Arc<dyn Dataset>> {
        self.group_splits.map(|_| Arc::new(Self { opened: 0.into(), ..*self }) as _)
    }

    fn open(&self, split: &Split) -> Result<BatchReader> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        let Part::Rows { start, end, .. } = split.part else { panic!("{split}") };
        let values = Float32Array::from_iter_values((start..end).map(|row| row as f32));
        let batch = RecordBatch::try_from_iter([("a", Arc::new(values) as ArrayRef)]).unwrap();
        Ok(Box::new(std::iter::once(Ok(Chunk::new(batch, start + 1)))))
    }
}

fn read(reader: &mut TaskReader, position: u32, offset: u64) -> Vec<u64> {
    let mut rows = Encoded::default();
    reader.seek(position, offset).unwrap();
    assert!(!reader.fill(&mut rows, usize::MAX, |_| ()).unwrap());
    let numbers = Vec::from_iter(rows.numbers.iter().map(|&number| number as u64));
    assert!(rows.origins.iter().map(|origin| origin.row - 1).eq(numbers.iter().copied()));
    numbers
}

#[test]
fn tasks_are_small_and_mixed_and_decode_each_split_once() {
    let data = Arc::new(Numbers::new(200_000, 128));
    let tasks = data.tasks(Some(1), 0);
    assert_eq!((tasks.len(), data.opened.load(Ordering::Relaxed)), (256, 128));
    assert_eq!(tasks.iter().filter(|task| task.len() % BATCH > 0).count(), 4, "one per buffer");
    for task in &tasks {
        assert!(task.len() <= 4 * BATCH);
        let in_last_eighth = task.iter().filter(|&&row| row >= 175_000).count();
        assert!((task.len() / 16..task.len() / 4).contains(&in_last_eighth), "{in_last_eighth}");
    }
    let mut rows = tasks.concat();
    rows.sort_unstable();
    assert!(rows.into_iter().eq(0..200_000));
}

#[test]
fn unshuffled_tasks_follow_the_order_of_the_data() {
    for (rows, splits) in [(1, 1), (3, 7), (140_000, 1), (140_000, 50)] {
        let tasks = Arc::new(Numbers::new(rows, splits)).tasks(None, 3);
        assert!(tasks.concat().into_iter().eq(0..rows), "{rows} rows in {splits} splits");
    }
}

#[test]
fn rows_of_a_task_do_not_depend_on_the_reader() {
    let streamed = Numbers { has_row_counts: false, ..Numbers::new(140_000, 2) };
    for data in [Numbers::new(70_000, 16), streamed].map(Arc::new) {
        let tasks = data.tasks(Some(1), 0);
        assert_eq!(tasks.concat().len() as u64, data.rows);
        let mut reader = data.reader(Some(1), 0);
        for position in [tasks.len() - 1, 0, 0] {
            let offset = tasks[position].len() - 7;
            let rest = read(&mut reader, position as u32, offset as u64);
            assert_eq!(rest, tasks[position][offset..]);
        }
    }
}

#[test]
fn order_depends_on_seed_and_epoch_but_not_on_the_version() {
    let data = Arc::new(Numbers::new(70_000, 16));
    let first = |seed, epoch| read(&mut data.reader(Some(seed), epoch), 0, 0);
    let task = first(7, 1);
    assert_ne!(task, first(7, 2));
    assert_ne!(task, first(8, 1));
    assert_eq!(task[..4], [29_899, 47_512, 45_543, 54_043]);
}

#[test]
fn large_data_has_buffers_of_bounded_size() {
    for (rows, splits, expected) in
        [(1_000_000, 128, (256, 16)), (1 << 30, 1 << 14, (1 << 14, 4)), (1 << 30, 24, (24, 1))]
    {
        let layout = Numbers::new(rows, splits).layout(Some(0));
        assert_eq!((layout.tasks(), layout.buffer_tasks()), expected);
    }
}

#[test]
fn stripes_share_row_groups_and_their_buffers_stay_mixed() {
    const ROWS: u64 = 1 << 16;
    const GROUP_ROWS: u64 = ROWS / 32;
    let data = Numbers { row_bytes: 1 << 18, group_splits: Some(8), ..Numbers::new(ROWS, 256) };
    let layout = data.layout(Some(1));
    let tasks = Arc::new(data).tasks(Some(1), 0);
    let buffers = Vec::from_iter(tasks.chunks(layout.buffer_tasks() as usize).map(<[_]>::concat));
    let distinct =
        |rows: &[u64], of: fn(&u64) -> u64| BTreeSet::from_iter(rows.iter().map(of)).len();
    for stripe in buffers.chunks(layout.shape().stripe_buffers as usize) {
        assert_eq!(distinct(&stripe.concat(), |row| row / GROUP_ROWS), 8);
    }
    assert!(buffers.iter().all(|rows| distinct(rows, |row| row / (ROWS / 4)) == 4));
    // Each row group may be sorted by itself.
    let places = buffers.iter().map(|rows| distinct(rows, |row| row % GROUP_ROWS / 256));
    assert!(places.sum::<usize>() > 3 * buffers.len());
    let mut rows = tasks.concat();
    rows.sort_unstable();
    assert!(rows.into_iter().eq(0..ROWS));
}

#[test]
fn wide_rows_divide_the_splits_and_keep_their_order() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("numbers.parquet");
    let numbers = Numbers::new(10_000, 1);
    let batch = numbers.open(&numbers.splits().unwrap()[0]).unwrap().next().unwrap().unwrap().batch;
    let file = std::fs::File::create(&path).unwrap();
    let mut writer = parquet::arrow::ArrowWriter::try_new(file, batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
    let open = |schema: &_| -> Result<Arc<dyn Dataset>> {
        Ok(Arc::new(downpour_data::open(&[path.to_string_lossy()], schema)?))
    };
    let check =
        DataCheck::run(&schema(SCHEMA), CheckOptions::EVALUATION, open, |_| Ok(())).unwrap();
    let splits = check.dataset().splits().unwrap();
    let order = SplitOrder::new(0, &splits);
    let options = EpochOptions { batch_size: 100, seed: Some(1), epoch: 0, row_bytes: 1 << 18 };
    let mut rows = BTreeMap::new();
    let mut has_seen_all = false;
    for batch in read_epoch(check.dataset().clone(), schema(SCHEMA), splits, options).unwrap() {
        let batch = batch.unwrap();
        has_seen_all |= check.observe(&batch);
        assert!(batch.origins.iter().all(|origin| origin.split.rows <= Some(256)));
        for (position, number) in order.of(&batch).positions.into_iter().zip(batch.numbers) {
            assert!(rows.insert(position, number as u64).is_none());
        }
    }
    assert!(has_seen_all && rows.into_values().eq(0..10_000));
}
