//! Fuzzes the conditions that select a catalog's items. They must obey the laws of SQL's logic.

#![no_main]

use std::sync::LazyLock;

use downpour_data::Catalog;
use downpour_fuzz::{mutate, write_seeds};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};

fuzz_target!(init: write_seeds("filters", SEEDS), |condition: &str| run(condition));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::text(data, size, size_max, seed)
});

const ITEMS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/data/tests/cases/formats/rows.parquet");
const SEEDS: [&str; 5] = [
    "kind = web and price >= 0.25",
    "not (item in ('007', \"a b\") or item is null)",
    "day between 1969-12-25 and 1970-01-02 or time < '2026-01-01 00:00:01'",
    "dense != 0.5 and label = true and code <> 1e0",
    "session is not null and id not in (-9223372036854775806, 3)",
];

fn run(condition: &str) {
    static CATALOG: LazyLock<Catalog> =
        LazyLock::new(|| Catalog::read(&[ITEMS.to_owned()], Some("id")).expect("a catalog"));
    let Ok(selected) = CATALOG.select(condition) else { return };
    assert_eq!(selected.len(), CATALOG.items().num_rows());
    // The longer conditions may exceed the limits on depth and on comparisons.
    if let Ok(negated) = CATALOG.select(&format!("not ({condition})")) {
        assert!(selected.iter().zip(negated).all(|(&is_in, is_out)| !(is_in && is_out)));
    }
    if let Ok(same) = CATALOG.select(&format!("not (not ({condition})) or id is null")) {
        assert_eq!(selected, same);
    }
}
