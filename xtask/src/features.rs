//! Checks that the wheel and the programs build each shared library with the same features.
//!
//! Cargo unifies features only among the packages that one command selects. xtask always selects
//! the whole workspace, but maturin selects `python/` alone. One differing feature would compile
//! that library, and everything that depends on it, a second time.

use std::collections::BTreeSet;
use std::path::Path;

use crate::{Result, process};

/// Returns a problem for each library that the wheel builds differently.
pub(crate) fn problems(root: &Path) -> Result<Vec<String>> {
    let mut problems = BTreeSet::new();
    // The first view has the libraries that are linked, and the second adds those of build scripts.
    for edges in ["--edges=normal,no-proc-macro", "--edges=normal,build"] {
        let wheel = tree(root, "--package=downpour-python", edges)?;
        let workspace = tree(root, "--workspace", edges)?;
        problems.extend(differences(&wheel, &workspace));
    }
    Ok(Vec::from_iter(problems))
}

/// Returns a line `PACKAGE|FEATURES` for each library.
fn tree(root: &Path, selection: &str, edges: &str) -> Result<String> {
    let mut cargo = process::cargo(root);
    cargo.args(["tree", "--locked", "--quiet", "--prefix=none", "--format={p}|{f}"]);
    Ok(process::stdout(cargo.args([selection, edges]))?.replace(" (*)", ""))
}

fn differences(wheel: &str, workspace: &str) -> Vec<String> {
    let workspace = BTreeSet::from_iter(workspace.lines());
    let differing = wheel.lines().filter(|line| !workspace.contains(line));
    let describe = |(package, features): (&str, &str)| {
        format!(
            "python/Cargo.toml: the wheel builds {package} with only the features [{features}]; \
             add those that `cargo tree --workspace --edges features --invert` shows for it"
        )
    };
    differing.filter_map(|line| line.split_once('|')).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_libraries_of_the_wheel_must_match() {
        let workspace = "a v1|std\nb v1|alloc,std\nc v1|\n";
        assert_eq!(differences("a v1|std\n", workspace), [""; 0]);
        let found = differences("a v1|std\nb v1|alloc\n", workspace);
        assert!(matches!(&found[..], [one] if one.contains("b v1")), "{found:?}");
    }
}
