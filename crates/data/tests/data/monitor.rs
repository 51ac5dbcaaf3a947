use downpour_data::{InputMonitor, InputPatterns, Schema};

#[test]
#[ignore = "slow"]
fn bundled_data_raises_no_alarm_in_any_sorted_order() {
    let mut alarms = Vec::new();
    for name in ["adult", "census-income"] {
        let path = format!("{}/../../data/datasets/{name}", env!("CARGO_MANIFEST_DIR"));
        let schema = Schema::load(format!("{path}.toml")).unwrap();
        let rows = crate::all(&[&format!("{path}/train.parquet")], schema.clone()).unwrap();
        for (feature, keys) in schema.features().iter().zip(&rows.features) {
            let mut order = Vec::from_iter(0..rows.rows());
            order.sort_by_cached_key(|&row| keys.row(row).first().copied());
            for _ in 0..2 {
                let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
                let checked = monitor.check(&feature.name, 0, &rows, &order);
                alarms.extend(checked.err().map(|error| error.to_string()));
                alarms.extend(monitor.take_warnings());
                order.reverse();
            }
        }
    }
    assert!(alarms.is_empty(), "{}", alarms.join("\n"));
}
