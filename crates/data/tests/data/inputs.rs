//! Drift and declared limits in training data.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arrow_array::{ArrayRef, Float64Array, Int64Array};
use downpour_core::hash::mix64;
use downpour_data::{InputWatcher, RecordBatch};
use downpour_features::drift::{DriftMonitor, InputProfile, Period};
use downpour_features::{Chunk, Encoded, Encoder, Result, Schema, Split};

/// The rows from which one period is drawn.
const PERIOD: u64 = 16_384;

const SCHEMA: &str = "dim = 1
    key = [{columns = ['user', 'item', 'coupon']}]
    number = [{column = 'price'}]
    label = [{column = 'click', optional = true}]";

#[derive(Clone, Copy)]
struct Event {
    user: Option<i64>,
    item: Option<i64>,
    coupon: Option<i64>,
    price: Option<f64>,
    click: Option<i64>,
}

type Change = fn(&mut Event);

const SOUND: Change = |_| {};
const NO_ITEM: Change = |event| event.item = None;

fn schema(columns: &str) -> Schema {
    Schema::parse(&format!("{SCHEMA}\ncolumn = [{columns}]")).unwrap()
}

/// Returns events of which 3% have a coupon, and 2% a click.
fn events(schema: &Schema, rows: Range<u64>, change: impl Fn(u64, &mut Event)) -> Encoded {
    let events = Vec::from_iter(rows.clone().map(|row| {
        let random = |column: u64, count: u64| (mix64(mix64(row) ^ column) % count) as i64;
        let mut event = Event {
            user: Some(random(1, 1_000_000)),
            item: Some(random(2, 3000)),
            coupon: (random(3, 100) < 3).then(|| random(4, 500)),
            price: Some(1.0 + random(5, 900) as f64 / 100.0),
            click: Some((random(6, 100) < 2).into()),
        };
        change(row, &mut event);
        event
    }));
    let integers = |field: fn(&Event) -> Option<i64>| -> ArrayRef {
        Arc::new(Int64Array::from_iter(events.iter().map(field)))
    };
    let prices = Float64Array::from_iter(events.iter().map(|event| event.price));
    let batch = RecordBatch::try_from_iter([
        ("user", integers(|event| event.user)),
        ("item", integers(|event| event.item)),
        ("coupon", integers(|event| event.coupon)),
        ("price", Arc::new(prices) as ArrayRef),
        ("click", integers(|event| event.click)),
    ]);
    let chunk = Chunk { batch: batch.unwrap(), rows: rows.collect() };
    Encoder::new(schema.clone()).encode(&Arc::new(Split::whole("events")), &chunk).unwrap()
}

fn watch(watcher: &mut InputWatcher, events: &Encoded) -> Result<()> {
    watcher.add(events, &Vec::from_iter(0..events.rows()))?;
    watcher.enforce_limits()
}

fn period(schema: &Schema, number: u64, change: Change) -> Period {
    let (mut watcher, periods) = InputWatcher::new(schema).unwrap();
    let rows = number * PERIOD..(number + 1) * PERIOD;
    watch(&mut watcher, &events(schema, rows, |_, event| change(event))).unwrap();
    periods.try_recv().unwrap()
}

fn profile(schema: &Schema) -> InputProfile {
    let profile = InputProfile::new(schema, &period(schema, 0, SOUND), SystemTime::UNIX_EPOCH);
    serde_json::from_slice(&serde_json::to_vec(&profile).unwrap()).unwrap()
}

#[test]
fn profile_forgets_keys_and_keeps_their_counts() {
    let schema = schema("");
    let period = period(&schema, 0, |event| event.coupon = event.coupon.map(|coupon| coupon % 3));
    let mut profile = InputProfile::new(&schema, &period, SystemTime::UNIX_EPOCH);
    let features = ["coupon".to_owned()];
    let count = |profile: &InputProfile| {
        let stored = serde_json::to_value(profile).unwrap();
        let histograms = stored["profile"]["features"].as_array().unwrap();
        let own = histograms.iter().find(|histogram| histogram["name"] == "coupon").unwrap();
        let counts = own["counts"].as_array().unwrap().iter().map(|count| count.as_u64().unwrap());
        (own.get("keys").is_some(), counts.sum::<u64>())
    };
    let (has_bins, before) = count(&profile);
    assert!(has_bins);
    assert!(profile.forget(&features, |_| true));
    assert_eq!(count(&profile), (false, before));
    assert!(!profile.forget(&features, |_| true));
    assert!(profile.forget(&["item".into()], |_| true));
}

#[test]
fn each_kind_of_change_gives_one_warning_with_both_figures() {
    let schema = schema("");
    let profile = profile(&schema);
    let changes: [(Change, &str, &str); 9] = [
        (NO_ITEM, "feature \"item\"", "100.0% of its values are missing (0.0% in the profile)"),
        (|event| event.price = None, "feature \"price\"", "100.0% of its values are missing"),
        (|event| event.click = None, "label \"click\"", "100.0% of its values are missing"),
        (|event| event.coupon = None, "feature \"coupon\"", "100.0% of its values are missing (9"),
        (|event| event.user = Some(0), "feature \"user\"", "100.0% of its keys fall into one bin"),
        (|event| event.coupon = event.coupon.and(Some(0)), "\"coupon\"", "100.0% of its keys"),
        (|event| event.item = event.item.map(|item| !item), "\"item\"", "keys are unseen (9"),
        (
            |event| event.price = event.price.map(|price| 100.0 * price),
            "feature \"price\"",
            "100.0% of its values are above 9.99 (0.0% in the profile)",
        ),
        (|event| event.click = Some(0), "label \"click\"", "100.0% of its values are 0 (9"),
    ];
    for (change, name, figures) in changes {
        let mut monitor = DriftMonitor::new(schema.clone().into());
        let warnings = monitor.compare(&profile, &period(&schema, 1, change));
        let is_expected = |warning: &String| warning.contains(name) && warning.contains(figures);
        assert!(matches!(&warnings[..], [only] if is_expected(only)), "{figures}: {warnings:?}");
    }
}

#[test]
fn steady_and_unchecked_inputs_give_no_warning() {
    let schema = schema("{name = 'item', check = false}");
    let profile = profile(&schema);
    let mut monitor = DriftMonitor::new(schema.clone().into());
    for number in 1..8 {
        assert_eq!(monitor.compare(&profile, &period(&schema, number, NO_ITEM)), [""; 0]);
    }
    assert_eq!(monitor.changes(), 0);
}

#[test]
fn input_is_reported_once_per_change_and_three_times_at_most() {
    let schema = schema("");
    let profile = profile(&schema);
    let sound = period(&schema, 1, SOUND);
    let broken = period(&schema, 2, NO_ITEM);
    let mut monitor = DriftMonitor::new(schema.into());
    for expected in [1, 1, 1, 0] {
        let mut count = |period| monitor.compare(&profile, period).len();
        assert_eq!([&broken, &sound, &broken].map(&mut count), [expected, 0, 0]);
        assert_eq!(monitor.changes(), 1);
        (0..8).for_each(|_| assert!(monitor.compare(&profile, &sound).is_empty()));
        assert_eq!(monitor.changes(), 0);
    }
}

#[test]
fn new_keys_do_not_hide_that_an_input_vanishes() {
    let schema = schema("");
    let profile = profile(&schema);
    let renamed = period(&schema, 1, |event| event.item = event.item.map(|item| !item));
    let mut monitor = DriftMonitor::new(schema.clone().into());
    assert_eq!(monitor.compare(&profile, &renamed).len(), 1);
    assert!(monitor.compare(&profile, &period(&schema, 2, NO_ITEM))[0].contains("are missing"));
}

#[test]
fn a_profile_is_for_one_schema_and_one_day() {
    let profile = profile(&schema(""));
    assert!(profile.fits(&schema("{name = 'item', max_missing = 0.5}")));
    assert!(!profile.fits(&Schema::parse(&SCHEMA.replace("'user', ", "")).unwrap()));
    let after_hours = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(3600 * hours);
    assert!(!profile.has_expired(after_hours(23)) && profile.has_expired(after_hours(25)));
}

/// Returns the first row of the task at which the limit of `item` stops 20,000 rows.
fn stop(limit: f64, task_rows: u64, is_missing: impl Fn(u64) -> bool) -> Option<u64> {
    let schema = schema(&format!("{{name = 'item', max_missing = {limit:?}}}"));
    let (mut watcher, _) = InputWatcher::new(&schema).unwrap();
    let all = events(&schema, 0..20_000, |row, event| _ = event.item.take_if(|_| is_missing(row)));
    let rows = Vec::from_iter(0..all.rows());
    let mut tasks = rows.chunks(task_rows as usize);
    let is_refused =
        |task: &&[usize]| watcher.add(&all, task).and_then(|()| watcher.enforce_limits()).is_err();
    tasks.find(is_refused).map(|task| task[0] as u64)
}

#[test]
fn a_limit_applies_to_consecutive_rows_however_they_are_divided() {
    let share = |percent: u64| move |row: u64| mix64(row) % 100 < percent;
    for task_rows in [1, 100, 20_000] {
        assert_eq!(stop(0.1, task_rows, share(7)), None);
        assert!(stop(0.1, task_rows, share(12)).is_some());
        assert_eq!(stop(0.1, task_rows, |row| (10_000..10_500).contains(&row)), None);
        assert!(stop(0.1, task_rows, |row| row >= 18_000).is_some());
        assert_eq!(stop(1.0, task_rows, |_| true), None);
    }
    assert_eq!(stop(0.1, 1, |_| true), Some(22));
    assert_eq!(stop(0.0, 1, |row| row == 15_000), Some(15_000));
}

#[test]
fn numbers_and_labels_can_have_limits() {
    let changes: [(Change, &str); 2] =
        [(|event| event.price = None, "price"), (|event| event.click = None, "click")];
    for (change, name) in changes {
        let schema = schema(&format!("{{name = '{name}', max_missing = 0.1, check = false}}"));
        let (mut watcher, _) = InputWatcher::new(&schema).unwrap();
        let error = watch(&mut watcher, &events(&schema, 0..100, |_, event| change(event)));
        let expected = format!("events: column {name:?}: 100 of 100 rows have no value");
        assert!(error.unwrap_err().to_string().starts_with(&expected));
    }
}

#[test]
fn a_limit_that_cannot_hold_is_refused() {
    let percent = format!("{SCHEMA}\ncolumn = [{{name = 'item', max_missing = 10}}]");
    assert!(Schema::parse(&percent).unwrap_err().to_string().contains("from 0 to 1"));
    let weight = format!("weight = 'w'\n{SCHEMA}\ncolumn = [{{name = 'w', max_missing = 0}}]");
    let error = InputWatcher::new(&Schema::parse(&weight).unwrap()).err().unwrap();
    assert!(error.to_string().contains("is no [[key]]"));
}
