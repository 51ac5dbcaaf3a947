//! Checks that the modules of the Python package import only downward, and never in a cycle.
//!
//! Imports inside functions and under `TYPE_CHECKING` count like all others. The package's
//! `__init__.py` loads each public name on demand, so an import of such a name counts as an import
//! of the module that defines it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

pub(crate) const PACKAGE: &str = "python/downpour";

/// The layers, from the ground up. Every other module is above all of them.
const LAYERS: [&[&str]; 8] = [
    &["_native", "errors"],
    &["_base"],
    &["data"],
    &["init", "metrics", "optim"],
    &["nn"],
    &["_training"],
    &["_evaluation"],
    &["_export"],
];
/// The layers within `_training`. They keep the job out of the mirror, and the model out of the
/// session. The other modules of that folder have no fixed place.
const TRAINING_LAYERS: [&[&str]; 5] = [
    &["_training.dense._mirror"],
    &["_training._saves"],
    &["_training._session"],
    &["_training.step._step"],
    &["_training._worker"],
];
/// These use only the public API, which proves that a user can adapt another trainer.
const ADAPTERS: [&str; 3] = ["accelerate", "lightning", "transformers"];

/// The modules by their name within the package. That of the package itself is empty.
#[derive(Default)]
pub(crate) struct Modules(BTreeMap<String, Module>);

struct Module {
    file: String,
    imports: Vec<Import>,
}

struct Import {
    line: usize,
    /// The dotted name within the package, of a module or of one of its members.
    name: String,
}

impl Modules {
    pub(crate) fn collect(&mut self, path: &Path, text: &str) {
        let Some(name) = module_name(path) else { return };
        self.0.insert(name, Module { file: path.display().to_string(), imports: imports(text) });
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (name, module) in &self.0 {
            for import in &module.imports {
                let place = format!("{}:{}", module.file, import.line);
                let imported = self.defining(&import.name);
                if import.name.starts_with('.') {
                    problems.push(format!("{place}: the import is relative; start at `downpour`"));
                } else if is_above(imported, name) {
                    problems.push(format!(
                        "{place}: `downpour.{imported}` is in a higher layer; pass in what this \
                         module needs of it"
                    ));
                } else if ADAPTERS.contains(&name.as_str()) && is_private(&import.name) {
                    problems.push(format!(
                        "{place}: an adapter imports `downpour.{}`; use a public name",
                        import.name
                    ));
                }
            }
        }
        problems.extend(self.0.keys().filter_map(|start| self.cycle(start)));
        problems.dedup();
        problems
    }

    /// Returns the module that is `name`, or that defines it.
    fn defining<'a>(&'a self, name: &'a str) -> &'a str {
        if self.0.contains_key(name) {
            return name;
        }
        if let Some((module, _)) = name.rsplit_once('.') {
            return module;
        }
        let exported = self.0.get("").into_iter().flat_map(|root| &root.imports);
        let mut members = exported.filter_map(|import| import.name.rsplit_once('.'));
        members.find(|(_, member)| *member == name).map_or("", |(module, _)| module)
    }

    /// Describes the shortest cycle in which `start` sorts first, so no cycle is reported twice.
    fn cycle(&self, start: &str) -> Option<String> {
        let names = self.0.keys().map(String::as_str);
        let mut unvisited = BTreeSet::from_iter(names.filter(|name| *name >= start));
        let mut queue = VecDeque::from([(start, Vec::new())]);
        while let Some((name, path)) = queue.pop_front() {
            let module = &self.0[name];
            for import in &module.imports {
                let imported = self.defining(&import.name);
                if imported != name && unvisited.remove(imported) {
                    let mut path = path.clone();
                    path.push(format!("{}:{}", module.file, import.line));
                    if imported == start {
                        return Some(format!("import cycle: {}", path.join(" -> ")));
                    }
                    queue.push_back((imported, path));
                }
            }
        }
        None
    }
}

/// Returns the dotted name of a source file within the package.
pub(crate) fn module_name(path: &Path) -> Option<String> {
    let file = path.strip_prefix(PACKAGE).ok()?.to_str()?;
    let stem = file.strip_suffix(".py").or_else(|| file.strip_suffix(".pyi"))?;
    Some(stem.trim_end_matches("__init__").trim_end_matches('/').replace('/', "."))
}

fn layer(layers: &[&[&str]], name: &str) -> Option<usize> {
    layers.iter().position(|layer| layer.contains(&name))
}

fn is_above(imported: &str, importer: &str) -> bool {
    let outer = |name: &str| {
        let folder = name.split('.').next().unwrap_or_default();
        layer(&LAYERS, folder).unwrap_or(LAYERS.len())
    };
    let inner = layer(&TRAINING_LAYERS, imported).zip(layer(&TRAINING_LAYERS, importer));
    outer(imported) > outer(importer)
        || inner.is_some_and(|(imported, importer)| imported > importer)
}

fn is_private(name: &str) -> bool {
    name.split('.').any(|part| part.starts_with('_'))
}

/// Returns what a file imports from the package. It relies on the formatting of ruff.
fn imports(text: &str) -> Vec<Import> {
    let code = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let mut lines = (1..).zip(code);
    let mut imports = Vec::new();
    while let Some((line, statement)) = lines.next() {
        let (prefix, names) = if let Some(names) = statement.strip_prefix("import ") {
            (String::new(), names)
        } else if let Some((module, names)) =
            statement.strip_prefix("from ").and_then(|rest| rest.split_once(" import "))
        {
            (format!("{module}."), names)
        } else {
            continue;
        };
        let mut names = names.to_owned();
        if names == "(" {
            let listed = lines.by_ref().map(|(_, names)| names);
            names = listed.take_while(|names| *names != ")").collect();
        }
        for name in names.split(',').filter_map(|name| name.split_whitespace().next()) {
            let full = format!("{prefix}{name}");
            let own = match full.as_str() {
                "downpour" => Some(""),
                relative if relative.starts_with('.') => Some(relative),
                absolute => absolute.strip_prefix("downpour."),
            };
            imports.extend(own.map(|name| Import { line, name: name.to_owned() }));
        }
    }
    imports
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one file to a sound package, or replaces one.
    fn problems(file: &str, text: &str) -> Vec<String> {
        let mut modules = Modules::default();
        for (file, text) in [
            ("__init__.py", "from downpour import models\nfrom downpour._job import Job"),
            ("_native.pyi", ""),
            ("_job.py", "from downpour._training.step import _step"),
            ("_training/dense/_mirror.py", ""),
            ("_training/_session.py", ""),
            ("_training/step/_step.py", "from downpour.nn._rows import Rows"),
            ("models/__init__.py", "from downpour import Job"),
            ("nn/_pool.py", "from downpour.nn._rows import Rows"),
            ("nn/_rows.py", "from downpour import _native"),
            (file, text),
        ] {
            modules.collect(&Path::new(PACKAGE).join(file), text);
        }
        modules.problems()
    }

    #[test]
    fn every_form_of_an_upward_import_is_reported() {
        for statement in [
            "from downpour._training.step._step import Step",
            "from downpour._training.step import _step as step",
            "from downpour import _native, _job  # A comment.",
            "from downpour import (\n    _native,\n    _job,\n)",
            "from downpour import Job",
            "import downpour._job",
            "import downpour",
            "from .._job import Job",
        ] {
            let found = problems("data/a.py", &format!("if TYPE_CHECKING:\n    {statement}"));
            let place = "python/downpour/data/a.py:2: ";
            assert!(matches!(&found[..], [one] if one.starts_with(place)), "{statement}");
        }
    }

    #[test]
    fn downward_imports_comments_and_examples_are_allowed() {
        let text = "from downpour import _native\n# import downpour\n>>> import downpour\n\
                    import downpour_other";
        assert_eq!(problems("data/a.py", text), [""; 0]);
    }

    #[test]
    fn cycle_within_a_layer_is_reported_once() {
        let expected =
            "import cycle: python/downpour/nn/_pool.py:1 -> python/downpour/nn/_rows.py:2";
        let text = "def f():\n    from downpour.nn import _pool";
        assert_eq!(problems("nn/_rows.py", text), [expected]);
    }

    #[test]
    fn cycle_through_a_public_name_is_reported() {
        let found = problems("_job.py", "from downpour import models");
        assert!(matches!(&found[..], [one] if one.starts_with("import cycle")), "{found:?}");
    }

    #[test]
    fn mirror_must_not_import_the_session() {
        let text = "from downpour._training._session import Session";
        assert_eq!(problems("_training/dense/_mirror.py", text).len(), 1);
        assert_eq!(problems("_training/step/_step.py", text), [""; 0]);
    }

    #[test]
    fn adapters_import_only_public_names() {
        assert_eq!(problems("lightning.py", "from downpour import Job"), [""; 0]);
        assert_eq!(problems("lightning.py", "from downpour._job import Job").len(), 1);
    }
}
