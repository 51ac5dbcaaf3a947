use downpour_data::{InputMonitor, InputPatterns, Schema};

#[test]
#[ignore = "slow"]
fn bundled_data_raises_no_alarm_in_any_sorted_order() {
    let mut alarms = Vec::new();
    for name in ["adult", "census-income"] {
        let path = format!("{}/../../data/datasets/{name}", env!("CARGO_MANIFEST_DIR"));
        let schema = Schema::load(format!("{path}.toml")).unwrap();
        let rows = crate::all(&[&format!("{path}/train.parquet")], schema.clone()).unwrap();
        let all_rows = || 0..rows.rows();
        let mut columns = Vec::new();
        for (feature, keys) in schema.features().iter().zip(&rows.features) {
            let values =
                all_rows().map(|row| keys.row(row).first().map_or(-1.0, |&key| key as f64));
            columns.push((feature.name.as_str(), Vec::from_iter(values)));
        }
        for (index, number) in schema.numbers().iter().enumerate() {
            let values = rows.numbers[index..].iter().step_by(schema.numbers().len());
            columns.push((&number.column, values.copied().map(f64::from).collect()));
        }
        for index in 0..schema.labels().len() {
            let values = rows.labels[index..].iter().step_by(schema.labels().len());
            columns.push(("label", values.copied().map(f64::from).collect()));
        }
        for (column, values) in columns {
            let mut order = Vec::from_iter(all_rows());
            order.sort_by(|&row, &other| values[row].total_cmp(&values[other]));
            for _ in 0..2 {
                let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
                let checked = monitor.check(column, 0, &rows, &order);
                alarms.extend(checked.err().map(|error| error.to_string()));
                alarms.extend(monitor.take_warnings());
                order.reverse();
            }
        }
    }
    assert!(alarms.is_empty(), "{}", alarms.join("\n"));
}
