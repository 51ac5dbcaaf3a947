//! Gives the same sparse inputs to the checks of files and of streams, which must agree.

use std::ops::Range;

use downpour_core::hash::mix64;

use super::*;
use crate::batches::Watcher as _;
use crate::check::files::{Evidence, FileMonitor, Scanner};
use crate::check::rules::Severity;
use crate::{Encoded, InputMonitor, InputPatterns, Origin, Schema, SplitOrder};

/// The number `price` is present in the same rows as `coupon`, and depends on it.
const SCHEMA: &str =
    "dim = 1\n[[key]]\ncolumns = ['group', 'coupon']\n[[number]]\ncolumn = 'price'";
const BLOCK_ROWS: u64 = 1000;

/// Data in which one of `period` sessions has coupons.
#[derive(Clone, Copy, Debug)]
struct Case {
    period: u64,
    session_rows: u64,
    later: Later,
    groups: Groups,
    seed: u64,
}

/// What becomes of the coupons after the first quarter of the data.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Later {
    Stay,
    BecomeRarer,
    Vanish,
    Collapse,
    /// Every row gets the same one.
    FillIn,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Groups {
    One,
    /// The change comes in the middle of a day.
    Days,
    /// The change comes with a new group.
    Sorted,
}

impl Case {
    fn is_changed(self) -> bool {
        !matches!(self.later, Later::Stay | Later::BecomeRarer)
    }

    fn sound_rows(self) -> u64 {
        let sessions = if self.later == Later::Collapse { 5000 / self.session_rows } else { 600 };
        (sessions.max(600) * self.period * self.session_rows).max(80_000)
    }

    fn rows(self) -> u64 {
        self.sound_rows() * 4
    }

    fn coupon(self, row: u64) -> Option<u64> {
        let chance = mix64(mix64(self.seed) ^ (row / self.session_rows));
        let coupon = chance.is_multiple_of(self.period).then(|| mix64(row) % 100_000);
        match self.later {
            _ if row < self.sound_rows() => coupon,
            Later::Stay => coupon,
            Later::BecomeRarer => coupon.filter(|_| chance.is_multiple_of(5 * self.period)),
            Later::Vanish => None,
            Later::Collapse => coupon.and(Some(7)),
            Later::FillIn => Some(7),
        }
    }

    fn block(self, schema: &Schema, rows: Range<u64>) -> Encoded {
        let mut block = Encoded::empty(schema);
        for row in rows {
            let group = match self.groups {
                Groups::One => 0,
                Groups::Days => (2 * row / self.sound_rows()).div_ceil(2),
                Groups::Sorted => row / self.sound_rows(),
            };
            let coupon = self.coupon(row);
            for (keys, key) in block.features.iter_mut().zip([Some(group), coupon]) {
                keys.keys.extend(key);
                keys.end_row();
            }
            block.numbers.push(coupon.unwrap_or(0) as f32);
            block.missing_numbers.push(coupon.is_none());
            block.end_rows(1);
        }
        block
    }

    fn alarm_in_stream(self, schema: &Schema) -> Option<Severity> {
        let mut monitor = InputMonitor::new(schema, InputPatterns::default());
        let rows = Vec::from_iter(0..BLOCK_ROWS as usize);
        for start in (0..self.rows()).step_by(rows.len()) {
            let block = self.block(schema, start..start + BLOCK_ROWS);
            if monitor.check("events", start, &block, &rows).is_err() {
                return Some(Severity::Error);
            }
        }
        (!monitor.take_warnings().is_empty()).then_some(Severity::Warning)
    }

    fn alarm_in_files(self, schema: &Schema, file_rows: u64, shuffle: bool) -> Option<Severity> {
        let starts = (0..self.rows()).step_by(file_rows as usize);
        let splits = Vec::from_iter(starts.clone().map(|start| Split::whole(start.to_string())));
        let series = Series::all(schema);
        let evidence = Evidence::new(&series).into();
        let order = SplitOrder::new(0, &splits);
        let monitor = Arc::new(FileMonitor { series, order, id: None, evidence });
        let mut scanner = Scanner::new(monitor.clone());
        let mut files = Vec::from_iter(starts.zip(splits.into_iter().map(Arc::new)));
        if shuffle {
            files.sort_by_key(|(start, _)| mix64(start + self.seed));
        }
        for (start, split) in files {
            let end = self.rows().min(start + file_rows);
            for first in (start..end).step_by(BLOCK_ROWS as usize) {
                let rows = first..end.min(first + BLOCK_ROWS);
                let mut block = self.block(schema, rows.clone());
                block.origins.extend(rows.map(|row| Origin { split: split.clone(), row }));
                scanner.add(&block, 0);
                let mut evidence = monitor.evidence.lock();
                evidence.judge();
                if evidence.change().is_some() {
                    return Some(Severity::Error);
                }
            }
            scanner.end_split();
        }
        monitor.evidence.lock().changes(Severity::Warning).next().map(|_| Severity::Warning)
    }

    /// Describes each wrong outcome. A layout has the rows of a file, and whether to shuffle.
    fn failures(self, layouts: &[(u64, bool)]) -> Vec<String> {
        let schema = Schema::parse(SCHEMA).unwrap();
        let alarm = if self.groups == Groups::Sorted { Severity::Warning } else { Severity::Error };
        let expected = self.is_changed().then_some(alarm);
        let in_files = layouts.iter().map(|&(rows, shuffle)| {
            (format!("files {:?}", (rows, shuffle)), self.alarm_in_files(&schema, rows, shuffle))
        });
        let outcomes = in_files.chain([("a stream".into(), self.alarm_in_stream(&schema))]);
        let wrong = outcomes.filter(|(_, alarm)| *alarm != expected);
        wrong.map(|(data, alarm)| format!("{self:?} in {data}: {alarm:?}")).collect()
    }
}

#[test]
fn a_sparse_input_stops_a_run_unless_a_group_explains_it() {
    for (period, later, groups) in [
        (50, Later::Collapse, Groups::One),
        (100, Later::Vanish, Groups::Days),
        (100, Later::Vanish, Groups::Sorted),
        (100, Later::BecomeRarer, Groups::One),
    ] {
        let case = Case { period, session_rows: 1, later, groups, seed: 0 };
        let failures = case.failures(&[(500, true)]);
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

#[test]
fn spans_do_not_merge_across_unread_files() {
    let mut timeline = Timeline::new(&[]);
    // The sample has the start of each file.
    let sample = (0..16).map(|file| (file, 1));
    for (file, parts) in sample.chain((0..16).map(|file| (file * 7 % 16, 4000))) {
        let split = &Arc::new(Split::whole(file.to_string()));
        for part in 0..parts {
            let position = RowOrder::position(file, part * PART_ROWS as u64);
            timeline.add(&Part { split, position, rows: PART_ROWS, runs: &[] }, [].into_iter());
        }
    }
    assert_eq!(timeline.rows, 16 * 4000 * PART_ROWS as u64);
    assert!(timeline.spans.iter().all(|span| span.rows < timeline.rows / 200));
}

#[test]
#[ignore = "slow"]
fn files_and_streams_agree_on_inputs_of_any_sparsity() {
    let layouts = [(200, true), (1000, false), (16_384, true), (u32::MAX.into(), false)];
    let mut failures = Vec::new();
    let mut seed = 0;
    let all = [Later::Stay, Later::Vanish, Later::BecomeRarer, Later::Collapse, Later::FillIn];
    // The rarest inputs need millions of rows, so they get fewer kinds of change.
    let inputs = [
        (8, 1, 5),
        (30, 1, 5),
        (100, 1, 5),
        (300, 1, 3),
        (1500, 1, 2),
        (100, 10, 4),
        (10, 300, 2),
        (100, 100, 1),
    ];
    for (period, session_rows, kinds) in inputs {
        for &later in &all[..kinds] {
            for groups in [Groups::One, Groups::Days, Groups::Sorted] {
                seed += 1;
                let case = Case { period, session_rows, later, groups, seed };
                if groups == Groups::One || case.is_changed() {
                    failures.extend(case.failures(&layouts));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
