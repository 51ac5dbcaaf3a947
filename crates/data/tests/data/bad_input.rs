//! Tests that errors for invalid input name the file, row and column.

use downpour_data::open;
use downpour_features::Schema;

use crate::{TestDir, message, schema, text};

const SCHEMA: &str = "dim = 4\nweight = \"w\"\n[[number]]\ncolumn = \"age\"\n[[key]]\ncolumn = \"job\"\n\
                      [[label]]\ncolumn = \"y\"";

fn csv(content: &str) -> String {
    message(text("in.csv", content, SCHEMA))
}

#[test]
fn missing_column_error_lists_available_columns() {
    assert_eq!(
        csv("agee,job,y,w\n1,a,1,1\n"),
        "in.csv: no column \"age\", did you mean \"agee\"? The file has: agee, job, y, w"
    );
}

#[test]
fn duplicate_column_is_rejected_only_if_used() {
    let twice = "in.csv: column \"job\" appears more than once";
    assert_eq!(csv("age,job,job,y,w\n1,a,b,1,1\n"), twice);
    let unused = text("in.csv", "x,y,x\n1,0,1\n", "[[label]]\ncolumn = \"y\"");
    assert_eq!(unused.expect("a batch").labels, [0.0]);
}

#[test]
fn missing_or_nan_label_is_reported() {
    let expected = "in.csv: row 3, column \"y\": the label is missing or NaN; to allow that, set \
         `optional = true` for the [[label]]";
    assert_eq!(csv("age,job,y,w\n1,a,1,1\n1,a,NaN,1\n"), expected);
    assert_eq!(csv("age,job,y,w\n1,a,1,1\n1,a,,1\n"), expected);
}

#[test]
fn label_may_be_missing_beside_another_or_if_optional() {
    let read = |rows: &str, a: &str, b: &str| {
        let schema = format!(
            "[[label]]\ncolumn = 'a'\n{a}\n[[label]]\ncolumn = 'b'\npositive = ['yes']\n{b}"
        );
        let batch = text("in.csv", &format!("a,b\n{rows}"), &schema);
        batch.map_or_else(|error| error.to_string(), |batch| format!("{:?}", batch.labels))
    };
    let (optional, required) = ("optional = true", "optional = false");
    assert_eq!(read("1,\n,yes\n", "", ""), "[1.0, NaN, NaN, 1.0]");
    assert_eq!(read(",\n", optional, optional), "[NaN, NaN]");
    assert!(read("1,\n", "", required).contains("row 2, column \"b\": the label is missing"));
    assert!(
        read("1,\nNaN,\n", optional, "").contains("row 3, column \"b\": all labels are missing")
    );
}

#[test]
fn invalid_label_weights_are_rejected() {
    for options in [
        "loss_weight = -1",
        "loss_weight = 0",
        "positive_weight = 0",
        "negative_weight = nan",
        "positive_weight = 2\nobjective = 'regression'",
    ] {
        let parsed =
            downpour_features::Schema::parse(&format!("[[label]]\ncolumn = 'y'\n{options}"));
        assert!(parsed.is_err_and(|error| error.to_string().contains("_weight`")), "{options}");
    }
}

#[test]
fn invalid_or_infinite_number_is_reported() {
    assert_eq!(
        csv("age,job,y,w\n1,a,1,1\nold,a,1,1\n"),
        "in.csv: row 3, column \"age\": \"old\" is not a number; correct it, or list it in \
         `missing`"
    );
    assert_eq!(
        csv("age,job,y,w\n1e999,a,1,1\n"),
        "in.csv: row 2, column \"age\": inf is not a finite number"
    );
    assert!(csv("age,job,y,w\n1e99,a,1,1\n").ends_with("is not a finite 32-bit float"));
}

#[test]
fn wrong_field_count_is_reported() {
    let fix =
        "expected 4; correct the row, or `delimiter` and `columns` under [file] in the schema";
    assert_eq!(
        csv("age,job,y,w\n1,a,1,1\n1,a,1\n"),
        format!("in.csv: row 3: found 3 fields, {fix}")
    );
    assert_eq!(csv("age,job,y,w\n1,a,1,1,9\n"), format!("in.csv: row 2: found 5 fields, {fix}"));
}

#[test]
fn malformed_quotes_are_reported() {
    assert!(
        csv("age,job,y,w\n1,\"a,1,1\n").starts_with("in.csv: row 2: unterminated quoted field")
    );
    assert_eq!(
        csv("age,job,y,w\n1,\"a\"b,1,1\n"),
        "in.csv: row 2: unexpected text after the quoted field \"a\"; double the quotes inside it, \
         or set `quotes = false` under [file] in the schema"
    );
}

#[test]
fn negative_or_missing_weight_is_reported() {
    assert_eq!(
        csv("age,job,y,w\n1,a,1,-0.5\n"),
        "in.csv: row 2, column \"w\": sample weight -0.5 is negative"
    );
    assert_eq!(
        csv("age,job,y,w\n1,a,1,\n"),
        "in.csv: row 2, column \"w\": the sample weight is missing"
    );
}

#[test]
fn errors_in_byte_ranges_use_file_line_numbers() {
    let dir = TestDir::new();
    let mut content = String::from("age,job,y,w\n");
    content += &"1,a,1,1\n".repeat(5000);
    content += "1,a,x,1\n";
    let file = dir.file("in.csv", content);
    let schema = schema(SCHEMA);
    let files = open(&[&file], &schema).expect("files").split_size(1, 1000);
    let result = crate::batches(files, schema, crate::options(100));
    assert_eq!(
        message(result),
        "in.csv: row 5002, column \"y\": \"x\" is not a number; for a label of words, list the \
         positive ones in `positive`, or all in `classes`"
    );
}

#[test]
fn unlisted_label_string_is_reported() {
    let schema = "[[label]]\ncolumn = \"y\"\npositive = [\"yes\"]\nnegative = [\"no\"]";
    assert_eq!(
        message(text("in.csv", "x,y\n1,no\n1,maybe\n", schema)),
        "in.csv: row 3, column \"y\": \"maybe\" is neither a positive nor a negative label"
    );
}

#[test]
fn non_integer_raw_key_is_reported() {
    let schema = "dim = 1\n[[key]]\ncolumn = \"k\"\nraw = true\nseparator = \"|\"";
    assert_eq!(
        message(text("in.csv", "k\n1|2\n1|b\n", schema)),
        "in.csv: row 3, column \"k\": \"b\" is not a 64-bit integer; remove `raw` to hash such \
         values"
    );
}

#[test]
fn key_and_weight_count_mismatch_is_reported() {
    let schema = "dim = 1\n[[key]]\ncolumn = \"k\"\nweights = \"w\"\nseparator = \"|\"";
    assert_eq!(
        message(text("in.csv", "k,w\n1|2,1\n", schema)),
        "in.csv: row 2, column \"k\": found 2 keys but 1 weights"
    );
}

#[test]
fn libfm_notation_mismatch_is_reported() {
    let of = |column: &str, content| {
        message(text("in.libfm", content, &format!("dim = 1\n[[key]]\ncolumn = \"{column}\"")))
    };
    assert!(of("features", "1 3:1\n").contains("\"3:1\" has no field, but the schema only uses"));
    assert!(of("index", "1 2:3:1\n").contains("\"2:3:1\" has a field, but the schema only uses"));
    assert!(of("f2", "1 3:1\n").contains("\"3:1\" has no field, but the schema only uses"));
}

#[test]
fn invalid_libfm_tokens_are_reported() {
    let schema = "dim = 1\n[[label]]\ncolumn = \"label\"\n[[key]]\ncolumn = \"index\"\nraw = true";
    let fm = |content| message(text("in.libfm", content, schema));
    assert_eq!(
        fm("1 1:1\n1 b:1\n"),
        "in.libfm: row 2, column \"index\": \"b:1\": the index must be an integer and the value \
         a number"
    );
    assert_eq!(
        fm("1 1:2:3:4\n"),
        "in.libfm: row 1, column \"index\": \"1:2:3:4\" is neither index:value nor field:index:value"
    );
    assert_eq!(
        fm("1:1 2:1\n"),
        "in.libfm: row 1, column \"label\": the line starts with \"1:1\" instead of a label"
    );
    assert_eq!(
        fm("one 2:1\n"),
        "in.libfm: row 1, column \"label\": \"one\" is not a number; for a label of words, list the \
         positive ones in `positive`, or all in `classes`"
    );
    let wrong = schema.replace("\"index\"", "\"idx\"");
    assert!(
        message(text("in.libfm", "1 1:1\n", &wrong)).starts_with("in.libfm: no column \"idx\"")
    );
}

#[test]
fn empty_files_are_reported() {
    assert_eq!(csv(""), "in.csv: the file is empty");
    let schema = schema(SCHEMA);
    let dir = TestDir::new();
    let empty = dir.file("in.parquet", "");
    assert_eq!(message(open(&[&empty], &schema)), "in.parquet: the file is empty");
}

#[test]
fn paths_without_data_are_reported() {
    let schema = schema(SCHEMA);
    let dir = TestDir::new();
    let find = |name: &str| message(open(&[dir.name(name)], &schema));
    assert_eq!(find("none.csv"), "none.csv: no such file or directory");
    assert_eq!(find("*.csv"), "*.csv: no file matches");
    assert!(find("").contains("no data file found"));
    dir.file("part-0", "1");
    assert!(find("part-0").starts_with("part-0: cannot infer the format from the file name"));
}

#[test]
fn missing_or_invalid_schema_file_is_reported() {
    let dir = TestDir::new();
    assert!(message(Schema::load(dir.path("no.toml"))).starts_with("no.toml: No such file"));
    let wrong = dir.file("wrong.toml", "dims = 3");
    assert!(message(Schema::load(wrong)).contains("wrong.toml: TOML parse error at line 1"));
}
