//! Finds import cycles between the top-level directories of each crate's `src/`.
//!
//! Module `foo` consists of `foo.rs` and `foo/`. Test code is ignored, so a directory that contains
//! only tests does not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

/// The import graph of each crate, by crate directory.
#[derive(Default)]
pub(crate) struct Imports(BTreeMap<String, Graph>);

#[derive(Default)]
struct Graph {
    directories: BTreeSet<String>,
    /// Maps an importing and an imported module to one file that contains the import.
    edges: BTreeMap<(String, String), String>,
}

impl Imports {
    pub(crate) fn collect(&mut self, path: &Path, text: &str) {
        let file = path.to_string_lossy();
        let Some((package, module_path)) =
            file.strip_suffix(".rs").and_then(|stem| stem.split_once("/src/"))
        else {
            return;
        };
        if module_path.split('/').any(|part| part == "tests" || part == "test_support") {
            return;
        }
        let graph = self.0.entry(package.to_owned()).or_default();
        let directory = module_path.split_once('/').map(|(directory, _)| directory);
        graph.directories.extend(directory.map(str::to_owned));
        let module = directory.unwrap_or(module_path);
        let lines = text.lines().filter_map(|line| line.split("//").next());
        let code =
            Vec::from_iter(lines.take_while(|line| !line.ends_with("mod tests {"))).join("\n");
        for imported in code.split("crate::").skip(1).flat_map(first_segments) {
            if imported != module {
                graph.edges.insert((module.into(), imported.into()), file.to_string());
            }
        }
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        self.0.iter().flat_map(|(package, graph)| {
            let cycles = graph.directories.iter().filter_map(|start| graph.cycle(start));
            cycles.map(move |cycle| format!("{package}/src: import cycle {cycle}"))
        })
    }
}

impl Graph {
    /// Describes the shortest cycle in which `start` sorts first, so no cycle is reported twice.
    fn cycle(&self, start: &String) -> Option<String> {
        let mut unvisited = BTreeSet::from_iter(self.directories.range::<String, _>(start..));
        let mut queue = VecDeque::from([(start, start.clone())]);
        while let Some((module, path)) = queue.pop_front() {
            for ((from, to), file) in &self.edges {
                if from == module && unvisited.remove(to) {
                    let path = format!("{path} -> {to} (imported in {file})");
                    if to == start {
                        return Some(path);
                    }
                    queue.push_back((to, path));
                }
            }
        }
        None
    }
}

/// Returns the first segment of the path, or of each path in the group, that starts `code`.
fn first_segments(code: &str) -> Vec<&str> {
    let mut starts = vec![code];
    let mut depth = 0;
    for (at, character) in code.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') => starts.push(code[at + 1..].trim_start()),
            _ => {}
        }
    }
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    starts.iter().filter_map(|start| start.split(is_separator).next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one file to a crate in which `a` imports `b`, `b` imports `c`, and `flat` imports `a`.
    fn problems(path: &str, text: &str) -> Vec<String> {
        let mut imports = Imports::default();
        for (path, text) in [
            ("p/src/a/x.rs", "use crate::{\n    a::{y, c},\n    b::z,\n};"),
            ("p/src/b/x.rs", "fn f() { crate::c::g() }"),
            ("p/src/c/x.rs", "use crate::flat;"),
            ("p/src/flat.rs", "use crate::a;"),
            (path, text),
        ] {
            imports.collect(Path::new(path), text);
        }
        imports.problems().collect()
    }

    #[test]
    fn cycle_is_reported_with_one_file_per_edge() {
        let expected = "p/src: import cycle a -> b (imported in p/src/a/x.rs) \
                        -> c (imported in p/src/b/x.rs) -> a (imported in p/src/c.rs)";
        assert_eq!(problems("p/src/c.rs", "use crate::{a, flat::X};"), [expected]);
    }

    #[test]
    fn comments_tests_and_other_crates_are_ignored() {
        for text in ["/// See [`crate::a`].", "#[cfg(test)]\nmod tests {\n    use crate::a;\n}"] {
            assert_eq!(problems("p/src/c.rs", text), [""; 0]);
        }
        for path in ["p/src/c/tests.rs", "p/src/flat/test_support/x.rs", "q/src/c/x.rs"] {
            assert_eq!(problems(path, "use crate::a;"), [""; 0]);
        }
    }
}
