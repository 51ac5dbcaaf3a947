//! Tests for lists of IDs.

use downpour_data::IdFiles;
use downpour_features::Result;

use crate::{TestDir, message};

fn read(name: &str, content: &str, column: Option<&str>) -> Result<Vec<String>> {
    let dir = TestDir::new();
    let files = IdFiles { paths: vec![dir.file(name, content)], column: column.map(Into::into) };
    let mut ids = Vec::new();
    files.for_each(&["user".into()], |id| {
        ids.push(String::from_utf8_lossy(id).into_owned());
        if id == b"bad" { Err("is refused".into()) } else { Ok(()) }
    })?;
    Ok(ids)
}

#[test]
fn ids_come_from_lines_or_from_the_named_column() {
    let files = [
        ("x.txt", "\u{feff}ada\r\n\r\n 7 \r\n", None),
        ("x.csv", "id,user\n1,ada\n2,\n3,7\n", None),
        ("x.csv", "User\nada\n7\n", None),
        ("x.csv", "user;who\nx;ada\ny;7\n", Some("who")),
        ("x.jsonl", "{\"id\": \"ada\"}\n{\"id\": \"7\"}\n", None),
    ];
    for (name, content, column) in files {
        assert_eq!(read(name, content, column).unwrap(), ["ada", "7"], "{content:?}");
    }
}

#[test]
fn first_id_is_never_taken_for_a_header() {
    let error = message(read("x.csv", "ada\nalan\n", None));
    assert!(error.contains("no column is called user,") && error.contains(".txt"), "{error}");
}

#[test]
fn id_beside_other_columns_must_be_chosen() {
    let content = "id,who\n1,ada\n";
    assert!(message(read("x.csv", content, None)).contains("no column is called user,"));
    assert_eq!(read("x.csv", content, Some("id")).unwrap(), ["1"]);
}

#[test]
fn refused_id_is_named_by_its_file_and_row() {
    let error = message(read("x.txt", "ada\nbad\n", None));
    assert!(error.contains("x.txt") && error.contains('2') && error.contains("refused"), "{error}");
}
