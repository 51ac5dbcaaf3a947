//! Parquet tests: types, lists, row groups and corrupt files.

use std::fs::File;
use std::sync::Arc;

use arrow_array::builder::{Int64Builder, ListBuilder};
use arrow_array::types::Int32Type;
use arrow_array::{
    ArrayRef, BooleanArray, Decimal128Array, DictionaryArray, Float32Array, Float64Array,
    Int64Array, LargeStringArray, ListArray, RecordBatch, StringArray, Time32MillisecondArray,
    Time64MicrosecondArray,
};
use downpour_data::profile::{Profile, Scan};
use downpour_data::{Dataset, EpochOptions, open, open_all_columns};
use downpour_features::{Encoder, FileSpec, Part, Salt, Split};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaDataReader};
use parquet::file::properties::{EnabledStatistics, WriterProperties};

use crate::{TestDir, all, batches, message, options, rows, schema};

pub(crate) fn write(dir: &TestDir, columns: Vec<(&str, ArrayRef)>, group_rows: usize) -> String {
    let columns = columns.into_iter().map(|(name, column)| (name, column, true));
    let batch = RecordBatch::try_from_iter_with_nullable(columns).expect("a batch");
    let file = File::create(dir.path("in.parquet")).expect("a file");
    let properties = WriterProperties::builder()
        .set_max_row_group_row_count(Some(group_rows))
        .set_data_page_row_count_limit(512)
        .set_write_batch_size(512)
        .build();
    let mut writer =
        ArrowWriter::try_new(file, batch.schema(), Some(properties)).expect("a writer");
    writer.write(&batch).expect("written");
    writer.close().expect("closed");
    dir.name("in.parquet")
}

pub(crate) fn lists(rows: &[Option<&[i64]>]) -> ListArray {
    let mut lists = ListBuilder::new(Int64Builder::new());
    for row in rows {
        match row {
            Some(items) => lists.append_value(items.iter().map(|item| Some(*item))),
            None => lists.append_null(),
        }
    }
    lists.finish()
}

#[test]
fn times_and_decimals_are_numbers() {
    let dir = TestDir::new();
    let price = Decimal128Array::from(vec![1250, -5]).with_precision_and_scale(10, 2);
    let id = Decimal128Array::from(vec![i128::from(i64::MAX), 7]).with_precision_and_scale(38, 0);
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("price", Arc::new(price.expect("a scale"))),
        ("id", Arc::new(id.expect("a scale"))),
        ("at", Arc::new(Time32MillisecondArray::from(vec![1500, 0]))),
        ("on", Arc::new(Time64MicrosecondArray::from(vec![3, 4]))),
    ];
    let file = write(&dir, columns, 100);
    let inputs = "[[number]]\ncolumns = ['price', 'at', 'on']\n[[key]]\ncolumn = 'id'\nraw = true";
    let batch = all(&[&file], schema(&format!("dim = 4\n{inputs}"))).expect("a batch");
    assert_eq!(batch.numbers, [12.5, 1.5, 3e-6, -0.05, 0.0, 4e-6]);
    assert_eq!(batch.features[0].keys, [i64::MAX as u64, 7]);
}

/// A job that writes one file per day cannot infer the type of a column that is empty that day.
#[test]
fn null_typed_column_is_all_missing() {
    let dir = TestDir::new();
    let nothing = || Arc::new(arrow_array::NullArray::new(2)) as ArrayRef;
    let empty = ListArray::new(
        Arc::new(arrow_schema::Field::new_list_field(arrow_schema::DataType::Null, true)),
        arrow_buffer::OffsetBuffer::from_lengths([0, 0]),
        Arc::new(arrow_array::NullArray::new(0)),
        None,
    );
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("key", nothing()),
        ("bag", nothing()),
        ("list", Arc::new(empty)),
        ("x", nothing()),
        ("y", Arc::new(Int64Array::from(vec![1, 0]))),
    ];
    let file = write(&dir, columns, 100);
    let schema = schema(
        "dim = 4\n[[key]]\ncolumns = [\"key\", \"list\"]\n[[key]]\ncolumn = \"bag\"\nseparator = \"|\"\n\
         [[number]]\ncolumn = \"x\"\ndefault = 3.0\n[[label]]\ncolumn = \"y\"",
    );
    let batch = all(&[&file], schema).expect("a batch");
    assert!(batch.features.iter().all(|feature| feature.keys.is_empty()));
    assert_eq!((&batch.numbers[..], &batch.labels[..]), (&[3.0, 3.0][..], &[1.0, 0.0][..]));
}

#[test]
fn equal_values_encode_equally_across_types() {
    let dir = TestDir::new();
    let dictionary: DictionaryArray<Int32Type> = [Some("7"), None].into_iter().collect();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("text", Arc::new(StringArray::from(vec![Some("7"), None]))),
        ("large", Arc::new(LargeStringArray::from(vec![Some("7"), None]))),
        ("integer", Arc::new(Int64Array::from(vec![Some(7), None]))),
        ("float", Arc::new(Float64Array::from(vec![Some(7.0), Some(f64::NAN)]))),
        ("dictionary", Arc::new(dictionary)),
        ("flag", Arc::new(BooleanArray::from(vec![Some(true), None]))),
    ];
    let file = write(&dir, columns, 100);
    let keys = r#"columns = ["text", "large", "integer", "float", "dictionary"]"#;
    let schema = schema(&format!(
        "dim = 4\n[[key]]\n{keys}\ntable = \"t\"\n[[number]]\n{keys}\n[[number]]\ncolumn = \"flag\""
    ));
    let batch = all(&[&file], schema).expect("a batch");
    for feature in &batch.features {
        assert_eq!((feature.row(0), feature.row(1)), (&[Salt::new("t").key(b"7")][..], &[][..]));
    }
    assert_eq!(batch.numbers, [7.0, 7.0, 7.0, 7.0, 7.0, 1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]);
}

#[test]
fn dictionary_arrays_are_decoded() {
    let values: DictionaryArray<Int32Type> = [Some("7"), None, Some("x")].into_iter().collect();
    let batch = RecordBatch::try_from_iter([("k", Arc::new(values) as ArrayRef)]).expect("a batch");
    let encoder = Encoder::new(schema("dim = 1\n[[key]]\ncolumn = \"k\""));
    let chunk = downpour_features::Chunk::new(batch, 1);
    let encoded = encoder.encode(&Arc::new(Split::whole("memory")), &chunk).expect("encoded");
    assert_eq!(encoded.features[0].offsets, [0, 1, 1, 2]);
}

#[test]
fn list_columns_are_read_across_chunk_boundaries() {
    let dir = TestDir::new();
    let items: Vec<Vec<i64>> =
        (0..3000).map(|i| (0..i % 4).map(|j| i * 10 + j).collect()).collect();
    let bags: Vec<Option<&[i64]>> =
        items.iter().enumerate().map(|(i, row)| (i % 5 != 0).then_some(row.as_slice())).collect();
    let file = write(&dir, vec![("items", Arc::new(lists(&bags)))], 5000);
    let schema = schema("dim = 4\n[[key]]\ncolumn = \"items\"\nraw = true\npool = \"sqrtn\"");
    let files = open(&[&file], &schema).expect("files").split_size(700, 1);
    let batches = crate::batches(files, schema, crate::options(100)).expect("batches");
    let read: Vec<u64> = batches.iter().flat_map(|batch| batch.features[0].keys.clone()).collect();
    let expected =
        bags.iter().flat_map(|row| row.unwrap_or_default().iter().map(|key| *key as u64));
    assert!(expected.eq(read));
    assert_eq!(batches[1].features[0].row(1), [1010]);
}

#[test]
fn per_key_weights_come_from_a_second_list_column() {
    let dir = TestDir::new();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("items", Arc::new(lists(&[Some(&[1, 2]), Some(&[3])]))),
        ("counts", Arc::new(lists(&[Some(&[10, 20]), Some(&[30, 40])]))),
    ];
    let file = write(&dir, columns, 100);
    let schema = schema("dim = 4\n[[key]]\ncolumn = \"items\"\nweights = \"counts\"");
    assert_eq!(
        message(all(&[&file], schema)),
        "in.parquet: row 2, column \"items\": found 1 keys but 2 weights"
    );
}

#[test]
fn row_group_splits_cover_all_rows_with_file_row_numbers() {
    let dir = TestDir::new();
    let values = Int64Array::from_iter_values(0..5000);
    let file = write(&dir, vec![("a", Arc::new(values))], 2000);
    let schema = schema("[[number]]\ncolumn = \"a\"");
    for rows_max in [1, 100, 1999, 10_000] {
        let files = open(&[&file], &schema).expect("files").split_size(rows_max, 1);
        let splits = files.splits().expect("splits");
        assert_eq!(rows(&splits), Some(5000));
        assert!(splits.is_sorted());
        for split in splits.iter().step_by(97) {
            let mut next = None;
            for chunk in files.open(split).expect("a reader") {
                let chunk = chunk.expect("a chunk");
                let values = chunk.batch.column(0).as_any().downcast_ref::<Int64Array>();
                let first = values.expect("integers").value(0) as u64;
                assert_eq!(chunk.rows[0], first + 1);
                assert!(next.is_none_or(|next| next == chunk.rows[0]));
                next = Some(chunk.rows[0] + chunk.batch.num_rows() as u64);
            }
        }
        // Consecutive splits share a decoder, and a repeated split must not continue it.
        for split in splits.iter().take(20).chain(splits.iter().take(9).skip(3)) {
            let mut count = 0;
            for chunk in files.open(split).expect("a reader").map(Result::unwrap) {
                let values = chunk.batch.column(0).as_any().downcast_ref::<Int64Array>();
                let numbers =
                    values.expect("integers").values().iter().map(|value| *value as u64 + 1);
                assert!(numbers.eq(chunk.rows.iter().copied()), "{split}");
                count += chunk.rows.len() as u64;
            }
            assert_eq!(Some(count), split.rows);
        }
    }
}

/// Memory stays bounded because chunks are small and hold only the columns in use.
#[test]
fn large_row_group_is_read_in_small_projected_chunks() {
    let dir = TestDir::new();
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("a", Arc::new(Int64Array::from_iter_values(0..100_000))),
        ("unused", Arc::new(StringArray::from_iter_values((0..100_000).map(|i| i.to_string())))),
    ];
    let file = write(&dir, columns, 100_000);
    let schema = schema("[[number]]\ncolumn = \"a\"");
    let files = open(&[&file], &schema).expect("files");
    let reader = files.open(&Split::whole(&file)).expect("a reader");
    let mut rows = 0;
    for chunk in reader {
        let batch = chunk.expect("a chunk").batch;
        assert!(batch.num_rows() <= 1024 && batch.num_columns() == 1);
        assert!(batch.get_array_memory_size() < 64 << 10);
        rows += batch.num_rows();
    }
    assert_eq!(rows, 100_000);
}

#[test]
fn truncated_file_and_corrupt_page_are_reported() {
    let dir = TestDir::new();
    let file = write(&dir, vec![("a", Arc::new(Int64Array::from_iter_values(0..5000)))], 5000);
    let bytes = std::fs::read(&file).expect("bytes");
    let schema = schema("[[number]]\ncolumn = \"a\"");
    let truncated = dir.file("truncated.parquet", &bytes[..bytes.len() / 2]);
    let error = message(all(&[&truncated], schema.clone()));
    assert!(error.starts_with("truncated.parquet: not a valid Parquet file"), "{error}");
    let mut damaged = bytes.clone();
    damaged[4..bytes.len() / 2].fill(0xff);
    let damaged = dir.file("damaged.parquet", damaged);
    let error = message(all(&[&damaged], schema));
    assert!(error.starts_with("damaged.parquet: corrupt data near row 1"), "{error}");
}

#[test]
fn page_that_makes_the_library_panic_is_reported_at_its_split() {
    let dir = TestDir::new();
    let values = Int64Array::from_iter_values((0..30_000).map(|row| row % 100));
    let file = write(&dir, vec![("a", Arc::new(values))], 30_000);
    let reader = ParquetMetaDataReader::new().with_offset_index_policy(PageIndexPolicy::Required);
    let metadata = reader.parse_and_finish(&File::open(&file).unwrap()).unwrap();
    let end = metadata.page_index_for_row_group(0).page_locations(0).unwrap()[41].offset as usize;
    let mut bytes = std::fs::read(&file).unwrap();
    // These are the runs of the page that starts at row 20,481. Each begins with a varint.
    bytes[end - 450..end].fill(0xff);
    let damaged = dir.file("damaged.parquet", bytes);
    let files = open_all_columns(&[damaged], &FileSpec::default()).unwrap().split_size(100, 1);
    for threads in [1, 8] {
        let scan = Scan { threads: threads.try_into().unwrap(), sample_rows: None };
        let error = message(scan.run(&files, &Profile::default(), |_| {}));
        let expected = "damaged.parquet: corrupt data near row 20401 ";
        assert!(error.starts_with(expected) && error.contains("cannot be decoded"), "{error}");
    }
}

#[test]
fn missing_column_and_nan_label_are_reported() {
    let dir = TestDir::new();
    let mut labels = vec![1.0; 3000];
    labels[2345] = f32::NAN;
    let columns: Vec<(&str, ArrayRef)> = vec![("label", Arc::new(Float32Array::from(labels)))];
    let file = write(&dir, columns, 1000);
    assert_eq!(
        message(all(&[&file], schema("[[label]]\ncolumn = \"label\""))),
        "in.parquet: row 2346, column \"label\": the label is missing or NaN; to allow that, set \
         `optional = true` for the [[label]]"
    );
    assert_eq!(
        message(all(&[&file], schema("[[label]]\ncolumn = \"lable\""))),
        "in.parquet: no column \"lable\", did you mean \"label\"? The file has: label"
    );
}

#[test]
fn split_of_changed_file_is_rejected() {
    let dir = TestDir::new();
    let file = write(&dir, vec![("a", Arc::new(Int64Array::from(vec![1, 2])))], 10);
    let files = open(&[&file], &schema("[[number]]\ncolumn = \"a\"")).expect("files");
    for (group, end) in [(1, 1), (0, 3)] {
        let part = Part::Rows { group, start: 0, end };
        let error = message(files.open(&Split { file: file.clone(), part, rows: None }));
        assert!(error.contains("the file may have changed"), "{error}");
    }
}

#[test]
fn shuffled_rows_use_the_dictionary_of_their_own_column_chunk() {
    const ROWS: u64 = 70_000;
    let dir = TestDir::new();
    // Each file, row group and column has other values. The second column outgrows its dictionary.
    let value = |file: usize, row: u64, column: u64| {
        (file as u64 * ROWS + row) / [50, 2][column as usize] * 2 + column
    };
    let files = ["0.parquet", "1.parquet"];
    for (file, name) in files.into_iter().enumerate() {
        let column = |column| {
            let values = (0..ROWS).map(|row| value(file, row, column) as f32);
            Arc::new(Float32Array::from_iter_values(values)) as ArrayRef
        };
        let batch = RecordBatch::try_from_iter([("a", column(0)), ("b", column(1))]).unwrap();
        let properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_max_row_group_row_count(Some(40_000))
            .set_data_page_row_count_limit(3000)
            .set_dictionary_page_size_limit(40_000)
            .set_statistics_enabled(EnabledStatistics::None)
            .set_offset_index_disabled(file == 0)
            .build();
        let out = File::create(dir.path(name)).unwrap();
        let mut writer = ArrowWriter::try_new(out, batch.schema(), Some(properties)).unwrap();
        writer.write(&batch).unwrap();
        writer.close().unwrap();
    }
    let schema = schema("[[number]]\ncolumn = \"a\"\n[[number]]\ncolumn = \"b\"");
    let data = open(&files.map(|name| dir.name(name)), &schema).unwrap();
    let mut seen = std::collections::BTreeSet::new();
    for batch in batches(data, schema, EpochOptions { seed: Some(3), ..options(512) }).unwrap() {
        for (origin, numbers) in batch.origins.iter().zip(batch.numbers.chunks(2)) {
            let (file, row) = (usize::from(origin.split.file.ends_with(files[1])), origin.row - 1);
            assert_eq!(numbers, [0, 1].map(|column| value(file, row, column) as f32));
            assert!(seen.insert((file, row)));
        }
    }
    assert_eq!(seen.len() as u64, 2 * ROWS);
}
