//! Fuzzes the readers of JSON Lines, TFRecord and Avro. The first byte of the input selects the
//! format. Its rows must not depend on how the file is split.

#![no_main]

use std::sync::LazyLock;

use downpour_data::open;
use downpour_features::Schema;
use downpour_fuzz::{rows, write_seeds};
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: write_seeds("records", seeds()), |data: &[u8]| run(data));

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/data/tests/cases/formats");
const FILES: [&str; 3] = ["rows.jsonl", "rows.tfrecord", "null.avro"];
/// A TFRecord has 8 bytes of length and their checksum before its data, and a checksum after it.
const TFRECORD_HEAD_BYTES: usize = 12;

fn seeds() -> [Vec<u8>; 3] {
    let [json, tfrecord, avro] =
        FILES.map(|name| std::fs::read(format!("{CASES}/{name}")).expect("the case exists"));
    let lines = Vec::from_iter(json.split_inclusive(|byte| *byte == b'\n').take(2));
    let length = u64::from_le_bytes(*tfrecord.first_chunk().expect("a length")) as usize;
    let example = &tfrecord[TFRECORD_HEAD_BYTES..][..length];
    [[b"0", &*lines.concat()].concat(), [b"1", example].concat(), [b"2", &*avro].concat()]
}

/// Frames an example with valid checksums, which the fuzzer could not guess.
fn tfrecord(example: &[u8]) -> Vec<u8> {
    let checksum = |bytes: &[u8]| {
        crc_fast::crc32_iscsi(bytes).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
    };
    let length = (example.len() as u64).to_le_bytes();
    [&length[..], &checksum(&length), example, &checksum(example)].concat()
}

fn run(data: &[u8]) {
    static SCHEMA: LazyLock<Schema> =
        LazyLock::new(|| Schema::load(format!("{CASES}/schema.toml")).expect("a schema"));
    let Some((first, content)) = data.split_first() else { return };
    let name = FILES[usize::from(first.wrapping_sub(b'0')) % FILES.len()];
    let content = match name {
        "rows.tfrecord" => tfrecord(content).repeat(2),
        _ if rows::is_for_another_library(content) => return,
        _ => content.to_vec(),
    };
    let path = std::env::temp_dir().join(format!("{}-{name}", std::process::id()));
    std::fs::write(&path, &content).expect("the temporary directory is writable");
    if let Ok(files) = open(&[path.to_str().expect("a UTF-8 path")], &SCHEMA)
        && let Ok(whole) = rows::read(files.clone(), &SCHEMA)
    {
        let split = rows::read(files.split_size(1, (content.len() as u64 / 4).max(8)), &SCHEMA);
        rows::assert_same(&whole, &split.expect("a file that is valid as a whole can be split"));
    }
    std::fs::remove_file(path).expect("the file exists");
}
