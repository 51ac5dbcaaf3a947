//! Fuzzes the readers of CSV, TSV, libFM and libsvm. The first byte of the input selects the format
//! and its options, and the rest is the file. Its rows must not depend on how it is split.

#![no_main]

use std::sync::LazyLock;

use downpour_data::open;
use downpour_features::Schema;
use downpour_fuzz::{rows, write_seeds};
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: write_seeds("text", seeds()), |data: &[u8]| run(data));

const DELIMITED: &str = "missing = ['?']\n[[label]]\ncolumn = 'y'\noptional = true\n[[key]]\n\
    column = 'a'\nseparator = '|'\n[[key]]\ncolumn = 'b'\n[[cross]]\ncolumns = ['a', 'b']";
const FIELDS: &str = "user = 'qid'\n[[label]]\ncolumn = 'label'\n[[key]]\n\
    columns = ['index', 'f0']\nweights = '{column}.value'";
const INDICES: &str = "[[key]]\ncolumn = 'index'\nweights = 'index.value'\nraw = true";

/// Each variant's file name, schema, options under `[file]`, and a valid file.
const VARIANTS: [(&str, &str, &str, &str); 10] = [
    ("a.csv", DELIMITED, "", "y,a,b\n1,x|y,42.0\n0,\"p,\"\"q\"\"\",?\n,\"two\nlines\",True\n"),
    (
        "a.csv",
        DELIMITED,
        "columns = ['y', 'a', 'b']\nquotes = false",
        "\u{feff}1,a,b\r\n\r\n0,\",\r\n",
    ),
    ("a.csv", DELIMITED, "delimiter = '::'\ntrim = true", "y::a::b\n 1 :: \"a\" ::b:c\n0::::\n"),
    ("a.csv", DELIMITED, "escape = '\\'\nmultiline = true", "y,a,b\n1,\"a\\\"\n\",\"\\\\\"\n"),
    (
        "a.csv",
        DELIMITED,
        "columns = ['y', 'a', 'b']\nheader = true",
        "b,y,a\n4.2E1,1,08:30:00.50\n",
    ),
    ("part-0-c000.csv", DELIMITED, "", "y,a,b\n1,\"a\\\"b\",2026-01-31T09:30:00.250+01:00\n"),
    ("a.tsv", DELIMITED, "", "y\ta\tb\n1\t\"Al\" B\tc\n0\t\"a\tb\"\t\"c\nd\"\n"),
    ("a.csv", "[[key]]\ncolumn = 'a'", "", "a\n\n123E4567-E89B-12D3-A456-426614174000\n\"\"\n"),
    ("a.libfm", FIELDS, "", "1 qid:3 0:7:0.5 0:8:1 5:1\n# comment\n0 qid:4 1:2:1e-3\n"),
    ("a.libsvm", INDICES, "", "+1 1:0.5 18446744073709551615:2 # comment\n\n3:1\n"),
];

fn seeds() -> impl Iterator<Item = Vec<u8>> {
    VARIANTS.iter().zip(b'0'..).map(|((.., file), first)| [&[first][..], file.as_bytes()].concat())
}

fn run(data: &[u8]) {
    static SCHEMAS: LazyLock<[Schema; 10]> = LazyLock::new(|| {
        let text = |inputs, file| format!("dim = 1\n{inputs}\n[file]\n{file}");
        VARIANTS.map(|(_, inputs, file, _)| Schema::parse(&text(inputs, file)).expect("a schema"))
    });
    let Some((first, content)) = data.split_first() else { return };
    if rows::is_for_another_library(content) {
        return;
    }
    let variant = usize::from(first.wrapping_sub(b'0')) % VARIANTS.len();
    let name = VARIANTS[variant].0.replace('.', &format!("-{}.", std::process::id()));
    let path = std::env::temp_dir().join(name);
    std::fs::write(&path, content).expect("the temporary directory is writable");
    compare(path.to_str().expect("a UTF-8 path"), content, &SCHEMAS[variant]);
    std::fs::remove_file(path).expect("the file exists");
}

fn compare(path: &str, content: &[u8], schema: &Schema) {
    let Ok(files) = open(&[path], schema) else { return };
    let split_bytes = (content.len() as u64 / 4).max(8);
    let whole = rows::read(files.clone(), schema);
    let split = rows::read(files.split_size(1, split_bytes), schema);
    // Only the first split looks for the header, so it must not be filled by blank lines. Real
    // splits have tens of kilobytes.
    let text = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
    if let (Ok(whole), false) = (whole, matches!(text, [b'\n' | b'\r', ..])) {
        rows::assert_same(&whole, &split.expect("a file that is valid as a whole can be split"));
    }
}
