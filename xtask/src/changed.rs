//! Finds the tests that a change can affect, for `cargo xtask test --changed`.
//!
//! A file that no rule knows affects everything, so a missing rule costs only time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{Result, process};

const MODULE: &str = "downpour-python";
const SIMULATOR: &str = "downpour-sim";
const WORKER: &str = "downpour";

/// The packages whose programs another package starts, which Cargo does not know of.
const STARTED: [(&str, &[&str]); 3] = [
    ("downpour-local", &["downpour-coordinator", "downpour-ps", "downpour-psctl"]),
    ("downpour-chaos-tests", &[WORKER]),
    (MODULE, &[WORKER]),
];

/// Files that are not compiled, with the steps that read them and the packages whose tests do.
const READERS: [(&str, &[&str], &[&str]); 9] = [
    ("README.md", &["python"], &[WORKER]),
    ("CHANGELOG.md", &["python"], &[]),
    ("CONTRIBUTING.md", &[], &[]),
    ("mkdocs.yml", &[], &[]),
    ("docs/", &["reference", "python"], &[WORKER, "downpour-data", "downpour-proto"]),
    ("deploy/", &["k8s", "python"], &["xtask"]),
    ("python/downpour/", &["python"], &[]),
    ("python/examples/", &["k8s", "python"], &[]),
    ("python/tests/", &["python"], &[WORKER]),
];

/// The quick steps that any file can break. The docs site links to source files too.
const ALWAYS: [&str; 3] = ["fmt", "tidy", "site"];
/// The steps that compile or run the Rust packages.
const RUST_STEPS: [&str; 5] = ["build", "reference", "test", "doctest", "doc"];

/// What a change can break.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Affected {
    pub(crate) steps: BTreeSet<&'static str>,
    /// The packages whose tests the step `test` must run.
    pub(crate) packages: BTreeSet<String>,
}

/// Returns what the files that differ from `revision` can break, or `None` for everything.
pub(crate) fn since(root: &Path, revision: &str) -> Result<Option<Affected>> {
    let git = |args: &[&str]| process::stdout(process::command(root, "git").args(args));
    let tracked = git(&["diff", "-z", "--name-only", "--no-renames", revision, "--"])?;
    let untracked = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files = tracked.split_terminator('\0').chain(untracked.split_terminator('\0'));
    let workspace = Workspace::read(root)?;
    Ok(workspace.affected_by(files))
}

#[derive(Default)]
struct Package {
    /// The package's directory, with a final slash.
    directory: String,
    libraries: BTreeSet<String>,
    /// What only the package's own tests use.
    test_libraries: BTreeSet<String>,
}

struct Workspace(BTreeMap<String, Package>);

impl Workspace {
    fn read(root: &Path) -> Result<Self> {
        let tree = |edges: &str| {
            let mut cargo = process::cargo(root);
            cargo.args(["tree", "--locked", "--quiet", "--workspace", "--no-dedupe", "--depth=1"]);
            process::stdout(cargo.args(["--prefix=depth", "--edges", edges]))
        };
        Ok(Self::parse(&root.to_string_lossy(), &tree("normal,build")?, &tree("dev")?))
    }

    /// Parses two outputs of `cargo tree`, whose lines look like `1NAME v0.1.0 (DIRECTORY)`.
    fn parse(root: &str, libraries: &str, test_libraries: &str) -> Self {
        let mut packages = BTreeMap::<String, Package>::new();
        let prefix = format!(" ({root}/");
        for (tree, is_for_tests) in [(libraries, false), (test_libraries, true)] {
            let mut user = String::new();
            for (head, tail) in tree.lines().filter_map(|line| line.split_once(&prefix)) {
                let name = head[1..].split(' ').next().unwrap_or_default().to_owned();
                if head.starts_with('0') {
                    user.clone_from(&name);
                    let directory = format!("{}/", tail.trim_end_matches(')'));
                    packages.entry(name).or_default().directory = directory;
                } else if is_for_tests {
                    packages.entry(user.clone()).or_default().test_libraries.insert(name);
                } else {
                    packages.entry(user.clone()).or_default().libraries.insert(name);
                }
            }
        }
        Self(packages)
    }

    fn affected_by<'a>(&self, files: impl Iterator<Item = &'a str>) -> Option<Affected> {
        let mut affected = Affected { steps: ALWAYS.into(), ..Affected::default() };
        let mut changed = BTreeSet::new();
        for file in files {
            if let Some((_, steps, packages)) =
                READERS.iter().find(|(path, ..)| file.starts_with(path))
            {
                affected.steps.extend(*steps);
                affected.packages.extend(packages.iter().map(ToString::to_string));
                continue;
            }
            // xtask runs all steps, and a manifest can change the features of any library.
            if file.starts_with("xtask/") || file.ends_with("Cargo.toml") {
                return None;
            }
            if file.ends_with(".py") {
                affected.steps.insert("python");
            }
            changed.insert(self.owner(file)?);
        }
        let users = self.0.keys().filter(|name| !self.used_by(name).is_disjoint(&changed));
        affected.packages.extend(users.cloned());
        for (package, step) in [(MODULE, "python"), (SIMULATOR, "sim")] {
            if affected.packages.contains(package) {
                affected.steps.insert(step);
            }
        }
        if !affected.packages.is_empty() {
            affected.steps.extend(RUST_STEPS);
        }
        Some(affected)
    }

    /// Returns the innermost package that contains `file`.
    fn owner(&self, file: &str) -> Option<&str> {
        let around = self.0.iter().filter(|(_, package)| file.starts_with(&package.directory));
        let (name, _) = around.max_by_key(|(_, package)| package.directory.len())?;
        Some(name)
    }

    /// Returns the packages that the tests of `name` link or start, including itself.
    fn used_by<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let mut used = BTreeSet::new();
        let mut pending = vec![name];
        pending.extend(self.0[name].test_libraries.iter().map(String::as_str));
        while let Some(next) = pending.pop() {
            if !used.insert(next) {
                continue;
            }
            let libraries = self.0.get(next).into_iter().flat_map(|package| &package.libraries);
            pending.extend(libraries.map(String::as_str));
            let started = STARTED.iter().filter(|(starter, _)| *starter == next);
            pending.extend(started.flat_map(|(_, programs)| *programs));
        }
        used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARIES: &str = "\
0downpour-core v0.1.0 (/r/crates/core)
1serde v1.0.0

0downpour-ps v0.1.0 (/r/ps)
1downpour-core v0.1.0 (/r/crates/core)

0downpour-local v0.1.0 (/r/crates/local)

0downpour-client v0.1.0 (/r/crates/client)

0downpour-sim v0.1.0 (/r/chaos-tests/sim)
1downpour-client v0.1.0 (/r/crates/client)

0downpour-chaos-tests v0.1.0 (/r/chaos-tests)
";
    const TEST_LIBRARIES: &str = "\
0downpour-client v0.1.0 (/r/crates/client)
1downpour-local v0.1.0 (/r/crates/local)
";

    fn affected(file: &str) -> Option<Affected> {
        Workspace::parse("/r", LIBRARIES, TEST_LIBRARIES).affected_by([file].into_iter())
    }

    fn packages(file: &str) -> Vec<String> {
        affected(file).unwrap().packages.into_iter().collect()
    }

    #[test]
    fn change_affects_packages_that_link_or_start_it() {
        let expected = ["downpour-client", "downpour-core", "downpour-local", "downpour-ps"];
        assert_eq!(packages("crates/core/src/id.rs"), expected);
        assert_eq!(packages("crates/client/src/lib.rs"), ["downpour-client", "downpour-sim"]);
        assert_eq!(packages("chaos-tests/sim/src/main.rs"), ["downpour-sim"]);
        assert!(affected("crates/client/src/lib.rs").unwrap().steps.contains("sim"));
        assert!(!affected("ps/src/lib.rs").unwrap().steps.contains("sim"));
    }

    #[test]
    fn python_change_runs_no_rust_test() {
        let expected = BTreeSet::from(["fmt", "python", "site", "tidy"]);
        assert_eq!(affected("python/downpour/_job.py").unwrap().steps, expected);
    }

    #[test]
    fn unknown_file_affects_everything() {
        for file in ["Cargo.lock", "ps/Cargo.toml", "data/datasets/adult.toml", "xtask/src/cli.rs"]
        {
            assert_eq!(affected(file), None, "{file}");
        }
    }

    #[test]
    fn rules_name_existing_packages_steps_and_paths() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let is_step = |name: &&str| crate::steps::STEPS.iter().any(|step| step.name == *name);
        assert!(ALWAYS.iter().chain(&RUST_STEPS).all(is_step));
        let mut packages = vec![SIMULATOR];
        for (starter, programs) in STARTED {
            packages.push(starter);
            packages.extend(programs);
        }
        for (path, steps, readers) in READERS {
            assert!(root.join(path).exists() && steps.iter().all(is_step), "{path}");
            packages.extend(readers);
        }
        let workspace = Workspace::read(root).unwrap();
        packages.retain(|package| !workspace.0.contains_key(*package));
        assert_eq!(packages, [""; 0]);
    }
}
