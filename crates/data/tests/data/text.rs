//! Tests for CSV, TSV, libFM and libsvm files.

use std::sync::Arc;

use downpour_data::{Dataset, encode_from_file, open, row_in_file};
use downpour_features::{Encoder, Part};

use crate::{TestDir, all, batches, message, options, schema, text};

const NUMBERS: &str = "[[number]]\ncolumns = [\"a\", \"b\"]";

#[test]
fn csv_handles_quotes_crlf_bom_and_blank_lines() {
    let content = "\u{feff}b,\"a\"\r\n1,\"2\"\r\n\r\n\"3\",4\r\n\n";
    let batch = text("x.csv", content, NUMBERS).expect("a batch");
    assert_eq!(batch.numbers, [2.0, 1.0, 4.0, 3.0]);
    assert_eq!(batch.origins.iter().map(|origin| origin.row).collect::<Vec<_>>(), [2, 4]);
}

#[test]
fn quoted_field_can_contain_quotes_and_delimiters() {
    let schema = "dim = 1\n[[key]]\ncolumn = \"a\"";
    let quoted = text("x.csv", "a,b\n\"x,\"\"y\"\"\",1\n", schema).expect("a batch");
    let key = downpour_features::Salt::new("a").key(b"x,\"y\"");
    assert_eq!(quoted.features[0].keys, [key]);
}

#[test]
fn spaces_delimiters_and_headers_follow_the_schema() {
    let layout = "[file]\ncolumns = [\"a\", \"_\", \"b\"]\ndelimiter = \";\"\ntrim = true\n";
    let plain = text("x.csv", " 1 ; z ; 2\n", &format!("{layout}{NUMBERS}")).expect("a batch");
    assert_eq!(plain.numbers, [1.0, 2.0]);
    let layout = "[file]\ncolumns = [\"a\", \"b\"]\nheader = true\n";
    let renamed =
        text("x.csv", "old,names\n1,2\n", &format!("{layout}{NUMBERS}")).expect("a batch");
    assert_eq!(renamed.numbers, [1.0, 2.0]);
}

#[test]
fn byte_ranges_cover_each_line_exactly_once() {
    let dir = TestDir::new();
    let content: String = (0..200).map(|i| format!("{},{i}\n", "x".repeat(i % 7))).collect();
    let file = dir.file("x.csv", format!("c,a\n{content}"));
    let schema = schema("[[number]]\ncolumn = \"a\"");
    for bytes_max in [1, 7, 64, 1000, 1 << 20] {
        let files = open(&[&file], &schema).expect("files").split_size(1, bytes_max);
        let batch = batches(files, schema.clone(), options(1000)).expect("batches").remove(0);
        let expected: Vec<f32> = (0..200_u16).map(f32::from).collect();
        assert_eq!(batch.numbers, expected, "{bytes_max}");
        let last = &batch.origins[199];
        assert_eq!(row_in_file(&last.split, last.row), 201, "{bytes_max}");
    }
}

#[test]
fn error_in_a_byte_range_names_the_range_or_the_line() {
    let dir = TestDir::new();
    let file = dir.file("x.csv", "a\n1\n2\nx\n");
    let schema = schema("[[number]]\ncolumn = \"a\"");
    let files = open(&[&file], &schema).expect("files").split_size(1, 4);
    let split = Arc::new(files.splits().expect("splits").remove(1));
    let chunk = files.open(&split).expect("a reader").next().expect("a chunk").expect("rows");
    let encoder = Encoder::new(schema);
    let in_range = message(encoder.encode(&split, &chunk));
    assert!(in_range.starts_with("x.csv (bytes 4 to 8): row 2,"), "{in_range}");
    let in_file = message(encode_from_file(&encoder, &split, &chunk));
    assert!(in_file.starts_with("x.csv: row 4,"), "{in_file}");
}

#[test]
fn splits_are_sorted_by_file_and_offset() {
    let dir = TestDir::new();
    let b = dir.file("b.csv", "a\n1\n");
    let a = dir.file("a.csv", "a\n1\n2\n3\n");
    dir.file("_SUCCESS", "");
    let schema = schema("[[number]]\ncolumn = \"a\"");
    let directory = dir.name("");
    let pattern = dir.name("[ab].c*");
    for paths in [vec![&b, &a, &b], vec![&directory], vec![&pattern]] {
        let splits =
            open(&paths, &schema).expect("files").split_size(1, 5).splits().expect("splits");
        assert_eq!(splits.len(), 3, "{splits:?}");
        assert!(splits.is_sorted());
        assert_eq!(splits[1].part, Part::Bytes { start: 4, end: 8 });
    }
}

#[test]
fn dataset_dirs_are_read_and_links_and_dotfiles_skipped() {
    let dir = TestDir::new();
    dir.file("jan.csv", "a\n1\n");
    std::fs::create_dir(dir.path("feb.csv")).expect("a directory");
    dir.file("feb.csv/part-0.csv", "a\n2\n");
    std::fs::create_dir(dir.path("old")).expect("a directory");
    dir.file("old/dec.csv", "a\n9\n");
    std::fs::create_dir(dir.path(".checkpoints")).expect("a directory");
    dir.file(".checkpoints/jan.csv", "a\n9\n");
    dir.file("._jan.csv", "a\n9\n");
    std::os::unix::fs::symlink(dir.path("jan.csv"), dir.path("latest.csv")).expect("a link");
    for path in ["", "*.csv", "*"] {
        let read = all(&[&dir.name(path)], schema("[[number]]\ncolumn = \"a\"")).expect("rows");
        assert_eq!(read.numbers, [2.0, 1.0], "{path}");
    }
    let read = all(&[&dir.name("**/*.csv")], schema("[[number]]\ncolumn = \"a\"")).expect("rows");
    assert_eq!(read.numbers, [2.0, 1.0, 9.0], "`**` includes subdirectories");
    let read = all(&[&dir.name("._*.csv")], schema("[[number]]\ncolumn = \"a\"")).expect("rows");
    assert_eq!(read.numbers, [9.0], "an explicit dot matches dotfiles");
}

#[test]
fn trim_does_not_strip_delimiter() {
    let layout = "[file]\ndelimiter = \"\\t\"\ntrim = true\n";
    let content = "a\tc\tb\n\"1\"\t\t \"2\" \n";
    let batch = text("x.csv", content, &format!("{layout}{NUMBERS}"));
    assert_eq!(batch.expect("a batch").numbers, [1.0, 2.0]);
}

#[test]
fn libsvm_indices_are_keys_and_values_their_weights() {
    let content = "# a comment\n+1 3:0.5 8:1 # why\n\n-1 qid:9 4:2\n";
    let schema = "dim = 1\nuser = \"qid\"\nmissing = []\n[[label]]\ncolumn = \"label\"\nthreshold = 0.0\n\
                  [[key]]\ncolumn = \"index\"\nraw = true\nweights = \"index.value\"";
    let batch = text("x.libsvm", &content.replace("+1", "+1 qid:8"), schema).expect("a batch");
    assert_eq!(batch.labels, [1.0, 0.0]);
    assert_eq!(batch.features[0].offsets, [0, 2, 3]);
    assert_eq!(batch.features[0].keys, [3, 8, 4]);
    assert_eq!(batch.features[0].weights, [0.5, 1.0, 2.0]);
    assert_eq!(batch.origins.iter().map(|origin| origin.row).collect::<Vec<_>>(), [2, 4]);
}

#[test]
fn repeated_libfm_field_is_a_list_and_absent_field_is_empty() {
    let schema =
        "dim = 1\n[[label]]\ncolumn = \"label\"\n[[key]]\ncolumns = [\"f0..f2\"]\nraw = true";
    let batch = text("x.libfm", "1 0:5:1 2:7:1 2:8:1\n0 1:6:1 9:1:1\n", schema).expect("a batch");
    assert_eq!(
        batch.features.iter().map(|f| f.row(0)).collect::<Vec<_>>(),
        [&[5][..], &[], &[7, 8]]
    );
    assert_eq!(batch.features.iter().map(|f| f.row(1)).collect::<Vec<_>>(), [&[][..], &[6], &[]]);
}

#[test]
fn value_has_same_key_in_all_formats() {
    let dir = TestDir::new();
    let csv = dir.file("a.csv", "label,f1\n1,42\n");
    let libfm = dir.file("b.libfm", "1 1:42:1\n");
    let schema = schema("dim = 1\n[[key]]\ncolumn = \"f1\"");
    let batch = all(&[&csv, &libfm], schema).expect("a batch");
    assert_eq!(batch.features[0].keys[0], batch.features[0].keys[1]);
}

/// Returns the keys of the texts in the column `a`.
fn keys_of(texts: &[&str]) -> Vec<u64> {
    texts.iter().map(|text| downpour_features::Salt::new("a").key(text.as_bytes())).collect()
}

const KEY: &str = "dim = 1\n[[key]]\ncolumn = 'a'\n";

#[test]
fn each_writers_quoting_gives_the_written_text() {
    const SPARK: &str = "part-00000-1-c000.csv";
    for (name, options, content, expected) in [
        ("x.csv", "", "a,b\n\"x\\\" y\",1\n\"z\\\"\",1\n", &["x\" y", "z\""][..]),
        ("x.csv", "", "a,b\n\"C:\\\",1\n\"\\\\,\",1\n", &["C:\\", "\\\\,"]),
        (SPARK, "", "a,b\n\"\\\\,\",1\n", &["\\,"]),
        (SPARK, "escape = '\"'", "a,b\n\"\\\\,\",1\n", &["\\\\,"]),
        ("x.csv", "escape = '\\'", "a,b\n\"\\\\,\",1\n", &["\\,"]),
        (SPARK, "", "a,b\n\"\\\\,\",1\n\"x\"\"\",1\n", &["\\\\,", "x\""]),
        ("x.csv", "", "a,b\n\"\\\\,\",1\n\"x\\\"\",1\n", &["\\,", "x\""]),
        ("x.csv", "", "b,a\r\n1,\"x\r\n\r\ny\"\r\n1,z", &["x\r\n\r\ny", "z"]),
        ("x.tsv", "", "a\tb\n\"x\"\"\"\t1\n\"x\" y\t1\n\"z\t1\n", &["x\"", "\"x\" y", "\"z"]),
        ("x.tsv", "", "a\tb\n\"x\ny\"\t1\n", &["x\ny"]),
        ("x.tsv", "quotes = false", "a\tb\n\"x\"\t1\n", &["\"x\""]),
        ("x.csv", "delimiter = '::'", "b::a\n1::x:y\n1::\"u::v\"\n", &["x:y", "u::v"]),
        ("x.csv", "delimiter = '¦'", "b¦a\n1¦ü\n", &["ü"]),
    ] {
        let batch = text(name, content, &format!("{KEY}[file]\n{options}")).expect(content);
        assert_eq!(batch.features[0].keys, keys_of(expected), "{content}");
    }
}

#[test]
fn ambiguous_quotes_and_headers_are_errors() {
    for (name, options, content, expected) in [
        (
            "x.tsv",
            "",
            "b\ta\n1\t\"x\n2\ty\"\n",
            "row 2: a quote starts a field and ends on a later",
        ),
        ("x.csv", "columns = ['a', 'b']", "a,b\n1,2\n", "set `header = true`"),
        ("x.csv", "columns = ['a', 'b']\nheader = true", "c,a\n1,2\n", "in another position"),
        ("x.csv", "", "1,2\n3,4\n", "`[file] columns`"),
        ("x.csv", "columns = ['aa']", "1\n", "did you mean \"aa\"?"),
        ("x.csv", "", "a:b\n1:2\n", "set `delimiter`"),
    ] {
        let error = message(text(name, content, &format!("{KEY}[file]\n{options}")));
        assert!(error.contains(expected), "{error}");
    }
}

proptest::proptest! {
    #[test]
    fn splits_cover_each_quoted_record_exactly_once(
        values in proptest::collection::vec("[x,\"\\n\\\\]{0,6}", 1..30),
        bytes_max in 1_u64..60,
    ) {
        let values = Vec::from_iter(values.iter().map(|value| format!("<{value}>")));
        let rows = values.iter().map(|value| format!("1,\"{}\"\n", value.replace('"', "\"\"")));
        let dir = TestDir::new();
        let file = dir.file("x.csv", format!("b,a\n{}", rows.collect::<String>()));
        let schema = schema(&format!("{KEY}[file]\nescape = '\"'"));
        let files = open(&[&file], &schema).expect("files").split_size(1, bytes_max);
        let batch = batches(files, schema, options(1000)).expect("batches").remove(0);
        assert_eq!(batch.features[0].keys, keys_of(&Vec::from_iter(values.iter().map(String::as_str))));
    }
}

#[test]
fn late_line_break_at_a_split_boundary_is_never_misread() {
    // With this many files, only the first 128 KiB of each are searched for line breaks.
    let dir = TestDir::new();
    (0..130).for_each(|index| _ = dir.file(&format!("{index}.csv"), "b,a\n"));
    let filler = format!("1,{}\n", "x".repeat(1000)).repeat(140);
    dir.file("x.csv", format!("b,a\n{filler}1,\"{}\"\n", "1,x\n".repeat(40_000)));
    let read = |options_text: &str| {
        let schema = schema(&format!("{KEY}[file]\n{options_text}"));
        batches(open(&[dir.name("")], &schema)?, schema, options(1 << 20))
    };
    let error = message(read(""));
    assert!(error.starts_with("x.csv: row 142:") && error.contains("multiline = true"), "{error}");
    assert_eq!(read("multiline = true").expect("batches")[0].rows(), 141);
}

#[test]
fn gzip_and_zstd_are_read_and_truncation_is_an_error() {
    use std::io::Write as _;
    let gzip = |text: &str| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()).expect("compressed")
    };
    let zstd = |text: &str| zstd::encode_all(text.as_bytes(), 1).expect("compressed");
    let dir = TestDir::new();
    // Parallel compressors write several members or frames.
    for (name, bytes) in [
        ("x.csv.gz", [gzip("a,b\n1,2\n"), gzip("3,4\n")].concat()),
        ("x.csv.zst", [zstd("a,b\n1,2\n"), zstd("3,4\n")].concat()),
        ("misnamed.csv", gzip("a,b\n1,2\n3,4\n")),
    ] {
        let batch = all(&[&dir.file(name, &bytes)], schema(NUMBERS)).expect(name);
        assert_eq!(batch.numbers, [1.0, 2.0, 3.0, 4.0]);
        let cut = all(&[&dir.file(name, &bytes[..bytes.len() - 3])], schema(NUMBERS));
        assert!(message(cut).contains("cannot decompress"), "{name}");
    }
    let empty = dir.file("empty.csv.gz", gzip(""));
    assert_eq!(
        all(&[&empty, &dir.file("y.csv", "a,b\n1,2")], schema(NUMBERS)).expect("rows").rows(),
        1
    );
    let refused = all(&[&dir.file("x.csv.bz2", "BZh9")], schema(NUMBERS));
    assert!(message(refused).contains("compressed with bzip2"));
}

#[test]
fn widened_float32_is_in_the_bucket_of_its_decimal() {
    let schema = "dim = 1\n[[bucket]]\ncolumn = 'a'\nboundaries = [0.7]";
    let batch = text("x.csv", "a\n0.7\n0.699999988079071\n0.69999999\n", schema).expect("a batch");
    let keys = &batch.features[0].keys;
    assert!(keys[0] == keys[1] && keys[1] != keys[2]);
}
