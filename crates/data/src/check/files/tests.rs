use std::fmt::Write as _;

use downpour_core::hash::mix64;

use super::*;
use crate::{CheckOptions, EpochOptions};

const ROWS: u64 = 24_000;
const HALF: u64 = ROWS / 2;
const KEY: &str = "[[key]]\ncolumns = ['group', 'x']";
const NUMBER: &str = "[[key]]\ncolumn = 'group'\n[[number]]\ncolumn = 'x'";

/// Returns the group and the value of `x` in a row.
type Row = fn(u64) -> (u64, Option<u64>);

#[derive(Debug, PartialEq)]
enum Outcome {
    Silent,
    Warns,
    Stops,
}

fn open(inputs: &str, file_rows: u64, row: Row) -> (tempfile::TempDir, DataCheck) {
    let directory = tempfile::tempdir().unwrap();
    for first in (0..ROWS).step_by(file_rows as usize) {
        let mut text = String::from("group,x\n");
        for (group, x) in (first..first + file_rows).map(row) {
            writeln!(text, "{group},{}", x.map_or(String::new(), |x| x.to_string())).unwrap();
        }
        std::fs::write(directory.path().join(format!("{first}.csv")), text).unwrap();
    }
    let check = check(&directory, inputs);
    (directory, check)
}

fn check(directory: &tempfile::TempDir, inputs: &str) -> DataCheck {
    let schema = Schema::parse(&format!("dim = 1\n{inputs}")).unwrap();
    let open = |schema: &Schema| -> Result<Arc<dyn Dataset>> {
        Ok(Arc::new(crate::open(&[directory.path().to_str().unwrap()], schema)?))
    };
    DataCheck::run(&schema, CheckOptions::TRAINING, open, |_| Ok(())).unwrap()
}

fn read(check: &DataCheck, seed: Option<u64>) -> Outcome {
    let options = EpochOptions { batch_size: 100, seed, epoch: 0, row_bytes: 0 };
    let splits = check.dataset().splits().unwrap();
    for batch in check.read_epoch(check.schema().clone(), splits, options).unwrap() {
        if check.observe(&batch.unwrap())
            && let Err(error) = check.require_steady_inputs()
        {
            assert!(error.to_string().contains("feature \"x\""), "{error}");
            return Outcome::Stops;
        }
    }
    if check.warnings().unwrap().is_empty() { Outcome::Silent } else { Outcome::Warns }
}

#[track_caller]
fn expect(outcome: &Outcome, inputs: &str, row: Row) {
    for (file_rows, seed) in [(50, Some(0)), (3000, None), (ROWS, Some(0))] {
        let (_directory, check) = open(inputs, file_rows, row);
        assert_eq!(&read(&check, seed), outcome, "files of {file_rows} rows");
    }
}

#[test]
fn any_kind_of_input_that_vanishes_or_collapses_stops() {
    for inputs in [KEY, NUMBER] {
        expect(&Outcome::Stops, inputs, |at| (0, (at < HALF).then(|| mix64(at) % 5_000_000)));
        expect(&Outcome::Stops, inputs, |at| (0, (at < HALF).then(|| mix64(at) % 2)));
        expect(&Outcome::Stops, inputs, |at| (0, Some(mix64(at.min(6000)) % 1000)));
    }
    expect(&Outcome::Stops, KEY, |at| (0, (at / 6000 != 1).then(|| mix64(at) % 50)));
}

#[test]
fn a_group_that_has_had_the_input_explains_nothing() {
    expect(&Outcome::Stops, KEY, |at| (at / 3000 % 3, (at < HALF).then(|| mix64(at) % 50)));
    expect(&Outcome::Stops, KEY, |at| (at / 9000, (at < HALF).then(|| mix64(at) % 50)));
}

#[test]
fn sorted_data_and_a_newer_input_only_give_a_warning() {
    expect(&Outcome::Warns, KEY, |at| (at / HALF, (at < HALF).then(|| mix64(at) % 50)));
    expect(&Outcome::Warns, KEY, |at| (0, (at < HALF).then(|| HALF - at)));
    expect(&Outcome::Warns, NUMBER, |at| (0, (at < HALF).then_some(at)));
    expect(&Outcome::Warns, KEY, |at| (0, (at >= HALF).then(|| mix64(at) % 50)));
}

#[test]
fn sessions_hours_and_prices_do_not_change_without_a_warning() {
    expect(&Outcome::Warns, KEY, |at| (0, (at < HALF).then(|| mix64(at / 100))));
    expect(&Outcome::Warns, KEY, |at| (0, Some(mix64(at.min(5000) * 3 / 4))));
    expect(&Outcome::Warns, KEY, |at| (0, (at < HALF).then_some(9)));
    expect(&Outcome::Warns, NUMBER, |at| (at / 6000, Some(mix64(at.min(6000)) % 1000)));
}

#[test]
fn a_collapse_of_few_values_warns_unless_a_group_explains_it() {
    for inputs in [KEY, NUMBER] {
        expect(&Outcome::Warns, inputs, |at| (0, Some(mix64(at.min(3000)) % 5)));
        expect(&Outcome::Silent, inputs, |at| (at / 3000, Some(mix64(at.min(3000)) % 5)));
    }
}

#[test]
fn missing_values_do_not_hide_a_collapse() {
    fn value(at: u64) -> Option<u64> {
        (!mix64(!at).is_multiple_of(5)).then(|| mix64(at.min(6000)) % 1000)
    }
    for inputs in [KEY, NUMBER] {
        expect(&Outcome::Stops, inputs, |at| (0, value(at)));
        expect(&Outcome::Warns, inputs, |at| (at / 6000, value(at)));
    }
}

#[test]
fn rare_and_unchecked_inputs_raise_no_alarm() {
    expect(&Outcome::Silent, KEY, |at| (0, mix64(at).is_multiple_of(100).then(|| mix64(at))));
    expect(&Outcome::Silent, KEY, |at| (0, (at < ROWS / 100).then(|| mix64(at) % 50)));
    let unchecked = format!("{KEY}\n[[column]]\nname = 'x'\ncheck = false");
    expect(&Outcome::Silent, &unchecked, |at| (0, (at < HALF).then(|| mix64(at) % 50)));
}

#[test]
fn an_input_that_the_model_has_always_had_is_not_a_newer_one() {
    let (_directory, check) = open(KEY, 3000, |at| (0, (at >= HALF).then(|| mix64(at) % 50)));
    check.require_presence(&[1000, 1000]).unwrap();
    assert_eq!(read(&check, None), Outcome::Stops);
}

#[test]
fn a_recorded_change_holds_until_the_data_or_the_schema_changes() {
    let (directory, first) = open(KEY, 3000, |at| (0, (at < HALF).then(|| mix64(at) % 50)));
    let mut patterns = InputPatterns::default();
    assert_eq!(read(&first, None), Outcome::Stops);
    first.record_change(&mut patterns);
    let stops = |inputs| check(&directory, inputs).recall_change(&patterns).is_err();
    assert!(stops(KEY) && !stops(NUMBER));
    let file = std::fs::File::open(directory.path().join("0.csv")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(!stops(KEY));
}

#[test]
fn inputs_that_vanish_together_do_not_explain_each_other() {
    let inputs = format!("{KEY}\n[[column]]\nname = 'group'\nmissing = ['0']");
    let session = |at| if at < HALF { (mix64(at / 4), Some(mix64(at) % 50)) } else { (0, None) };
    expect(&Outcome::Stops, &inputs, session);
}

#[test]
fn stray_values_do_not_hide_a_change() {
    let row = |at| (0, (at < HALF || at % 500 == 7).then(|| mix64(at) % 50));
    expect(&Outcome::Stops, KEY, row);
    let row = |at| (0, Some(if at < 5000 || at % 500 == 7 { mix64(at) % 50 } else { 7 }));
    expect(&Outcome::Stops, KEY, row);
}

#[test]
fn a_group_may_have_a_cluster_of_stray_values() {
    expect(&Outcome::Silent, KEY, |at| {
        let is_stray = (6000..7000).contains(&at) && at.is_multiple_of(10);
        (u64::from(at >= 6000), Some(if at < 6000 || is_stray { mix64(at) % 20 } else { 7 }))
    });
}

#[test]
fn a_few_missing_keys_do_not_hide_a_group() {
    let inputs = format!("{KEY}\n[[column]]\nname = 'group'\nmissing = ['0']");
    expect(&Outcome::Silent, &inputs, |at| match at % 40 {
        0 => (0, None),
        _ => (1 + at / 6000, Some(mix64(at.min(6000)) % 20)),
    });
}

#[test]
fn a_range_of_a_sorted_file_may_lack_an_input_but_no_file_may() {
    let row: Row = |at| (at / 20, (at < HALF).then(|| mix64(at) % 50));
    assert_eq!(read(&open(KEY, ROWS, row).1, None), Outcome::Warns);
    assert_eq!(read(&open(KEY, 3000, row).1, None), Outcome::Stops);
}
