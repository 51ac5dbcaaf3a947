//! Tests of column statistics and of the schemas that are suggested from them.

use std::fmt::Write as _;
use std::sync::Arc;

use arrow_array::builder::{Float64Builder, MapBuilder, StringBuilder};
use arrow_array::types::{Float32Type, Float64Type, Int32Type, Int64Type};
use arrow_array::{
    ArrayRef, BooleanArray, Float64Array, Int8Array, Int32Array, ListArray, StringArray,
    StructArray, TimestampMillisecondArray,
};
use downpour_data::profile::{ColumnProfile, Profile, Scan, Scanned, TableKeys};
use downpour_data::{open, open_all_columns};
use downpour_features::{FileSpec, LabelRule, Objective, Schema, Source, Spec, Transform};

use crate::{TestDir, all, message, parquet, schema};

fn scan(threads: usize, sample_rows: Option<u64>) -> Scan {
    Scan { threads: threads.try_into().unwrap(), sample_rows }
}

fn read(paths: &[&str], scan: Scan) -> Scanned<Profile> {
    let files = open_all_columns(paths, &FileSpec::default()).unwrap().split_size(50, 4000);
    scan.run(&files, &Profile::default(), |_| {}).unwrap()
}

/// Returns the profile and the suggested schema, after checking that it encodes the data.
fn suggest(paths: &[&str], labels: &[&str]) -> (Profile, Schema) {
    let profile = read(paths, scan(2, None)).statistics;
    let labels: Vec<String> = labels.iter().map(ToString::to_string).collect();
    let text = profile.suggest(&labels, &Spec::default()).unwrap().text;
    let batch = all(paths, schema(&text)).unwrap_or_else(|error| panic!("{error}\n{text}"));
    assert!(batch.numbers.iter().all(|x| x.abs() < 12.0), "{text}");
    (profile, schema(&text))
}

fn csv(header: &str, rows: u64, row: impl Fn(u64) -> String) -> String {
    (0..rows).fold(format!("{header}\n"), |text, i| text + &row(i) + "\n")
}

fn tables(schema: &Schema) -> Vec<&str> {
    schema.features().iter().map(|feature| feature.table.as_str()).collect()
}

fn types(profile: &Profile) -> String {
    Vec::from_iter(profile.columns.iter().map(ColumnProfile::type_name)).join(" ")
}

#[test]
fn text_columns_get_their_types_and_sections() {
    let dir = TestDir::new();
    let header = ",userId,age,price,views,zip,the city,tags,seen,same,none,dirty,ok";
    let text = csv(header, 200, |i| {
        let price = if i % 10 == 0 { "NA".into() } else { format!("{}.25", i % 50) };
        let views = if i == 7 { 1_000_000 } else { i * i % 197 };
        let dirty = if i == 9 { "oops".into() } else { format!("{i}.5") };
        format!(
            "{i},{},{},{price},{views},0{},c{},a|b{},2026-01-01 00:{:02}:00,x,,{dirty},{}",
            i % 60,
            20 + i % 60,
            100 + i % 40,
            i % 3,
            i % 5,
            i % 60,
            if i % 4 == 0 { "yes" } else { "no" },
        )
    });
    let (profile, schema) = suggest(&[&dir.file("a.csv", text)], &[]);
    assert_eq!(
        types(&profile),
        "integer integer integer float integer text text text time text empty text text"
    );
    let price = profile.column("price").unwrap();
    assert_eq!((price.missing(), price.values.distinct_count()), (20, 45));
    assert_eq!(price.values.numbers.range(), Some((1.25, 49.25)));
    assert_eq!(profile.column("ok").unwrap().values.top(), [("no", 150), ("yes", 50)]);
    assert!(profile.warnings()[0].contains("\"oops\" is not a number"));

    assert_eq!(tables(&schema), ["userId", "zip", "the_city", "tags"]);
    let numbers =
        Vec::from_iter(schema.numbers().iter().map(|number| (&*number.column, number.transform)));
    assert_eq!(
        numbers,
        [("age", Transform::Raw), ("price", Transform::Raw), ("views", Transform::Log)]
    );
    assert_eq!(schema.spec().missing, ["NA"]);
    let rule = LabelRule::OneOf { positive: vec!["yes".into()], negative: vec!["no".into()] };
    assert_eq!(schema.labels()[0].rule, rule);
}

#[test]
fn second_labels_lists_and_ids_are_recognized() {
    let dir = TestDir::new();
    let header = "click,deal,dwell,is_like,mobile,videoid,merchant,paid,viewed,bought,genres,job";
    let text = csv(header, 400, |i| {
        let click = u64::from(i % 4 == 0);
        let ids = Vec::from_iter((0..=i % 4).map(|at| format!("i{}", i * 7 + at)));
        let genres = ["pop", "hip hop", "jazz", "rock", "folk"].into_iter().enumerate();
        let genres = genres.filter(|(bit, _)| i >> bit & 1 == 1).map(|(_, genre)| genre);
        let numbers =
            [click, u64::from(i % 8 == 0), click * i, i % 3 % 2, i % 5 % 2, i % 70, i % 80, i % 90];
        format!(
            "{},{},{},{},{}",
            numbers.map(|number| number.to_string()).join(","),
            ids.join("^"),
            ids.join(" "),
            Vec::from_iter(genres).join(";"),
            if i % 3 == 0 { "head of sales".into() } else { format!("job{}", i % 50) }
        )
    });
    let (profile, schema) = suggest(&[&dir.file("a.csv", text)], &[]);
    assert_eq!(
        tables(&schema),
        ["mobile", "videoid", "merchant", "viewed", "bought", "genres", "job"]
    );
    let separators = schema.features()[3..].iter().map(|feature| match &feature.source {
        Source::Column { separator, .. } => separator.as_deref(),
        _ => None,
    });
    assert_eq!(Vec::from_iter(separators), [Some("^"), Some(" "), Some(";"), None]);
    assert_eq!(Vec::from_iter(schema.numbers().iter().map(|number| &*number.column)), ["paid"]);
    let notes = profile.suggest(&[], &Spec::default()).unwrap().notes;
    assert_eq!(notes.iter().filter(|note| note.contains("second label")).count(), 3, "{notes:?}");
}

#[test]
fn lists_maps_and_vectors_get_their_sections() {
    let rows = || 0..100i32;
    let floats = |length: fn(i32) -> i32| {
        let row = |i| Some((0..length(i)).map(move |at| Some((i + at) as f32 / 7.0)));
        Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(rows().map(row)))
    };
    let history = rows().map(|i| (i > 0).then(|| (0..i % 4).map(|at| Some(i64::from(at)))));
    let mut map = MapBuilder::new(None, StringBuilder::new(), Float64Builder::new());
    for i in rows() {
        map.keys().append_value(format!("k{}", i % 7));
        map.values().append_value(i.into());
        map.append(true).unwrap();
    }
    // Each row has two entries, which are either all of a dense vector or few of a sparse one.
    let vector = |dense: bool| {
        let indices = rows().map(|i| (!dense).then_some([Some(i), Some(100)]));
        let values = rows().map(|i| Some([Some(0.5), Some(f64::from(i) + 1.0)]));
        let fields: Vec<(&str, ArrayRef)> = vec![
            ("type", Arc::new(Int8Array::from(vec![i8::from(dense); 100]))),
            ("size", Arc::new(Int32Array::from(vec![(!dense).then_some(1000); 100]))),
            ("indices", Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(indices))),
            ("values", Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(values))),
        ];
        Arc::new(StructArray::try_from(fields).unwrap())
    };
    let mut nested = arrow_array::builder::ListBuilder::new(
        arrow_array::builder::ListBuilder::new(Float64Builder::new()),
    );
    rows().for_each(|_| nested.append(true));
    let times = rows().map(|i| 1_800_000_000_000 + i64::from(i) * 1000);
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("label", Arc::new(BooleanArray::from_iter(rows().map(|i| Some(i % 2 == 0))))),
        ("row", Arc::new(Int32Array::from_iter_values(rows()))),
        ("item_id", Arc::new(Float64Array::from_iter_values(rows().map(|i| (i % 50).into())))),
        ("shop", Arc::new(StringArray::from_iter_values(rows().map(|i| (i % 50).to_string())))),
        ("at", Arc::new(TimestampMillisecondArray::from_iter_values(times))),
        ("history", Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(history))),
        ("embedding", floats(|_| 3)),
        ("ragged", floats(|i| i % 3)),
        ("map", Arc::new(map.finish())),
        ("dense", vector(true)),
        ("sparse", vector(false)),
        ("nested", Arc::new(nested.finish())),
    ];
    let dir = TestDir::new();
    let (profile, schema) = suggest(&[&parquet::write(&dir, columns, 100)], &[]);
    assert_eq!(tables(&schema), ["item_id", "shop", "history", "map", "sparse"]);
    let numbers = Vec::from_iter(schema.numbers().iter().map(|number| &*number.column));
    assert_eq!(numbers, ["embedding", "embedding", "embedding", "dense", "dense"]);
    let column = |name| profile.column(name).unwrap();
    assert_eq!(column("history").lengths.range(), Some((0.0, 3.0)));
    assert_eq!(column("history").values.top(), [("0", 75), ("1", 50), ("2", 25)]);
    assert_eq!(column("at").values.numbers.range(), Some((1.8e9, 1.8e9 + 99.0)));
    assert_eq!(column("map").type_name(), "map<string, float64>");
    assert_eq!(column("sparse").values.distinct_count(), 101);
    assert!(column("nested").unsupported.is_some());
}

#[test]
fn libfm_indices_are_weighted_keys() {
    let dir = TestDir::new();
    for (name, field, table) in [("a.libsvm", "", "index"), ("a.libfm", "3:", "f3")] {
        let file = dir.file(name, format!("+1 {field}1:0.5 {field}7:2\n-1 {field}2:1\n"));
        let (_, schema) = suggest(&[&file], &[]);
        assert_eq!(tables(&schema), [table]);
        assert_eq!(schema.spec().keys[0].weights, Some(format!("{table}.value")));
        assert_eq!(schema.labels()[0].rule, LabelRule::Above(0.0));
    }
}

#[test]
fn labels_are_converted_or_refused() {
    let dir = TestDir::new();
    let text = csv("x,stars,gaps,one,z", 50, |i| {
        format!("{i}.5,{},{},1,{i}.25", 1 + i % 5, ["True", "False", "?"][i as usize % 3])
    });
    let file = dir.file("a.csv", text);
    let (profile, schema) = suggest(&[&file], &["stars", "gaps"]);
    assert_eq!(schema.labels()[0].objective, Some(Objective::Regression));
    assert_eq!(schema.labels()[1].optional, Some(true));
    assert_eq!(tables(&schema), ["x_bucket", "z_bucket"], "deep models need a table");
    let refused = |label: &str| message(profile.suggest(&[label.into()], &Spec::default()));
    assert!(refused("star").contains("did you mean \"stars\"?"));
    assert!(refused("one").contains("the same value in every row"));
    let profile = read(&[&dir.file("b.csv", "a,b\n1,2\n3,4\n5,6\n")], scan(1, None)).statistics;
    assert!(message(profile.suggest(&[], &Spec::default())).contains("name it with `labels`"));
}

#[test]
fn differences_between_files_are_reported() {
    let dir = TestDir::new();
    let a = dir.file("a.csv", "label,item,old\n1,5,x\n0,6,y\n");
    let numbers = || Arc::new(Int32Array::from(vec![0, 1])) as ArrayRef;
    let b = parquet::write(&dir, ["new", "item", "label"].map(|name| (name, numbers())).into(), 10);
    let (profile, schema) = suggest(&[&a, &b], &[]);
    assert_eq!(tables(&schema), ["item"]);
    let expected = [
        format!("column \"item\": it is stored as int32 in {b}, and as text in {a}"),
        format!("column \"old\": {b} does not have it"),
        format!("column \"new\": {a} does not have it"),
    ];
    assert_eq!(profile.warnings()[1..], expected);
}

#[test]
fn profile_is_deterministic_and_survives_storage() {
    let dir = TestDir::new();
    let text = csv("a,b", 3000, |i| format!("{}.5,k{}", i * i % 2999, i % (1 + i % 1000)));
    let file = dir.file("a.csv", text);
    let json = |scan| serde_json::to_string(&read(&[&file], scan).statistics).unwrap();
    assert_eq!(json(scan(1, None)), json(scan(3, None)));
    let whole = read(&[&file], scan(2, None));
    assert_eq!((whole.rows, whole.complete), (3000, true));
    assert_eq!(serde_json::from_str::<Profile>(&json(scan(1, None))).unwrap(), whole.statistics);

    let sample = read(&[&file], scan(1, Some(500)));
    assert!(!sample.complete && (500..1000).contains(&sample.rows), "{}", sample.rows);
    assert_eq!(sample, read(&[&file], scan(3, Some(500))));
}

#[test]
fn table_keys_are_those_of_the_encoder() {
    let dir = TestDir::new();
    let mut text = csv("a,b,x", 600, |i| format!("{},{}|{},{i}", i % 50, i % 70, i % 90));
    let schema = schema(
        "dim = 1\n[[key]]\ncolumn = 'a'\n[[key]]\ncolumn = 'b'\ntable = 'a'\nseparator = '|'\n\
         [[bucket]]\ncolumn = 'x'\nboundaries = [300]\n[[cross]]\ncolumns = ['a', 'x_bucket']",
    );
    let count = |text: &str| {
        let files = open(&[dir.file("a.csv", text)], &schema).unwrap().split_size(50, 1000);
        scan(2, None).run(&files, &TableKeys::new(schema.clone()), |_| {})
    };
    let tables = count(&text).unwrap().statistics.tables;
    let rows = Vec::from_iter(tables.iter().map(|(name, keys)| (&**name, keys.count())));
    assert_eq!(rows, [("a", 90), ("a_x_x_bucket", 100), ("x_bucket", 2)]);
    let batch = all(&[&dir.name("a.csv")], schema.clone()).unwrap();
    let crossed = batch.features[3].keys.iter().copied().collect();
    assert_eq!(tables["a_x_x_bucket"].exact(), Some(&crossed));
    writeln!(text, "1,1,many").unwrap();
    assert!(message(count(&text)).contains("row 602, column \"x\""));
}

#[test]
fn the_id_of_a_query_is_the_group_and_never_a_key() {
    let dir = TestDir::new();
    let read = |query: fn(u64) -> u64| {
        let row = |i| format!("{},{},i{},{}.5,{}", i % 3, query(i), i % 7, i % 50, i % 4);
        let text = csv("grade,QueryID,item,price..usd.,x1..x3", 400, row);
        suggest(&[&dir.file("a.csv", text)], &["grade"]).1
    };
    let adjacent = read(|row| row / 8);
    assert_eq!(adjacent.spec().group.as_deref(), Some("QueryID"));
    assert_eq!(adjacent.labels()[0].objective, Some(Objective::Listwise));
    assert_eq!(adjacent.numbers()[0].column, "price..usd.");
    let scattered = read(|row| row / 8 % 49);
    assert_eq!(scattered.spec().group, None);
    assert_eq!([tables(&adjacent), tables(&scattered)], [["item"]; 2]);
}
