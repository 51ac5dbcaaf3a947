use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{BatchReader, EpochOptions, read_epoch};

const FIT: CheckOptions = CheckOptions { labels: LabelUse::SchemaLoss, ..CheckOptions::TRAINING };

/// Counts the splits that are opened.
struct Counted(crate::Files, Arc<AtomicUsize>);

impl Dataset for Counted {
    fn splits(&self) -> Result<Vec<Split>> {
        self.0.splits()
    }

    fn open(&self, split: &Split) -> Result<BatchReader> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.open(split)
    }

    fn present(&self, file: &str) -> Result<Vec<String>> {
        self.0.present(file)
    }
}

struct Data {
    dir: tempfile::TempDir,
    opened: Arc<AtomicUsize>,
}

impl Data {
    fn new<T: AsRef<str>>(extension: &str, files: impl IntoIterator<Item = T>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (at, text) in files.into_iter().enumerate() {
            std::fs::write(dir.path().join(format!("{at:04}.{extension}")), text.as_ref()).unwrap();
        }
        Self { dir, opened: Arc::default() }
    }

    /// Has more files than the sample reaches. File 101, which it does not reach, has `rare`.
    fn with_rare_row(common: &str, rare: &str) -> Self {
        let row = |at| if at == 101 { rare } else { common };
        Self::new("csv", (0..2 * SEARCH_SPLITS).map(|at| format!("y,a\n{}\n", row(at))))
    }

    fn check(&self, schema: &str, options: CheckOptions) -> Result<DataCheck> {
        let schema = Schema::parse(&format!("dim = 1\n{schema}")).unwrap();
        let open = |schema: &Schema| -> Result<Arc<dyn Dataset>> {
            let files = crate::open(&[self.dir.path().to_str().unwrap()], schema)?;
            Ok(Arc::new(Counted(files, self.opened.clone())))
        };
        DataCheck::run(&schema, options, open, |_| Ok(()))
    }

    fn error(&self, schema: &str, options: CheckOptions) -> String {
        self.check(schema, options).err().expect("an error").to_string()
    }

    fn warnings(&self, schema: &str, options: CheckOptions) -> String {
        self.check(schema, options).unwrap().warnings().unwrap().join("\n")
    }
}

fn batches(check: &DataCheck, splits: Vec<Split>) -> impl Iterator<Item = Encoded> {
    let options = EpochOptions { batch_size: 3, seed: Some(0), epoch: 0, row_bytes: 0 };
    let batches = read_epoch(check.dataset().clone(), check.schema().clone(), splits, options);
    batches.unwrap().map(Result::unwrap)
}

#[track_caller]
fn assert_contains(text: &str, expected: &[&str]) {
    assert!(expected.iter().all(|part| text.contains(part)), "expected {expected:?} in {text:?}");
}

#[test]
fn printed_lists_are_an_error() {
    let data = Data::new("csv", ["y,a\n1,\"[1, 2]\"\n0,[]\n1,[3]\n"]);
    assert_contains(&data.error(PLAIN, FIT), &["such as \"[1, 2]\""]);
}

#[test]
fn another_spelling_of_a_positive_is_an_error() {
    let data = Data::new("csv", ["y,a\nyes,1\nno,2\nYes,3\n"]);
    let schema = "key = [{column = 'a'}]\nlabel = [{column = 'y', positive = ['yes']}]";
    assert_contains(&data.error(schema, FIT), &["does not match \"Yes\""]);
    assert_eq!(data.warnings(&schema.replace("['yes']", "['yes', 'Yes']"), FIT), "");
    assert_eq!(
        data.warnings(&schema.replace("['yes']", "['yes'], negative = ['no', 'Yes']"), FIT),
        ""
    );
}

const PLAIN: &str = "key = [{column = 'a'}]\nlabel = [{column = 'y'}]";

#[test]
fn valid_data_costs_a_bounded_sample() {
    let data = Data::new("csv", vec!["y,a\n0,x\n1,z\n"; 100]);
    assert_eq!(data.warnings(PLAIN, FIT), "");
    assert_eq!(data.opened.load(Ordering::Relaxed), SAMPLE_SPLITS);
}

#[test]
fn column_that_one_file_of_many_lacks_is_an_error() {
    let text = |at| if at == 37 { "y,b\n1,x\n" } else { "y,a\n0,x\n1,z\n" };
    let error = Data::new("csv", (0..100).map(text)).error(PLAIN, CheckOptions::EVALUATION);
    assert_contains(&error, &["0037.csv", "no column \"a\""]);
}

#[test]
fn one_class_is_an_error_only_where_it_is_the_target() {
    let data = Data::new("csv", ["y,a\n0,x\n0,z\n"]);
    let one_class = ["label \"y\" has only one class: none of the 2 rows is positive"];
    assert_contains(&data.error(PLAIN, FIT), &one_class);
    let allowed = CheckOptions { allow_unlearnable: true, ..FIT };
    for options in [allowed, CheckOptions::TRAINING, CheckOptions::EVALUATION] {
        assert_contains(&data.warnings(PLAIN, options), &one_class);
    }
    assert_eq!(data.warnings(PLAIN, CheckOptions::PREDICTION), "");
    let above = "key = [{column = 'a'}]\nlabel = [{column = 'y', threshold = 3}]";
    assert_contains(&data.error(above, CheckOptions::TRAINING), &["`threshold`", "of 3"]);

    let two = "key = [{column = 'a'}]\nlabel = [{column = 'y'}, {column = 'b'}]";
    let data = Data::new("csv", ["y,a,b\n0,x,1\n0,z,0\n"]);
    assert_contains(&data.warnings(two, FIT), &one_class);
}

#[test]
fn unmatched_positive_shows_the_values_that_occur() {
    let data = Data::new("csv", ["y,a\nview,x\nBuy,z\nclick,z\n"]);
    let schema = |positive| {
        format!("key = [{{column = 'a'}}]\nlabel = [{{column = 'y', positive = {positive}}}]")
    };
    let values = "\"Buy\", \"click\", \"view\"";
    assert_contains(&data.error(&schema("['yes']"), FIT), &["[\"yes\"]` matches no value", values]);
    let error = data.error(&schema("['click', 'buy', 'cart']"), FIT);
    assert_contains(&error, &["does not match \"Buy\"", "\"cart\" of label \"y\" matches no row"]);
    let spellings = Data::new("csv", ["y,a\nyes,x\nno,z\n"]);
    assert_eq!(spellings.warnings(&schema("['yes', 'true', '1']"), FIT), "");
}

#[test]
fn every_kind_of_empty_input_is_reported() {
    let data = Data::new("csv", ["y,a,user,user_id,x,zero\n0,p,,1,,0\n1,q,,2,,0\n"]);
    let schema = "key = [{columns = ['a', 'user']}]\nlabel = [{column = 'y'}]
        number = [{columns = ['x', 'zero']}]
        bucket = [{column = 'x', boundaries = [1]}]
        cross = [{columns = ['a', 'user']}]";
    let warnings = data.warnings(schema, FIT);
    assert_contains(
        &warnings,
        &["\"user\" is empty in all 2 rows; did you mean column \"user_id\""],
    );
    assert_contains(&warnings, &["\"x_bucket\" is empty", "\"a_x_user\" is empty", "number \"x\""]);
    assert_eq!(warnings.lines().count(), 4, "a number that equals its default is not empty");
    assert_contains(&data.error(&PLAIN.replace("'a'", "'user'"), FIT), &["cannot learn"]);
    assert_contains(&data.error(&format!("weight = 'zero'\n{PLAIN}"), FIT), &["weight is 0"]);
}

#[test]
fn fields_with_another_numbering_are_suggested() {
    let schema =
        |fields| format!("key = [{{columns = '{fields}'}}]\nlabel = [{{column = 'label'}}]");
    let data = Data::new("ffm", ["0 1:1:1 2:5:1\n1 1:2:1 3:9:1\n"]);
    let warnings = data.warnings(&schema("f0..f2"), FIT);
    assert_contains(&warnings, &["\"f0\" is empty", "has \"f3\"", "use \"f1..f3\""]);
    assert_eq!(data.warnings(&schema("f1..f2"), FIT), "");
    let data = Data::new("ffm", ["0 0:1:1 1:5:1\n1 0:2:1 2:9:1\n"]);
    assert_contains(&data.warnings(&schema("f1..f3"), FIT), &["\"f3\" is empty", "\"f0..f2\""]);
}

#[test]
fn rare_row_outside_the_sample_raises_no_alarm() {
    let data = Data::with_rare_row("0,", "1,x");
    let check = data.check(PLAIN, FIT).unwrap();
    assert_contains(&check.open_questions().unwrap(), &["\"y\" is always 0", "\"a\" is empty"]);
    let share = check.dataset().splits().unwrap()[200..].to_vec();
    assert!(!batches(&check, share).any(|batch| check.observe(&batch)));
    assert_eq!(check.warnings().unwrap(), [""; 0]);
    check.read_rest(|_| Result::Ok(())).unwrap();
    assert_eq!((check.warnings().unwrap(), check.open_questions()), (vec![], None));
}

#[test]
fn what_the_sample_leaves_open_is_decided_later() {
    let data = Data::with_rare_row("0,x", "0,z");
    let expected = format!("none of the {} rows", 2 * SEARCH_SPLITS);
    let alone = data.check(PLAIN, FIT).unwrap();
    let epoch = || batches(&alone, alone.dataset().splits().unwrap());
    assert_eq!(epoch().chain(epoch()).filter(|batch| alone.observe(batch)).count(), 1);
    assert_contains(&alone.warnings().unwrap_err().to_string(), &[&expected]);

    let one_of_many = data.check(PLAIN, FIT).unwrap();
    one_of_many.read_rest(|_| Result::Ok(())).unwrap();
    assert_contains(&one_of_many.warnings().unwrap_err().to_string(), &[&expected]);
}

#[test]
fn only_evaluation_data_may_lack_the_weights() {
    let data = Data::new("csv", ["y,a,w\n0,x,5\n0,x,5\n", "y,a\n1,z\n1,z\n", "y,a,w\n0,x,5\n"]);
    let schema = format!("weight = 'w'\n{PLAIN}");
    assert_contains(&data.error(&schema, FIT), &["0001.csv", "no column \"w\""]);
    let check = data.check(&schema, CheckOptions::EVALUATION).unwrap();
    assert_contains(&check.warnings().unwrap().concat(), &["0001.csv: no weight column \"w\""]);
    let mut rows = 0;
    for batch in batches(&check, check.dataset().splits().unwrap()) {
        let expected = Vec::from_iter(batch.labels.iter().map(|y| 5.0 - 4.0 * y));
        assert_eq!(batch.weights, expected);
        rows += batch.rows();
    }
    assert_eq!(rows, 5);
    let also_a_number = format!("{schema}\nnumber = [{{column = 'w'}}]");
    assert_contains(&data.error(&also_a_number, CheckOptions::EVALUATION), &["no column \"w\""]);
}

#[test]
fn large_values_are_named_unless_they_are_normalized() {
    let data = Data::new("csv", ["y,a,v,x\n0,p,100000,-5000\n1,q,900000,2\n"]);
    let large = |key: &str, number: &str| {
        let schema = format!(
            "key = [{{column = 'a', weights = 'v', {key}}}]\nlabel = [{{column = 'y'}}]
             number = [{{column = 'x', {number}}}]"
        );
        data.check(&schema, FIT).unwrap().large_values(&[]).map(|warning| warning.advice)
    };
    let advice = large("pool = 'sum'", "transform = 'raw'").unwrap();
    let ranges = "\"v\" (from 100000 to 900000), \"x\" (from -5000 to 2)";
    assert_contains(&advice, &[ranges, "sqrtn", "\"log\""]);
    assert_eq!(large("pool = 'sqrtn'", "transform = 'log'"), None);
}
