//! Checks that every numbered protocol rule lists at least one test in [`TESTS_PAGE`], and that the
//! listed tests exist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The page with the table of tests.
pub(crate) const TESTS_PAGE: &str = "xtask/protocol-tests.md";
/// The pages that are read as one text. Each of their `##` headings is a numbered section.
pub(crate) const PAGES: [&str; 6] = [
    "docs/internals/protocol.md",
    "docs/internals/protocol/replication.md",
    "docs/internals/protocol/training.md",
    "docs/internals/protocol/checkpoints.md",
    "docs/internals/protocol/coordinators.md",
    TESTS_PAGE,
];
/// Marks a test that runs only with `--full`. It directly precedes the function.
const SLOW: &str = r#"#[ignore = "slow"]"#;
/// The title of the section that contains the table.
const TABLE: &str = "Tests";

/// The names that the table may list: test functions and invariant files of the simulation.
#[derive(Default)]
pub(crate) struct Tests {
    all: BTreeSet<String>,
    slow: BTreeSet<String>,
}

impl Tests {
    pub(crate) fn collect(&mut self, path: &Path, text: &str) {
        if path.extension().is_none_or(|extension| extension != "rs") {
            return;
        }
        if path.parent().is_some_and(|directory| directory.ends_with("invariants")) {
            self.all.extend(path.file_name().map(|name| name.to_string_lossy().into_owned()));
        }
        let lines = Vec::from_iter(text.lines().map(str::trim));
        for (number, name) in test_names(text) {
            self.all.insert(name.to_owned());
            if lines[..number - 1].last() == Some(&SLOW) {
                self.slow.insert(name.to_owned());
            }
        }
    }
}

/// Returns the line number and name of each test function in Rust source code.
pub(crate) fn test_names(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_test = false;
    (1..).zip(text.lines().map(str::trim)).filter_map(move |(number, line)| {
        if line.starts_with("#[") || line.starts_with("//") {
            is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
            return None;
        }
        let line = std::mem::take(&mut is_test).then_some(line)?;
        let function = line.trim_start_matches("async ").strip_prefix("fn ")?;
        Some((number, function.split(['(', '<']).next()?))
    })
}

/// Reports rules without a test in the default tier, and listed tests that do not exist.
pub(crate) fn problems<'a>(page: &str, tests: &'a Tests) -> impl Iterator<Item = String> + use<'a> {
    let (rules, listed) = parse(page);
    let is_slow = |name: &String| tests.slow.contains(name);
    let untested = rules.into_iter().filter({
        let listed = listed.clone();
        move |rule| listed.get(rule).is_none_or(|names| names.iter().all(is_slow))
    });
    let missing = listed
        .into_iter()
        .flat_map(|(rule, names)| names.into_iter().map(move |name| (rule.clone(), name)));
    let missing = missing.filter(|(_, name)| !tests.all.contains(name));
    untested
        .map(|rule| format!("rule {rule} lists no default-tier test under \"{TABLE}\""))
        .chain(missing.map(|(rule, name)| format!("rule {rule}: test `{name}` does not exist")))
}

/// Returns all rule numbers and the tests listed for each. A section without numbered rules counts
/// as a single rule.
fn parse(page: &str) -> (BTreeSet<String>, BTreeMap<String, Vec<String>>) {
    let mut rules = BTreeSet::new();
    let mut listed = BTreeMap::new();
    let mut section = String::new();
    let mut in_table = false;
    for line in page.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            let (number, title) = heading.split_once(' ').unwrap_or((heading, ""));
            in_table = title == TABLE;
            section = number.to_owned();
            if !in_table {
                rules.insert(section.clone());
            }
        } else if in_table && line.starts_with('|') {
            let mut cells = line.trim_matches('|').split('|');
            let rule = cells.next().unwrap_or_default().trim().to_owned();
            let names = cells.next().unwrap_or_default().split('`').skip(1).step_by(2);
            let names: Vec<String> = names.map(str::to_owned).collect();
            if rule.starts_with(|first: char| first.is_ascii_digit()) {
                listed.insert(rule, names);
            }
        } else if let Some((number, _)) = line.split_once(". ")
            && !number.is_empty()
            && number.bytes().all(|byte| byte.is_ascii_digit())
        {
            rules.remove(&section);
            rules.insert(format!("{section}.{number}"));
        }
    }
    (rules, listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "#[test]\nfn one() {}\n\nfn helper() {}\n\n    #[tokio::test(start_paused = true)]\n    async fn two() {}\n";

    fn problems_of(table: &str) -> Vec<String> {
        let mut tests = Tests::default();
        tests.collect(Path::new("a/b.rs"), SOURCE);
        tests.collect(Path::new("a/c.rs"), &format!("#[test]\n{SLOW}\nfn long() {{}}\n"));
        tests.collect(Path::new("sim/invariants/epochs.rs"), "");
        let page = format!(
            "## 1 Push\n\n1. First.\n2. Second.\n\n## 2 Lease\n\nText.\n\n## 3 Tests\n\n| rule | test |\n|---|---|\n{table}"
        );
        problems(&page, &tests).collect()
    }

    #[test]
    fn every_rule_must_list_existing_tests() {
        let complete = "| 1.1 | `one`, `two` |\n| 1.2 | `epochs.rs` |\n| 2 | `one` |\n";
        assert_eq!(problems_of(complete), [""; 0]);
        let found = problems_of("| 1.1 | `one` |\n| 1.2 | none |\n| 2 | `helper` |\n");
        assert!(
            matches!(&found[..], [a, b] if a.contains("1.2") && b.contains("`helper`")),
            "{found:?}"
        );
        assert_eq!(problems_of("").len(), 3);
    }

    #[test]
    fn slow_test_alone_does_not_cover_a_rule() {
        let found = problems_of("| 1.1 | `long`, `one` |\n| 1.2 | `long` |\n| 2 | `one` |\n");
        assert!(matches!(&found[..], [only] if only.contains("1.2")), "{found:?}");
    }
}
