//! JSON Lines, Avro and TFRecord files. `golden/formats.py` writes the inputs.

use std::num::NonZeroUsize;

use downpour_data::profile::{Profile, Scan};
use downpour_data::{Unlabeled, open, open_all_columns};
use downpour_features::{Encoded, FileSpec, Schema};
use proptest::prelude::*;

use crate::{TestDir, all, batches, message, options, schema, text};

const FILES: [&str; 8] = [
    "rows.jsonl",
    "null.avro",
    "deflate.avro",
    "snappy.avro",
    "zstandard.avro",
    "rows.tfrecord",
    "gzip.tfrecord",
    "zlib.tfrecord",
];
const RAW: &str = "dim = 1\n[[key]]\ncolumn = 'a'\nraw = true\n";

fn case(name: &str) -> String {
    format!("{}/tests/cases/formats/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn clicks() -> Schema {
    Schema::load(case("schema.toml")).unwrap()
}

fn read(name: &str, schema: &Schema, split_bytes: u64) -> downpour_features::Result<Encoded> {
    let files = open(&[case(name)], schema)?.split_size(1000, split_bytes);
    let mut batch = batches(files, schema.clone(), options(1000))?.remove(0);
    batch.origins.clear();
    batch.finished.clear();
    Ok(batch)
}

#[test]
fn every_format_and_split_size_gives_the_keys_of_parquet() {
    let map = schema("dim = 1\n[[key]]\ncolumn = 'tags'");
    for (schema, names) in [(clicks(), &FILES[..]), (map, &FILES[..2])] {
        let expected = read("rows.parquet", &schema, 1).unwrap();
        assert_eq!(expected.rows(), 20);
        for name in names {
            for bytes in [41, 500, 1 << 20] {
                assert_eq!(read(name, &schema, bytes).unwrap(), expected, "{name}, {bytes}");
            }
        }
    }
}

#[test]
fn errors_count_rows_from_the_start_of_the_file() {
    let positive = Vec::from_iter((0..17).map(|code| code.to_string()));
    let labels = format!("[[label]]\ncolumn = 'code'\npositive = {positive:?}\nnegative = ['x']");
    let schema = schema(&format!("[[number]]\ncolumn = 'price'\n{labels}"));
    for name in FILES {
        let error = message(read(name, &schema, 400));
        assert!(error.contains("row 18, column \"code\""), "{error}");
    }
}

#[test]
fn every_format_can_be_profiled_and_scored() {
    for name in FILES {
        let paths = [case(name)];
        let spec = FileSpec::default();
        let files = open_all_columns(&paths, &spec).unwrap();
        assert_eq!((files.summary().rows, files.summary().exact), (20, true), "{name}");
        let scan = Scan { threads: NonZeroUsize::MIN, sample_rows: None };
        let profile = scan.run(&files, &Profile::new(&[]), |_| {}).unwrap().statistics;
        assert!(profile.columns.iter().all(|column| column.unsupported.is_none()), "{name}");
        assert_eq!(profile.column("events.item").unwrap().missing(), 5, "{name}");
        let dense = files.infer_list_lengths(&schema("[[number]]\ncolumn = 'dense'")).unwrap();
        assert_eq!(dense.numbers().len(), 2, "{name}");

        let keep = ["id", "kind", "user.id", "events.item"];
        let data = Unlabeled::open(&paths, &clicks(), &spec, &["item"], &keep).unwrap();
        let kept = data.rows().unwrap().next().unwrap().unwrap().kept;
        let shown = |column: usize| arrow_cast::display::array_value_to_string(&kept[column], 1);
        assert_eq!([0, 1, 3].map(|at| shown(at).unwrap()), ["-9223372036854775806", "app", "[1]"]);
    }
}

#[test]
fn truncated_files_and_other_codecs_are_errors() {
    let dir = TestDir::new();
    for name in FILES {
        let bytes = std::fs::read(case(name)).unwrap();
        for cut in [2, 30, 200] {
            let path = dir.file(name, &bytes[..bytes.len() - cut]);
            assert!(all(&[&path], clicks()).is_err(), "{name}, {cut}");
        }
    }
    assert!(message(read("bzip2.avro", &clicks(), 1)).contains("codec cannot be read"));
}

#[test]
fn json_values_are_read_exactly_whatever_their_shape() {
    let cases: [(&str, &[u64]); 10] = [
        ("18446744073709551615", &[u64::MAX]),
        ("[1e3, null, \"12\", 4.0]", &[1000, 12, 4]),
        ("null", &[]),
        ("\"NaN\"", &[]),
        ("NaN", &[]),
        (r#"{"7": 0.5}"#, &[7]),
        (r#"{"type": 1, "values": [0, 2]}"#, &[1]),
        (r#"{"type": 0, "size": 5, "indices": [3], "values": [2]}"#, &[3]),
        (r#"1, "b": "\ud83d", "\u0061": 2"#, &[2]),
        ("true", &[1]),
    ];
    let lines = cases.map(|(value, _)| format!("{{\"a\": {value}}}\r\n\n")).concat();
    let batch = text("a.json", &lines, RAW).unwrap();
    for (row, (value, keys)) in cases.into_iter().enumerate() {
        assert_eq!(batch.features[0].row(row), keys, "{value}");
    }
    for (line, expected) in [
        (r#"{"a": 1.5}"#, "not a 64-bit integer"),
        (r#"{"a": 9007199254740993.0}"#, "may have lost digits"),
        (r#"{"a": NaNs}"#, "not a valid JSON object"),
        (r#"{"a": [[1]]}"#, "nested lists"),
        (r#"[{"a": 1}]"#, "one object per line"),
        (r#"{"a": 1}{"a": 2}"#, "one object per line"),
        (r#"{"aa": 1}"#, "did you mean \"aa\""),
        ("{}", "no fields"),
    ] {
        let error = message(text("a.json", line, RAW));
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn json_files_are_data_unless_they_are_beside_other_data() {
    let dir = TestDir::new();
    dir.file("csv/day=1/a.csv", "a\n1\n");
    dir.file("csv/info.json", "{\n}");
    assert_eq!(all(&[&dir.name("csv where day = 1")], schema(RAW)).unwrap().rows(), 1);

    dir.file("json/day=1/part-0.json", r#"{"a": 1}"#);
    let sparse = dir.file("json/day=2/part-0.json", r#"{"b": 1}"#);
    assert_eq!(all(&[&dir.name("json")], schema(RAW)).unwrap().features[0].offsets, [0, 1, 1]);
    let listed = schema(&format!("{RAW}[file]\nformat = 'json'\ncolumns = ['a']"));
    assert_eq!(all(&[&sparse], listed).unwrap().features[0].offsets, [0, 0]);
}

proptest! {
    #[test]
    fn damaged_files_never_panic_or_lose_rows(
        name in prop::sample::select(&FILES[..]),
        changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..3),
    ) {
        let mut bytes = std::fs::read(case(name)).unwrap();
        for (at, byte) in changes {
            *at.get_mut(&mut bytes) = byte;
        }
        let dir = TestDir::new();
        let files = open(&[dir.file(name, bytes)], &clicks());
        let read = files.and_then(|files| batches(files.split_size(1, 1500), clicks(), options(99)));
        if let Ok(batches) = read {
            prop_assert_eq!(batches[0].rows(), 20);
        }
    }
}
