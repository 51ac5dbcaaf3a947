//! Folders and Delta tables as streams. `test_stream_sources.py` has Kafka and live writers.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arrow_array::{ArrayRef, Int64Array, RecordBatch};
use downpour_data::stream::{Block, Content, CutLimits, Start, Stream, StreamOptions, open_stream};
use downpour_data::{Dataset as _, open, open_all_columns};
use downpour_features::{Result, Schema};
use parquet::arrow::ArrowWriter;

use crate::{TestDir, all, schema};

const LIMITS: CutLimits = CutLimits { tasks: 2, task_records: 1000 };
const BLOCK_ROWS: usize = 300;

fn clicks() -> Schema {
    schema("dim = 2\nkey = [{column = 'id', raw = true}]\nlabel = [{column = 'click'}]")
}

/// Two workers that take turns to cut, and read each other's tasks.
struct Job {
    workers: [Arc<dyn Stream>; 2],
    schema: Schema,
    cursor: String,
    tasks: Vec<String>,
    malformed: Vec<String>,
}

impl Job {
    fn new(path: &str) -> Self {
        Self::with(path, clicks(), &StreamOptions::default())
    }

    fn with(path: &str, schema: Schema, options: &StreamOptions) -> Self {
        let workers = [(); 2].map(|()| open_stream(path, &schema, options).unwrap());
        let cursor = workers[0].first_cursor().unwrap();
        Self { workers, schema, cursor, tasks: Vec::new(), malformed: Vec::new() }
    }

    fn read(&self, task: &str) -> Result<Vec<Block>> {
        self.workers[1].read(task, &self.schema, BLOCK_ROWS)?.collect()
    }

    /// Returns the sorted keys of the new records.
    fn run(&mut self) -> Result<Vec<u64>> {
        self.run_until(&self.workers[0].end_cursor()?)
    }

    fn run_until(&mut self, end: &str) -> Result<Vec<u64>> {
        let mut keys = Vec::new();
        loop {
            self.workers.reverse();
            let cut = self.workers[0].cut(&self.cursor, Some(end), LIMITS)?;
            assert!(cut.tasks.len() <= LIMITS.tasks && cut.cursor.len() <= 256 << 10);
            for task in cut.tasks {
                assert!(task.len() <= 2048);
                let blocks = self.read(&task)?;
                assert!(blocks.iter().rev().skip(1).all(|block| block.records.len() == BLOCK_ROWS));
                for block in blocks {
                    keys.extend(block.rows.features.iter().flat_map(|feature| &feature.keys));
                    for record in block.records {
                        if let Content::Malformed(problem) = record.content {
                            self.malformed.push(problem);
                        }
                    }
                }
                self.tasks.push(task);
            }
            self.cursor = cut.cursor;
            if cut.backlog == 0 {
                let again = self.workers[1].cut(&self.cursor, Some(end), LIMITS)?;
                assert_eq!((again.tasks.len(), &again.cursor), (0, &self.cursor));
                keys.sort_unstable();
                return Ok(keys);
            }
        }
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, expected: &str) {
    let message = result.err().expect("an error").to_string();
    assert!(message.contains(expected), "{message}");
}

fn ids(range: Range<u64>) -> Vec<u64> {
    range.collect()
}

fn csv(ids: Range<u64>) -> String {
    ids.fold("id,click\n".into(), |text, id| text + &format!("{id},1\n"))
}

fn parquet(ids: Range<i64>) -> Vec<u8> {
    let ids: ArrayRef = Arc::new(Int64Array::from_iter_values(ids));
    let batch = RecordBatch::try_from_iter([("id", ids.clone()), ("click", ids)]).unwrap();
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.into_inner().unwrap()
}

fn ago(minutes: u64) -> SystemTime {
    SystemTime::now() - Duration::from_secs(60 * minutes)
}

fn write(dir: &TestDir, name: &str, content: impl AsRef<[u8]>, age_minutes: u64) {
    fs::File::open(dir.file(name, content)).unwrap().set_modified(ago(age_minutes)).unwrap();
}

#[test]
fn each_file_is_read_once_whatever_its_name_or_time() {
    let dir = TestDir::new();
    let mut job = Job::new(&format!("{} where day > 1", dir.name("")));
    assert!(job.run().unwrap().is_empty());
    assert!(job.workers[0].sample(&clicks()).unwrap().is_none());
    write(&dir, "day=5/m.csv", csv(0..10), 0);
    write(&dir, "day=1/m.csv", csv(90..99), 1);
    write(&dir, "day=5/.unfinished.csv", csv(90..99), 1);
    let end = job.workers[0].end_cursor().unwrap();
    write(&dir, "day=2/m.csv", csv(10..20), 9999);
    assert_eq!(job.run_until(&end).unwrap(), ids(0..10));
    let checkpoint = job.cursor.clone();
    std::os::unix::fs::symlink("m.csv", dir.path("day=5/latest.csv")).unwrap();
    assert_eq!(job.run().unwrap(), ids(10..20));
    job.cursor = checkpoint;
    assert_eq!(job.run().unwrap(), ids(10..20));
}

#[test]
fn large_files_are_divided_and_small_ones_share_a_task() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name("**"));
    write(&dir, "a/large.parquet", parquet(0..5000), 1);
    write(&dir, "b/large.csv", csv(5000..10_000), 1);
    assert_eq!(job.run().unwrap(), ids(0..10_000));
    assert_eq!(job.tasks.len(), 10);
    for id in 0..100 {
        write(&dir, &format!("{id}.csv"), csv(id..id + 1), 1);
    }
    write(&dir, "header.csv", csv(0..0), 1);
    assert_eq!(job.run().unwrap(), ids(0..100));
    assert_eq!(job.tasks.len(), 14);
}

#[test]
fn a_folder_starts_at_its_end_or_at_a_time() {
    let dir = TestDir::new();
    write(&dir, "old.csv", csv(0..10), 30);
    write(&dir, "new.csv", csv(10..20), 10);
    for (start, expected) in [(Start::Latest, 0..0), (Start::Time(ago(20)), 10..20)] {
        let options = StreamOptions { start, ..StreamOptions::default() };
        assert_eq!(Job::with(&dir.name(""), clicks(), &options).run().unwrap(), ids(expected));
    }
}

#[test]
fn unfinished_files_wait_and_changed_ones_are_an_error() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name(""));
    write(&dir, "a.parquet", &parquet(10..20)[..50], 2);
    write(&dir, "b.csv", csv(0..10), 1);
    assert_eq!(job.run().unwrap(), ids(0..10));
    write(&dir, "a.parquet", parquet(10..20), 1);
    assert_eq!(job.run().unwrap(), ids(10..20));
    write(&dir, "b.csv", csv(0..11), 1);
    assert_fails(job.run(), "b.csv: the file changed");
    assert_fails(job.read(&job.tasks[0]), "b.csv: the file changed");
    fs::remove_file(dir.path("b.csv")).unwrap();
    assert_fails(job.read(&job.tasks[0]), "b.csv: the file was deleted");
    assert!(job.run().unwrap().is_empty());
}

#[test]
fn exactly_the_rows_with_invalid_values_are_skipped() {
    let dir = TestDir::new();
    write(&dir, "a.csv", csv(0..600).replace("\n7,", "\n9,maybe\nx,1\n7,") + "9,\n", 1);
    let mut job = Job::new(&dir.name(""));
    assert_eq!(job.run().unwrap(), ids(0..600));
    assert_eq!(job.malformed.len(), 3);
    assert!(job.malformed[0].contains("a.csv, row 9: column \"click\""), "{:?}", job.malformed);
    assert_eq!(job.workers[0].sample(&clicks()).unwrap().unwrap().summary().rows, 600);
}

#[test]
fn a_json_file_may_omit_a_field_in_all_of_its_records() {
    let dir = TestDir::new();
    write(&dir, "a.json", r#"{"click": 1}"#, 1);
    write(&dir, "b.json", r#"{"click": 1, "id": 7}"#, 1);
    assert_eq!(Job::new(&dir.name("")).run().unwrap(), [7]);
}

#[test]
fn a_misspelled_json_column_is_an_error_and_a_rare_one_is_not() {
    let rare = schema("dim = 2\nkey = [{column = 'id'}]\n[file]\ncolumns = ['id']");
    for (fields, records, expected) in [
        (r#", "ID": 7"#, 1, Some(r#"did you mean "ID"?"#)),
        (r#", "item": 7"#, 1000, None),
        (r#", "item": 7"#, 10, None),
        (r#", "ID": 7, "id": null"#, 1000, None),
        ("", 1000, None),
    ] {
        let dir = TestDir::new();
        write(&dir, "a.json", format!("{{\"click\": 1{fields}}}\n").repeat(records), 1);
        let [stream, _] = Job::new(&dir.name("")).workers;
        match expected {
            Some(expected) => assert_fails(stream.sample(&clicks()), expected),
            None => assert!(stream.sample(&clicks()).unwrap().is_some()),
        }
        assert!(stream.sample(&rare).unwrap().is_some());
    }
}

#[test]
fn exactly_the_lines_that_cannot_be_parsed_are_skipped() {
    let libsvm = schema("dim = 2\nkey = [{column = 'index', raw = true}]");
    for (name, schema, header, good, bad) in [
        ("a.csv", clicks(), "id,click\n", "#,1\n", "1,1,1\n\"2,1\n3\n"),
        ("a.json", clicks(), "\n", "{\"id\":#,\"click\":1}\n", "{\n[]\n{\"id\":[[1]]}\n"),
        ("a.libsvm", libsvm, "\n", "1 #:1\n", "1 5:1 x\n1 6:y\n1 7:1 1:2:3\n"),
    ] {
        let dir = TestDir::new();
        let lines = String::from_iter((0..3000).map(|id| good.replace('#', &id.to_string())));
        write(&dir, name, [header, bad, &lines, bad].concat(), 2);
        write(&dir, &format!("only-bad-{name}"), header.to_owned() + &bad.repeat(2000), 1);
        let mut job = Job::with(&dir.name(""), schema, &StreamOptions::default());
        assert_eq!(job.run().unwrap(), ids(0..3000), "{name}");
        assert_eq!(job.malformed.len(), 6006, "{name}");
        assert!(job.malformed[0].contains(&format!("{name}, row 2: ")), "{}", job.malformed[0]);
        assert_eq!(job.workers[0].sample(&job.schema).unwrap().unwrap().summary().rows, 3000);
    }
}

#[test]
fn a_renamed_file_is_not_read_again_and_a_copy_is_an_error() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name("**"));
    write(&dir, "a/small.csv", csv(0..1), 1);
    write(&dir, "a/large.parquet", parquet(1..5000), 1);
    assert_eq!(job.run().unwrap(), ids(0..5000));
    for (from, to, id) in [("a", "b", 5000), ("b", "c", 5001)] {
        fs::rename(dir.path(from), dir.path(to)).unwrap();
        write(&dir, &format!("{to}/{id}.csv"), csv(id..id + 1), 1);
        assert_eq!(job.run().unwrap(), [id]);
    }
    write(&dir, "c/copy.parquet", parquet(1..5000), 1);
    assert_fails(job.run(), "copy.parquet: the file repeats rows");
}

#[test]
fn a_file_may_be_touched_but_not_rewritten_at_its_size() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name(""));
    write(&dir, "a.csv", csv(0..9000), 9);
    assert_eq!(job.run().unwrap(), ids(0..9000));
    write(&dir, "a.csv", csv(0..9000), 8);
    assert!(job.run().unwrap().is_empty());
    write(&dir, "a.csv", csv(0..9000).replace("\n4500,1", "\n4500,0"), 7);
    assert_fails(job.run(), "a.csv: the file was written again");
    let options = StreamOptions { skip_rewrites: true, ..StreamOptions::default() };
    job.workers = Job::with(&dir.name(""), clicks(), &options).workers;
    assert!(job.run().unwrap().is_empty());
}

#[test]
fn a_compacted_file_is_an_error_or_is_skipped() {
    let json = |id| format!("{{\"id\": {id}, \"click\": 1}}\n");
    let reversed = (0..600).rev().collect();
    for (rows, is_input_deleted) in [(ids(0..650), false), (ids(0..600), true), (reversed, true)] {
        let dir = TestDir::new();
        let mut job = Job::new(&dir.name("**"));
        write(&dir, "small/a.csv", csv(0..10), 3);
        write(&dir, "small/b.csv", csv(10..600), 3);
        assert_eq!(job.run().unwrap(), ids(0..600));
        if is_input_deleted {
            fs::remove_dir_all(dir.path("small")).unwrap();
            assert!(job.run().unwrap().is_empty());
        }
        write(&dir, "new.csv", csv(700..710), 2);
        write(&dir, "all.jsonl", String::from_iter(rows.into_iter().map(json)), 1);
        assert_fails(job.run(), "all.jsonl: the file repeats rows");
        let options = StreamOptions { skip_rewrites: true, ..StreamOptions::default() };
        job.workers = Job::with(&dir.name("**"), clicks(), &options).workers;
        assert_eq!(job.run().unwrap(), ids(700..710));
    }
}

#[test]
fn retention_is_no_rewrite_even_if_sizes_or_single_rows_match() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name(""));
    for (age, rows) in (1..9).rev().zip([100..200, 200..300, 300..500, 7..8, 7..8]) {
        let name = format!("{age}.csv");
        write(&dir, &name, csv(rows.clone()), age);
        assert_eq!(job.run().unwrap(), ids(rows));
        fs::remove_file(dir.path(&name)).unwrap();
    }
}

#[test]
fn rows_that_recur_by_chance_are_no_rewrite() {
    let dir = TestDir::new();
    let mut job = Job::new(&dir.name(""));
    let write_ids = |name, rows: u64, stride: u64| {
        let lines =
            (0..rows).map(|row| format!("{{\"id\": {}, \"click\": 1}}\n", (row + 1) * stride % 53));
        write(&dir, name, String::from_iter(lines), 1);
    };
    write_ids("a.jsonl", 300, 1);
    write_ids("b.jsonl", 300, 2);
    assert_eq!(job.run().unwrap().len(), 600);
    for name in ["a.jsonl", "b.jsonl"] {
        fs::remove_file(dir.path(name)).unwrap();
    }
    write_ids("c.jsonl", 600, 3);
    assert_eq!(job.run().unwrap().len(), 600);
}

#[test]
#[ignore = "slow"]
fn a_full_cursor_forgets_only_deleted_files() {
    let dir = TestDir::new();
    let add = |ids: Range<u64>| {
        ids.for_each(|id| write(&dir, &format!("p={}/{id}.csv", id / 17_900), csv(id..id + 1), 1));
    };
    add(0..18_000);
    let options = StreamOptions { start: Start::Latest, ..StreamOptions::default() };
    let mut job = Job::with(&dir.name(""), clicks(), &options);
    add(18_000..19_100);
    assert_fails(job.run(), "keep track of only 18000");
    fs::remove_dir_all(dir.path("p=0")).unwrap();
    assert_eq!(job.run().unwrap(), ids(18_000..19_100));
    // In Base64, 1,200 files take 10 bytes each, and the 1,100 that were read take 24 more.
    assert_eq!(job.cursor.len() / 100, (1200 * 10 + 1100 * 24) * 4 / 3 / 100);
}

/// Commits a file with these IDs to a Delta table. It replaces the file of version `removed`.
fn commit(dir: &TestDir, version: u64, ids: Range<i64>, removed: Option<u64>, data_change: bool) {
    use serde_json::json;
    let content = parquet(ids);
    dir.file(&format!("{version}.parquet"), &content);
    let file = |version| {
        json!({"path": format!("{version}.parquet"), "size": content.len(), "partitionValues": {},
            "modificationTime": 1, "dataChange": data_change})
    };
    let mut actions = vec![json!({"add": file(version)})];
    actions.extend(removed.map(|version| json!({"remove": file(version)})));
    if version == 0 {
        let field = |name| json!({"name": name, "type": "long", "nullable": true, "metadata": {}});
        let columns = json!({"type": "struct", "fields": [field("id"), field("click")]});
        actions.push(json!({"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}));
        actions.push(json!({"metaData": {"id": content.len().to_string(), "configuration": {},
            "format": {"provider": "parquet", "options": {}}, "partitionColumns": [],
            "schemaString": columns.to_string()}}));
    }
    let lines = Vec::from_iter(actions.iter().map(ToString::to_string));
    write(dir, &format!("_delta_log/{version:020}.json"), lines.join("\n"), 100 - 10 * version);
}

#[test]
fn a_table_gives_its_rows_and_then_each_append() {
    let dir = TestDir::new();
    let path = dir.name("");
    commit(&dir, 0, 0..3000, None, true);
    let mut job = Job::new(&path);
    assert_eq!(job.run().unwrap(), ids(0..3000));
    commit(&dir, 1, 3000..6000, None, true);
    commit(&dir, 2, 0..3000, Some(0), false);
    commit(&dir, 3, 6000..6010, None, true);
    let end = job.workers[0].end_cursor().unwrap();
    commit(&dir, 4, 6000..6005, Some(3), true);
    commit(&dir, 5, 6010..6020, None, true);
    assert_eq!(job.run_until(&end).unwrap(), ids(3000..6010));
    assert_fails(job.run(), "version 4 (unknown operation) rewrites rows");

    for (suffix, start, first) in [
        ("@v0", Start::Earliest, 3000),
        ("", Start::Time(ago(85)), 6000),
        ("", Start::Latest, 6020),
    ] {
        let options = StreamOptions { start, skip_rewrites: true, ..StreamOptions::default() };
        let mut job = Job::with(&format!("{path}{suffix}"), clicks(), &options);
        assert_eq!(job.run().unwrap(), ids(first..6020));
    }

    fs::remove_file(dir.path("0.parquet")).unwrap();
    assert_fails(job.read(&job.tasks[0]), "VACUUM");
    commit(&dir, 0, 0..10, None, true);
    assert_fails(job.run(), "the Delta table was replaced");
}

#[test]
fn a_streamed_table_has_the_rows_of_the_finished_one() {
    for name in ["checkpoint_v2", "deletion_vectors", "evolution", "mapping_by_id", "partitions"] {
        let path = format!("{}/tests/cases/tables/{name}", env!("CARGO_MANIFEST_DIR"));
        let files = open_all_columns(&[&path], &clicks().spec().file).unwrap();
        let mut columns = files.present(files.files().next().unwrap()).unwrap();
        columns.truncate(1);
        columns.extend(files.summary().partitions.clone());
        let schema = schema(&format!("dim = 2\nkey = [{{columns = {columns:?}}}]"));
        let features = all(&[&path], schema.clone()).unwrap().features;
        let mut expected = Vec::from_iter(features.into_iter().flat_map(|feature| feature.keys));
        expected.sort_unstable();
        let keys = Job::with(&path, schema, &StreamOptions::default()).run();
        assert_eq!(keys.unwrap(), expected, "{name}");
    }
}

#[test]
fn wrong_paths_and_options_are_refused() {
    let dir = TestDir::new();
    let options = StreamOptions { skip_rewrites: true, ..StreamOptions::default() };
    for (path, expected) in [
        (dir.name("absent"), "no such folder"),
        (dir.file("a.csv", csv(0..1)), "name its folder"),
        ("kafka://host/clicks".into(), "applies only to a Delta table or a folder"),
        ("kafka://clicks".into(), "kafka://HOST:PORT"),
        ("kafka://user:secret@host/clicks".into(), "kafka://: the path cannot have credentials"),
    ] {
        assert_fails(open_stream(&path, &clicks(), &options), expected);
    }
    assert_fails(open(&["kafka://host/clicks"], &clicks()), "a Kafka topic has no end");
}
