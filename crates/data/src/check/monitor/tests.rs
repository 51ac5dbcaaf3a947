use std::ops::Range;

use super::*;

type Record = [Option<u64>; 2];

fn schema() -> Schema {
    Schema::parse("dim = 2\n[[key]]\ncolumns = ['item', 'brand']").unwrap()
}

/// Checks blocks of 500 records, and returns the first record and the error of one that fails.
fn feed(
    monitor: &mut InputMonitor,
    records: Range<u64>,
    record: impl Fn(u64) -> Record,
) -> Option<(u64, String)> {
    records.step_by(500).find_map(|start| {
        let mut block = Encoded::empty(monitor.schema);
        for number in start..start + 500 {
            for (keys, key) in block.features.iter_mut().zip(record(number)) {
                keys.keys.extend(key);
                keys.end_row();
            }
        }
        let checked = monitor.check("events", start, &block, &Vec::from_iter(0..500));
        Some((start, checked.err()?.to_string()))
    })
}

#[test]
fn a_changed_feature_stops_every_start_at_one_block() {
    let schema = schema();
    for (value, end, words) in [(None, 7000, "been missing"), (Some(1), 15_000, "had the same")] {
        let record = |at| {
            [if at < 5000 { (at >= 2500).then(|| mix64(at) % 5_000_000) } else { value }, None]
        };
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        let (start, message) = feed(&mut monitor, 0..50_000, record).unwrap();
        assert!(start == end && message.contains(&format!("\"item\" has {words}")), "{message}");
        let restarted = || InputMonitor::new(&schema, monitor.patterns.clone());
        assert_eq!(feed(&mut restarted(), end..50_000, record), Some((start, message)));
        assert_eq!(feed(&mut restarted(), end..50_000, |at| record(2500 + at % 2500)), None);
    }
}

#[test]
fn stray_values_do_not_hide_a_change() {
    let schema = schema();
    for (value, is_group) in [(None, false), (None, true), (Some(7), false), (Some(7), true)] {
        let record = |at| {
            let brand = if at < 5100 || at % 500 == 150 { Some(mix64(at) % 50) } else { value };
            [Some((is_group && at >= 5100).into()), brand]
        };
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        assert_eq!(feed(&mut monitor, 0..20_000, record).is_none(), is_group);
    }
}

#[test]
fn a_worker_may_start_where_a_group_does() {
    let schema = schema();
    for is_group in [false, true] {
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        feed(&mut monitor, 0..5000, |at| [Some(0), Some(mix64(at) % 50)]);
        let mut next = InputMonitor::new(&schema, monitor.patterns);
        let stop = feed(&mut next, 5000..20_000, |_| [Some(is_group.into()), Some(7)]);
        assert_eq!(stop.is_none(), is_group);
    }
}

#[test]
fn other_workers_neither_erase_nor_explain_a_stop() {
    let schema = schema();
    let record = |at| [Some(at / 10_000), (at < 5000).then(|| mix64(at) % 50)];
    let mut stored = InputPatterns::default();
    for records in [0..10_000, 100..10_000, 0..5000] {
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        feed(&mut monitor, records, record);
        stored.update(monitor.news().unwrap());
    }
    let restarted = || InputMonitor::new(&schema, stored.clone());
    assert!(feed(&mut restarted(), 7000..7500, record).is_some());
    assert!(feed(&mut restarted(), 6600..7100, record).is_some());
    assert!(feed(&mut restarted(), 12_000..15_000, record).is_some());
}

#[test]
fn a_worker_that_sees_only_changed_records_erases_no_rate() {
    let schema = schema();
    for value in [None, Some(7)] {
        let record = |at| [Some(mix64(at)), if at < 5000 { Some(mix64(at) % 50) } else { value }];
        let mut stored = InputPatterns::default();
        for records in [0..5000, 5000..10_000] {
            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            assert_eq!(feed(&mut monitor, records, record), None);
            stored.update(monitor.news().unwrap());
        }
        let label = serde_json::to_string(&stored).unwrap();
        let mut next = InputMonitor::new(&schema, serde_json::from_str(&label).unwrap());
        assert_eq!(next.patterns, stored);
        assert!(feed(&mut next, 10_000..25_000, record).is_some());
    }
}

#[test]
fn an_early_outage_does_not_hide_the_end_of_a_sparse_input() {
    let schema = schema();
    let record = |at: u64| {
        let is_sent = at < 8000 || (48_000..60_000).contains(&at);
        [None, (is_sent && mix64(at).is_multiple_of(100)).then_some(at)]
    };
    let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
    assert_eq!(feed(&mut monitor, 0..130_000, record), None);
    assert!(feed(&mut monitor, 130_000..300_000, record).is_some());
}

#[test]
fn a_short_run_learns_a_sparse_input() {
    let schema = schema();
    let record = |at: u64| [None, at.is_multiple_of(5).then(|| mix64(at.min(5000)))];
    let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
    feed(&mut monitor, 0..5000, record);
    let mut next = InputMonitor::new(&schema, monitor.patterns);
    assert!(feed(&mut next, 5000..60_000, record).is_some());
}

#[test]
fn a_change_that_the_order_may_explain_gives_one_warning() {
    let schema = schema();
    let streams: [fn(u64) -> Record; 8] = [
        // One of a few values is left, with or without missing ones.
        |at| [None, Some(mix64(at.min(5000)) % 5)],
        |at| [None, (at % 3 > 0).then(|| mix64(at.min(5000)) % 5)],
        // One busy user does not make a sort key.
        |at| [None, Some(if at < 5000 { mix64(at.min(4000)) } else { 0 })],
        // Sessions lose their user, or all get the same one.
        |at| [None, (at < 5000).then(|| mix64(at / 100))],
        |at| [None, Some(mix64(at.min(5000) / 4))],
        // The hour vanishes.
        |at| [None, (at < 5000).then_some(9)],
        // The change comes with a new date.
        |at| [Some(at / 5000), (at < 5000).then(|| mix64(at) % 50)],
        |at| [Some(at / 5000), Some(mix64(at.min(5000)) % 1000)],
    ];
    for record in streams {
        let mut patterns = InputPatterns::default();
        for records in [0..50_000, 50_000..100_000] {
            let mut monitor = InputMonitor::new(&schema, patterns);
            assert_eq!(feed(&mut monitor, records, record), None);
            let warnings = monitor.take_warnings();
            assert!(warnings.len() == 1 && warnings[0].contains("brand"), "{warnings:?}");
            patterns = monitor.patterns;
        }
    }
}

#[test]
fn missing_values_do_not_hide_a_collapse() {
    let schema = schema();
    for percent in [1, 50, 90] {
        let brand = |at: u64| (mix64(!at) % 100 >= percent).then(|| mix64(at.min(30_000)) % 50);
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        let stop = feed(&mut monitor, 0..200_000, |at| [None, brand(at)]).unwrap();
        assert!(stop.1.contains("\"brand\" has had the same value or none"), "{stop:?}");
        let mut restarted = InputMonitor::new(&schema, monitor.patterns);
        assert_eq!(feed(&mut restarted, stop.0..200_000, |at| [None, brand(at)]), Some(stop));

        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        assert_eq!(feed(&mut monitor, 0..200_000, |at| [Some(at / 30_000), brand(at)]), None);
        assert!(monitor.take_warnings().is_empty());
    }
}

#[test]
fn an_earlier_report_hides_no_worse_or_much_later_change() {
    let schema = schema();
    let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
    // Each phase has its length, its group, the number of brands and the expected warnings.
    let phases = [
        (5000, 0, 5, 0),
        (20_000, 1, 1, 0),
        (5000, 2, 5, 0),
        (20_000, 2, 1, 1),
        (5000, 2, 5, 0),
        (20_000, 2, 1, 0),
        (RECOVERED_ROWS, 2, 5, 0),
        (20_000, 2, 1, 1),
    ];
    for (rows, group, brands, warnings) in phases {
        let record = |at| [Some(group), Some(mix64(at) % brands)];
        assert_eq!(feed(&mut monitor, 0..rows, record), None);
        assert_eq!(monitor.take_warnings().len(), warnings, "after {} rows", monitor.rows);
    }
}

#[test]
fn sorted_rare_and_hourly_features_do_not_stop_a_run() {
    let schema = schema();
    let streams: [fn(u64) -> Record; 10] = [
        // A group begins with too many stray values for one run.
        |at| {
            let varies = at < 5000 || (at < 9000 && at.is_multiple_of(60));
            [Some((at >= 5000).into()), Some(if varies { mix64(at) % 50 } else { 7 })]
        },
        // A few records lack both inputs, or the last group has no key.
        |at| [at / 5000, mix64(at.min(5000)) % 50].map(|key| (at % 99 > 0).then_some(key)),
        |at| [(at < 5000).then_some(0), Some(mix64(at.min(5000)) % 50)],
        // Sorted items begin with those that occur once.
        |at| {
            let item = if at < 3000 { at + 100 } else { at.ilog2().into() };
            [Some(item), Some(mix64(item) % 50)]
        },
        |at| [Some((at >= 5000).into()), (at < 5000 || at == 9000).then(|| mix64(at) % 50)],
        |at| [Some(at / 5000), (at < 5000).then(|| mix64(at) % 50)],
        // The most popular item comes last, and has one brand.
        |at| [Some(at.min(5000) / 2), Some(mix64(at.min(5000) / 2) % 50)],
        |at| [(at < 5000).then_some(at / 3), Some(mix64(at) % 50)],
        |at| [mix64(at).is_multiple_of(100).then_some(at), None],
        |at| [Some((at + mix64(at) % 3000 + 28_000) / 30_000), None],
    ];
    for record in streams {
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        assert_eq!(feed(&mut monitor, 0..101_000, record), None);
        let mut restarted = InputMonitor::new(&schema, monitor.patterns);
        assert_eq!(feed(&mut restarted, 101_000..130_000, record), None);
    }
}
