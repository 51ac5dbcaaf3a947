//! Tests `downpour-bench` with the real binaries. Build them first with `cargo build --bins`.

use std::process::{Command, Output};

use serde_json::Value;

fn run(line: &str) -> Output {
    let temporary = tempfile::tempdir().expect("directory");
    let mut bench = Command::new(env!("CARGO_BIN_EXE_downpour-bench"));
    bench.args(line.split_whitespace()).env("TMPDIR", temporary.path());
    let output = bench.output().expect("downpour-bench starts");
    let left = temporary.path().read_dir().expect("list").count();
    assert_eq!(left, 0, "`{line}` leaves files behind");
    output
}

fn json(line: &str) -> Value {
    let output = run(line);
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "`{line}`: {}\n{progress}", output.status);
    serde_json::from_slice(&output.stdout).expect("JSON on stdout and nothing else")
}

fn number(report: &Value, field: &str) -> f64 {
    report[field].as_f64().unwrap_or_else(|| panic!("no number {field} in {report}"))
}

#[test]
#[ignore = "slow"]
fn baseline_is_correct_with_one_worker() {
    let reports = json("-o json baseline S-16 --repeats 1");
    assert_eq!(reports[0]["workload"], "S-16");
    assert!(number(&reports[0], "check_err") < 1e-4, "{reports}");
}

#[test]
#[ignore = "slow"]
fn bench_all_reports_ratio_to_baseline() {
    let all = json("-o json all --local --workload D --repeats 1");
    for system in ["floor", "ours"] {
        assert!(number(&all[system]["D"], "check_err") < 1e-4, "{all}");
    }
    for direction in ["pull", "push"] {
        let [baseline, ours] =
            ["floor", "ours"].map(|system| number(&all[system]["D"], &format!("{direction}_gb_s")));
        let share = number(&all["share"], &format!("D-{direction}"));
        assert!(baseline > 0.0 && (share - ours / baseline).abs() < 1e-9, "{all}");
    }
}

#[test]
fn invalid_option_is_named_in_the_error() {
    let cases = [("baseline S-17", "S-17"), ("all --local --quick --repeats 2", "--repeats")];
    for (line, option) in cases {
        let output = run(line);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "`{line}`: {error}");
        assert!(error.contains(option), "`{line}`: {error}");
    }
}
