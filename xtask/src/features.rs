//! Checks that commands which share a profile build each library with the same features.
//!
//! Cargo unifies features only among the packages that one command selects. The wheel and the demo
//! select `python/` alone, and the simulator has no dev-dependencies. One differing feature would
//! compile that library, and everything that depends on it, a second time.

use std::collections::BTreeSet;
use std::path::Path;

use crate::{Result, process};

const MODULE: &str = "--package=downpour-python";
const TESTS: &[&str] = &["--workspace", "--edges=dev"];

/// A build's name and `cargo tree` arguments, and those of the build whose libraries it shares.
const SHARED: [(&str, &[&str], &[&str]); 3] = [
    ("wheel", &[MODULE], &["--workspace"]),
    ("demo", &[MODULE, "--edges=dev"], TESTS),
    ("demo", &[MODULE, "--edges=dev"], &["--workspace", "--features=downpour-sim/sim"]),
];

/// Returns a problem for each library that is built in two ways.
pub(crate) fn problems(root: &Path) -> Result<Vec<String>> {
    let mut problems = BTreeSet::new();
    // The first view has the libraries that are linked, and the second adds those of build scripts.
    for edges in ["--edges=normal,no-proc-macro", "--edges=normal,build"] {
        for (name, own, other) in SHARED {
            let own_tree = tree(root, own, edges)?;
            for (package, features) in differences(&own_tree, &tree(root, other, edges)?) {
                problems.insert(format!(
                    "python/Cargo.toml: the {name} builds {package} with the features \
                     [{features}]; use those that `cargo tree {} --edges=features --invert` shows",
                    other.join(" ")
                ));
            }
        }
    }
    Ok(Vec::from_iter(problems))
}

/// Returns a line `PACKAGE|FEATURES` for each library, without the simulator's own feature.
fn tree(root: &Path, selection: &[&str], edges: &str) -> Result<String> {
    let mut cargo = process::cargo(root);
    cargo.args(["tree", "--locked", "--quiet", "--prefix=none", "--format={p}|{f}"]);
    let tree = process::stdout(cargo.args(selection).arg(edges))?;
    Ok(tree.replace(" (*)", "").replace(",sim\n", "\n").replace("|sim\n", "|\n"))
}

/// Returns the package and the features of each line that only `own` has.
fn differences<'a>(own: &'a str, other: &str) -> Vec<(&'a str, &'a str)> {
    let other = BTreeSet::from_iter(other.lines());
    let differing = own.lines().filter(|line| !other.contains(line));
    differing.filter_map(|line| line.split_once('|')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_libraries_of_the_wheel_must_match() {
        let workspace = "a v1|std\nb v1|alloc,std\nc v1|\n";
        assert_eq!(differences("a v1|std\n", workspace), []);
        let found = differences("a v1|std\nb v1|alloc\n", workspace);
        assert_eq!(found, [("b v1", "alloc")]);
    }
}
