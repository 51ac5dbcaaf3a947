//! Tests of which files a path selects, and of what is said about the others.

use downpour_data::{Dataset as _, open};
use downpour_features::Salt;

use crate::{TestDir, all, message, schema};

const NUMBER: &str = "[[number]]\ncolumn = 'a'\n";

fn partitioned() -> TestDir {
    let dir = TestDir::new();
    dir.file("t/day=2026-12-01/hour=9/part-0.csv", "a\n1\n");
    dir.file("t/day=2026-12-01/hour=10/part-0.csv", "a\n2\n");
    dir.file("t/day=2026-12-02/hour=9/part-0.csv", "a\n3\n");
    dir.file("t/day=2026-12-02/hour=9/part-1.csv", "");
    dir.file("t/day=__HIVE_DEFAULT_PARTITION__/hour=9/part-0.csv", "a\n4\n");
    dir.file("t/_SUCCESS", "{}");
    dir
}

#[test]
fn conditions_select_partitions() {
    let dir = partitioned();
    for (path, expected) in [
        ("t", &[2.0, 1.0, 3.0, 4.0][..]),
        ("t/*", &[2.0, 1.0, 3.0, 4.0]),
        ("t/**", &[2.0, 1.0, 3.0, 4.0]),
        ("t where day >= 2026-12-02", &[3.0]),
        ("t/ WHERE day != 2026-12-02 and hour > 9", &[2.0]),
        ("t/*/*/*.csv where day is null or hour = 10", &[2.0, 4.0]),
        ("t/day=2026-12-01 where hour < 10", &[1.0]),
    ] {
        assert_eq!(
            all(&[&dir.name(path)], schema(NUMBER)).expect(path).numbers,
            expected,
            "{path}"
        );
    }
    for (path, expected) in [
        ("t where day > 2027-01-01", "no partition meets the condition"),
        ("t where a = 1", "is not partitioned by \"a\" (its partition columns: day, hour)"),
        ("t where day > 20261201", "cannot compare"),
        ("t@v1", "only a Delta or Iceberg table has versions"),
    ] {
        let error = message(open(&[dir.name(path)], &schema(NUMBER)));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn partition_values_are_columns() {
    let dir = partitioned();
    let only_partitions = "dim = 1\n[[key]]\ncolumn = 'day'\n[[number]]\ncolumn = 'hour'";
    let batch = all(&[&dir.name("t")], schema(only_partitions)).expect("rows");
    assert_eq!(batch.numbers, [10.0, 9.0, 9.0, 9.0]);
    assert_eq!(batch.features[0].row(2), [Salt::new("day").key(b"2026-12-02")]);
    assert!(batch.features[0].row(3).is_empty());
    dir.file("t/loose.csv", "a\n5\n");
    let error = message(all(&[&dir.name("t")], schema(only_partitions)));
    assert!(
        error.starts_with("t/loose.csv: no column") && error.contains("folder names"),
        "{error}"
    );
    let error = message(open(&[dir.name("t where hour = 9")], &schema(NUMBER)));
    assert!(error.contains("loose.csv is not partitioned"), "{error}");
}

#[test]
fn everything_unread_is_hidden_empty_or_named_in_a_warning() {
    let dir = TestDir::new();
    let named = ["README.md", "rows.json", "a.tar.gz", "b.zip", "a.csv.gz", "part-0", "_b.csv"];
    for name in named.iter().chain(&["a.csv", "old/a.csv", ".a.csv.crc"]) {
        dir.file(name, "a\n1\n");
    }
    dir.file("empty.parquet", "");
    let files = open(&[dir.name("")], &schema(NUMBER)).expect("files");
    assert_eq!(files.summary().to_string(), "1 file, 1 rows, 4 bytes");
    let warnings = files.summary().warnings.join("\n");
    for name in named.iter().chain(&["old"]) {
        assert!(warnings.contains(&dir.name(name)), "{name}: {warnings}");
    }
    assert!(!warnings.contains(".crc") && !warnings.contains("empty.parquet"), "{warnings}");

    let as_csv = schema(&format!("{NUMBER}[file]\nformat = 'csv'"));
    let files = open(&[dir.name(""), dir.name("old")], &as_csv).expect("files");
    assert_eq!(files.files().len(), 3, "a.csv, part-0 and old/a.csv");
    assert!(!files.summary().warnings.concat().contains(&dir.name("old")));
    dir.file("c.csv.snappy", "?");
    assert!(message(open(&[dir.name("")], &as_csv)).contains("compressed with Snappy"));
}

#[test]
fn tables_of_other_formats_are_refused_at_any_depth() {
    let markers = [
        ("metadata/v1.metadata.json", "Iceberg"),
        (".hoodie/x", "Hudi"),
        ("schema/schema-0", "Paimon"),
    ];
    for (marker, format) in markers {
        let dir = TestDir::new();
        dir.file(&format!("t/{marker}"), "{}");
        dir.file("t/data/day=1/a.parquet", "PAR1");
        for path in ["t", "t/data", "t/data/day=1/a.parquet", "t/**/*.parquet", "*"] {
            let error = message(open(&[dir.name(path)], &schema(NUMBER)));
            assert!(error.contains(&format!("Apache {format} table")), "{path}: {error}");
        }
    }
}

#[test]
fn file_that_changes_after_the_listing_is_an_error() {
    let dir = TestDir::new();
    let files = open(&[dir.file("a.csv", "a\n1\n")], &schema(NUMBER)).expect("files");
    dir.file("a.csv", "a\n1\n2\n");
    let split = &files.splits().expect("splits")[0];
    assert!(message(files.open(split)).starts_with("a.csv: the file changed"));
}

#[test]
fn rows_of_large_text_are_estimated() {
    let dir = TestDir::new();
    (0..130).for_each(|index| _ = dir.file(&format!("{index}.csv"), "a\n"));
    dir.file("x.csv", format!("a\n{}", format!("{}\n", "1".repeat(99)).repeat(5000)));
    let files = open(&[dir.name("")], &schema(NUMBER)).expect("files");
    assert!(!files.summary().exact && files.summary().rows.abs_diff(5000) < 50);
}

#[test]
fn expanded_patterns_read_what_the_folder_does() {
    let dir = TestDir::new();
    let names = ["a.csv", "a.csv.gz", "README.md", "day=1/_SUCCESS"];
    let mut paths = names.map(|name| dir.file(name, "a\n1\n"));
    paths[3] = dir.name("day=1");
    let files = open(&paths, &schema(NUMBER)).expect("files");
    assert_eq!(Vec::from_iter(files.files()), [&paths[0]]);
    assert_eq!(files.summary().warnings.len(), 2, "{:?}", files.summary().warnings);
}

#[test]
fn unfinished_write_is_refused_unless_it_adds_other_rows() {
    let dir = TestDir::new();
    let done = dir.file("t/day=1/a.csv", "a\n1\n");
    let pending = dir.file("t/_temporary/0/task/day=2/b.csv", "a\n2\n");
    let expanded = [vec![done.clone(), pending], vec![done, dir.name("t/_temporary")]];
    let named = ["t", "t where day < 3"].map(|path| vec![dir.name(path)]);
    for paths in expanded.iter().chain(&named) {
        assert!(message(open(paths, &schema(NUMBER))).contains("is running or has failed"));
    }
    for path in ["t where day < 2", "t/*/*.csv"] {
        assert_eq!(open(&[dir.name(path)], &schema(NUMBER)).expect(path).summary().rows, 1);
    }
}

#[test]
fn only_committed_files_of_a_spark_stream_are_read() {
    let dir = TestDir::new();
    let committed = dir.file("t/day=1/a.csv", "a\n1\n");
    let failed = dir.file("t/day=1/b.csv", "a\n1\n");
    dir.file("t/_spark_metadata/0", "v1\n{\"path\":\"hdfs://out/day=1/a.csv\"}\n");
    for path in ["t", "t/day=1", "t/*/*.csv"] {
        let files = open(&[dir.name(path)], &schema(NUMBER)).expect(path);
        assert_eq!(Vec::from_iter(files.files()), [&committed]);
        assert!(files.summary().warnings.concat().contains(&failed), "{path}");
    }
    assert_eq!(open(&[failed], &schema(NUMBER)).expect("a named file").summary().rows, 1);
}

#[test]
fn header_without_rows_is_an_error() {
    assert!(message(crate::text("x.csv", "a\n", NUMBER)).contains("no rows"));
}

#[test]
fn links_into_a_delta_table_select_its_live_files() {
    let dir = TestDir::new();
    for entry in
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases/delta")).unwrap()
    {
        let file = entry.expect("an entry").path();
        if let (true, Some(name)) = (file.is_file(), file.file_name()) {
            std::os::unix::fs::symlink(&file, dir.0.path().join(name)).expect("a link");
        }
    }
    assert_eq!(open(&[dir.name("")], &schema(NUMBER)).expect("files").summary().rows, 108);
}

#[test]
fn polars_integers_and_durations_have_the_keys_of_their_digits() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases/pl_wide.parquet");
    for (column, expected) in [
        ("signed", ["-1", "170141183460469231731687303715884105727"]),
        ("unsigned", ["258", "340282366920938463463374607431768211455"]),
        ("items", ["-2", "3"]),
        ("ms", ["1", "3600"]),
        ("us", ["1", "3600"]),
    ] {
        let batch = all(&[file], schema(&format!("dim = 1\n[[key]]\ncolumn = '{column}'")));
        let keys = expected.map(|text| Salt::new(column).key(text.as_bytes()));
        assert_eq!(batch.expect(column).features[0].keys, keys, "{column}");
    }
}
