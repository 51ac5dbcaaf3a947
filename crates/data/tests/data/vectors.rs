//! Lists as numbers, and pre-trained vectors.

use std::sync::Arc;

use arrow_array::{ArrayRef, Int64Array};
use downpour_data::{VectorFiles, VectorTarget};
use downpour_features::{Error, Result, Salt};

use crate::parquet::{lists, write};
use crate::{TestDir, all, message, schema};

fn with_lists(dir: &TestDir, rows: &[Option<&[i64]>]) -> String {
    let ids: ArrayRef = Arc::new(Int64Array::from_iter_values(7..7 + rows.len() as i64));
    write(dir, vec![("item", ids), ("v", Arc::new(lists(rows)))], 1)
}

#[test]
fn list_is_as_many_numbers_as_its_first_row_has() {
    const SCHEMA: &str = "[[number]]\ncolumns = ['v', 'item']\nstd = 2\ndefault = 9";
    let dir = TestDir::new();
    let file = with_lists(&dir, &[None, Some(&[2, 4])]);
    let earlier = TestDir::new();
    let untyped = || Arc::new(arrow_array::NullArray::new(1)) as ArrayRef;
    let untyped = write(&earlier, vec![("item", untyped()), ("v", untyped())], 1);
    std::fs::copy(untyped, dir.path("a.parquet")).unwrap();
    let files = downpour_data::open(&[dir.name("")], &schema(SCHEMA)).unwrap();
    let inferred = files.infer_list_lengths(&schema(SCHEMA)).unwrap();
    assert_eq!(all(&[&file], inferred.clone()).unwrap().numbers, [9.0, 9.0, 3.5, 1.0, 2.0, 4.0]);
    for other in [&[1, 2, 3][..], &[]] {
        let error = message(all(&[&with_lists(&dir, &[None, Some(other)])], inferred.clone()));
        assert!(error.contains(r#"row 2, column "v": expected a list of 2 numbers"#), "{error}");
    }
}

fn files(path: String) -> VectorFiles {
    VectorFiles { paths: vec![path], ..VectorFiles::default() }
}

fn read(files: &VectorFiles) -> Result<(Vec<u64>, Vec<f32>)> {
    let salt = Some(Salt::new("item"));
    let id_columns = vec!["item".into()];
    let target = VectorTarget { salt, id_columns, width: 2, ..VectorTarget::default() };
    files.check(&target, |_| {})?;
    let mut keys = Vec::new();
    let mut values = Vec::new();
    files.for_each(&target, |rows| {
        keys.extend(rows.keys);
        values.extend(rows.values);
        Ok::<_, Error>(())
    })?;
    Ok((keys, values))
}

/// Returns a safetensors file with the IDs 7 and 8, and the vectors [1, 2] and [3, 4] in bfloat16.
fn safetensors() -> Vec<u8> {
    let header =
        br#"{"__metadata__":{"format":"pt"},"n":{"dtype":"I64","shape":[2],"data_offsets":[0,16]},
        "weight":{"dtype":"BF16","shape":[2,2],"data_offsets":[16,24]}}"#;
    let ids = [7u64, 8].map(u64::to_le_bytes).concat();
    let vectors = [0x3F80u16, 0x4000, 0x4040, 0x4080].map(u16::to_le_bytes).concat();
    [&(header.len() as u64).to_le_bytes()[..], header, &ids, &vectors].concat()
}

#[test]
fn every_format_gives_the_keys_of_training() {
    let dir = TestDir::new();
    let parquet = with_lists(&dir, &[Some(&[1, 2]), Some(&[3, 4])]);
    let training = all(&[&parquet], schema("dim = 2\n[[key]]\ncolumn = 'item'")).unwrap();
    let expected = (training.features[0].keys.clone(), vec![1.0, 2.0, 3.0, 4.0]);
    let tensors = files(dir.file("v.safetensors", safetensors()));
    for files in [
        files(parquet),
        files(dir.file("pandas.csv", ",v9,item,v10\n0,1,7,2\n1,3,8,4\n")),
        VectorFiles {
            id_column: Some("sku".into()),
            columns: vec!["b".into(), "a".into()],
            ..files(dir.file("chosen.csv", "sku,title,a,b\n7,x,2,1\n8,y,4,3\n"))
        },
        VectorFiles { id_file: Some(dir.file("ids.txt", "7\r\n8\r\n")), ..tensors.clone() },
        tensors,
    ] {
        assert_eq!(read(&files).unwrap(), expected, "{files:?}");
    }
}

#[test]
fn invalid_vectors_are_reported_with_their_row() {
    let dir = TestDir::new();
    for (text, expected) in [
        ("item,a,b\nx,1,2\ny,1,2\nx,3,4\n", "row 4: duplicate ID, which is also in row 2"),
        ("item,a,b\nx,1,2\n,1,2\n", r#"row 3, column "item": the ID is missing"#),
        ("item,a,b\nx,1,NaN\n", r#"row 2, column "b": a value is missing or NaN"#),
        ("item,a,b\nx,1,1e39\n", "is not a finite 32-bit float"),
        ("item,a\nx,1\n", "row 2: the vector has 1 values, but the table takes 2"),
        ("a,b,c\n1,2,3\n", "use `VectorFiles::id_column`"),
        ("item,a,b\n", "no rows"),
    ] {
        let error = message(read(&files(dir.file("v.csv", text))));
        assert!(error.starts_with("v.csv: ") && error.contains(expected), "{error}");
    }
    let ragged = message(read(&files(with_lists(&dir, &[Some(&[1, 2]), None]))));
    assert!(ragged.contains("row 2: the vector has 0 values"), "{ragged}");
    let whole = safetensors();
    let one_id = Some(dir.file("ids.txt", "7\n"));
    let short = VectorFiles { id_file: one_id, ..files(dir.file("v.safetensors", &whole)) };
    assert!(read(&short).unwrap_err().to_string().contains("has 1 IDs"));
    for end in 0..whole.len() {
        assert!(read(&files(dir.file("v.safetensors", &whole[..end]))).is_err(), "{end}");
    }
}
