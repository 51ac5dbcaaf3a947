//! Confluent's serializers wrote the messages, in `golden/formats.py`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, LazyLock};

use downpour_features::{Chunk, Encoded, Encoder, Split};
use proptest::prelude::*;

use super::*;
use crate::Dataset as _;

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases/formats");

/// The value and the header of a message.
type Stored = (Vec<u8>, Option<Vec<u8>>);

/// The registry's answers by path, and the messages.
static TOPIC: LazyLock<(Value, Vec<Stored>)> = LazyLock::new(|| {
    serde_json::from_str(&std::fs::read_to_string(format!("{CASES}/topic.json")).unwrap()).unwrap()
});

static REGISTRY: LazyLock<String> = LazyLock::new(|| {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://me:se%2Fcret@{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map(|line| line.unwrap());
            let request = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join(" ");
            let path = request.split(' ').nth(1).unwrap().trim_end_matches("?deleted=true");
            let (status, body) = match TOPIC.0.get(path) {
                _ if !request.contains("Basic bWU6c2UvY3JldA==") => (401, String::new()),
                Some(entry) => (200, entry.to_string()),
                None if path.starts_with("/schemas") => (404, r#"{"error_code":40403}"#.into()),
                None => (404, String::new()),
            };
            write!(stream, "HTTP/1.0 {status} -\r\n\r\n{body}").unwrap();
        }
    });
    url
});

fn clicks() -> Schema {
    Schema::load(format!("{CASES}/schema.toml")).unwrap()
}

fn decoder(registry: Option<&str>) -> MessageDecoder {
    MessageDecoder::new("topic", &FileSpec::default(), registry).unwrap()
}

fn messages(stored: &[Stored]) -> Vec<Message<'_>> {
    stored
        .iter()
        .map(|(value, header)| Message { value, schema_header: header.as_deref() })
        .collect()
}

fn encode(schema: &Schema, batch: &RecordBatch, row: usize) -> Option<Encoded> {
    let chunk = Chunk::new(batch.slice(row, 1), 1);
    Encoder::new(schema.clone()).encode(&Arc::new(Split::whole("topic")), &chunk).ok()
}

/// Returns the sample of each message, or `None` if it is malformed.
fn samples(
    decoder: &mut MessageDecoder,
    schema: &Schema,
    stored: &[Stored],
) -> Vec<Option<Encoded>> {
    let decoded = decoder.decode(&messages(stored), Some(schema)).unwrap();
    let mut samples = Vec::from_iter(decoded.malformed.iter().map(|(index, _)| (*index, None)));
    for (batch, indices) in decoded.batches {
        samples.extend(indices.into_iter().zip((0..).map(|row| encode(schema, &batch, row))));
    }
    samples.sort_by_key(|(index, _)| *index);
    assert!(samples.iter().map(|(index, _)| *index).eq(0..stored.len()));
    samples.into_iter().map(|(_, sample)| sample).collect()
}

fn assert_independent(registry: Option<&str>, schema: &Schema, stored: &[Stored]) {
    let mut decoder = decoder(registry);
    for (sample, alone) in samples(&mut decoder, schema, stored).into_iter().zip(stored.chunks(1)) {
        let shown = alone[0].0.escape_ascii();
        assert_eq!(samples(&mut decoder, schema, alone), [sample], "{shown}");
    }
}

#[test]
fn every_framing_gives_the_keys_of_parquet() {
    let path = format!("{CASES}/rows.parquet");
    let schema = clicks();
    let files = crate::open(&[&path], &schema).unwrap();
    let batch = files.open(&Split::whole(path)).unwrap().next().unwrap().unwrap().batch;
    let expected = Vec::from_iter((0..20).map(|row| Some(encode(&schema, &batch, row).unwrap())));
    let mut decoder = decoder(Some(&REGISTRY));
    assert_eq!(samples(&mut decoder, &schema, &TOPIC.1), expected);

    let batches = decoder.decode(&messages(&TOPIC.1), None).unwrap().batches;
    assert_eq!(batches.len(), 4, "three Avro schemas and JSON");
    assert!(batches.iter().all(|(batch, _)| batch.column_by_name("user.id").is_some()));
}

#[test]
fn registry_faults_are_errors_without_the_password() {
    let avro = vec![TOPIC.1[0].clone(); AVRO_MESSAGES_MIN];
    for (url, expected) in [
        (None, "no schema registry is set"),
        (Some(REGISTRY.replace("me:", "you:")), "check the credentials"),
        (Some(format!("{}/other", *REGISTRY)), "is the address of"),
        (Some("http://me:secret@127.0.0.1:1".into()), "unavailable"),
    ] {
        let error = decoder(url.as_deref()).decode(&messages(&avro), None).unwrap_err();
        assert_eq!(matches!(error, Error::Unavailable { .. }), expected == "unavailable");
        let error = error.to_string();
        assert!(error.contains(expected) && !error.contains("cret"), "{error}");
    }
}

#[test]
fn stray_record_with_a_schema_id_is_malformed() {
    let stray = [(b"\0\0\0\0\x63junk".to_vec(), None)];
    for registry in [None, Some(REGISTRY.as_str())] {
        assert_eq!(samples(&mut decoder(registry), &clicks(), &stray), [None]);
    }
}

#[test]
fn json_shapes_do_not_affect_their_neighbors() {
    let shapes = ["null", "1", "[]", "[2]", "{\"3\":1}", "{\"type\":1,\"values\":[1]}"];
    let objects = shapes.map(|a| shapes.map(|b| (format!("{{\"a\":{a},\"b\":{b}}}").into(), None)));
    for options in ["", "weights = 'b'", "weights = 'b'\nseparator = ' '"] {
        let schema = Schema::parse(&format!("dim = 1\n[[key]]\ncolumn = 'a'\n{options}")).unwrap();
        for first in objects.as_flattened() {
            for second in objects.as_flattened() {
                assert_independent(None, &schema, &[Stored::clone(first), second.clone()]);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 16))]

    #[test]
    fn damaged_messages_do_not_affect_their_neighbors(
        changes in prop::collection::vec((0..20_usize, any::<(prop::sample::Index, u8)>()), 20),
    ) {
        let mut stored = TOPIC.1.clone();
        for (message, (at, byte)) in changes {
            *at.get_mut(&mut stored[message].0) = byte;
        }
        assert_independent(Some(&REGISTRY), &clicks(), &stored);
    }
}
