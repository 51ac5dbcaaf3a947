//! Checks source conventions that the compiler and clippy do not cover.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::{Result, cycles, features, layers, rules, shell};

const FILE_BYTES_MAX: usize = 5_000_000;
const SOURCE_LINES_MAX: usize = 900;
const COMMENT_COLUMNS_MAX: usize = 100;
const MARKDOWN_COLUMNS_MAX: usize = 120;
const TEST_NAME_CHARS_MAX: usize = 60;
/// Each `Any` in the Python package turns off mypy for the code that uses its value.
const ANY_PER_1000_LINES_MAX: usize = 10;
const SOURCES: [&str; 6] = ["rs", "py", "pyi", "proto", "sh", "js"];
/// Build output and caches.
const GENERATED: [&str; 9] = [
    ".git",
    ".cache",
    ".mypy_cache",
    ".pytest_cache",
    ".ruff_cache",
    ".venv",
    "__pycache__",
    "_native.abi3.so",
    "target",
];

/// A comment with this marker and a reason exempts a source file from the line limit.
const LONG_MARKER: &str = concat!("tidy: ", "long because ");

/// Forbidden words and their fixes. `concat!` keeps this file from matching them.
const FORBIDDEN: [(&str, &str); 6] = [
    (concat!("FIX", "ME"), "fix it or open an issue"),
    (concat!("dbg", "!("), "use tracing, or remove it"),
    (concat!("todo", "!("), "implement it"),
    (concat!("unimplemented", "!("), "implement it"),
    (concat!("/wo", "rk/"), "remove this machine-specific path"),
    (concat!("../sh", "ared"), "remove this path outside the repository"),
];

/// Code that runs in the simulation. It must use the network and threads through `downpour_proto`,
/// which the simulation replaces; direct use would make runs nondeterministic.
const SIMULATED: [&str; 5] =
    ["crates/checkpoint/src", "crates/client/src", "coordinator/src", "proto/src", "ps/src"];
const UNSIMULATED: [(&str, &str); 5] = [
    (concat!("tokio::", "net"), "use downpour_proto::net"),
    (concat!("std::net::", "Tcp"), "use downpour_proto::net"),
    (concat!("spawn_", "blocking("), "use downpour_proto::threads::blocking"),
    (concat!("thread::", "spawn("), "use downpour_proto::threads"),
    (concat!("thread::", "Builder"), "use downpour_proto::threads"),
];
/// A comment with this marker and a reason exempts a file that the simulation skips or replaces.
const UNSIMULATED_MARKER: &str = concat!("tidy: ", "not simulated: ");

/// Libraries whose messages also reach users of Python and of the Rust SDK, who have no flags.
const LIBRARIES: [&str; 12] = [
    "crates/checkpoint/src",
    "crates/client/src",
    "crates/data/src",
    "crates/engine/src",
    "crates/evaluate/src",
    "crates/features/src",
    "crates/mlflow/src",
    "crates/mlflow/tracking/src",
    "crates/model/src",
    "crates/predict/src",
    "crates/store/src",
    "proto/src",
];
/// A library may quote a whole command of these programs, which every user can run.
const QUOTED_COMMANDS: [&str; 2] = ["`psctl ", "`mlflow "];

/// The only module that may take the scheme of a location apart, or put one together.
const LOCATION_MODULE: &str = "crates/store/src/location.rs";
/// A comment with this marker and a reason exempts the lines after it, for example those that check
/// an HTTP endpoint.
const ENDPOINT_MARKER: &str = concat!("tidy: ", "not a location: ");
/// The number of lines that [`ENDPOINT_MARKER`] exempts.
const ENDPOINT_LINES: usize = 3;
const SCHEME_END: &str = concat!(":", "//");
/// The modules that write and read the files of an export. A second reader would lack some checks.
const EXPORT_MODULES: [&str; 3] =
    ["crates/checkpoint/src/export", "crates/predict/src/export", "crates/model/src/export"];
const EXPORT_FILES: [&str; 4] = [
    concat!("FEATURES", "_FILE"),
    concat!("DENSE", "_FILE"),
    concat!("features", ".json\""),
    concat!("dense", ".safetensors\""),
];

/// Code after this line is compiled only for tests.
const CFG_TEST: &str = "#[cfg(test)]";

pub(crate) fn check(root: &Path) -> Result<()> {
    let files = files(root)?;
    let mut problems = Vec::new();
    let mut tests = rules::Tests::default();
    let mut imports = cycles::Imports::default();
    let mut modules = layers::Modules::default();
    let mut package = String::new();
    for path in &files {
        match fs::read(root.join(path)) {
            Ok(content) => {
                problems.extend(
                    problems_of(path, &content)
                        .map(|problem| format!("{}{problem}", path.display())),
                );
                let text = std::str::from_utf8(&content).unwrap_or_default();
                tests.collect(path, text);
                imports.collect(path, text);
                modules.collect(path, text);
                if layers::module_name(path).is_some() {
                    package.push_str(text);
                }
            }
            // The file was deleted, but the deletion is not staged yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => problems.push(format!("{}: {error}", path.display())),
        }
    }
    problems.extend(imports.problems());
    problems.extend(modules.problems());
    problems.extend(untyped(&package));
    problems.extend(features::problems(root)?);
    let mut protocol = String::new();
    for page in rules::PAGES {
        match fs::read_to_string(root.join(page)) {
            Ok(text) => protocol.push_str(&text),
            Err(error) => problems.push(format!("{page}: {error}")),
        }
    }
    let untested = rules::problems(&protocol, &tests);
    problems.extend(untested.map(|problem| format!("{}: {problem}", rules::TESTS_PAGE)));
    if problems.is_empty() {
        eprintln!("Checked {} files", files.len());
        return shell::check(root, &files);
    }
    Err(format!("found {} problems:\n  {}", problems.len(), problems.join("\n  ")))
}

/// Lists the files that git tracks or would add. Without git, lists all files except build output
/// and caches.
fn files(root: &Path) -> Result<Vec<PathBuf>> {
    let mut git = Command::new("git");
    git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(root);
    if let Ok(output) = git.output()
        && output.status.success()
    {
        let names = String::from_utf8_lossy(&output.stdout);
        return Ok(names.split_terminator('\0').map(PathBuf::from).collect());
    }
    let mut files = Vec::new();
    walk(root, Path::new(""), &mut files).map_err(|error| format!("cannot list files: {error}"))?;
    Ok(files)
}

fn walk(root: &Path, directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let path = directory.join(entry.file_name());
        if GENERATED.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            walk(root, &path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the problems of one file. Each starts with `:` or `:LINE:`, to be appended to the path.
fn problems_of<'a>(path: &'a Path, content: &'a [u8]) -> impl Iterator<Item = String> + 'a {
    let size = (content.len() > FILE_BYTES_MAX).then(|| {
        format!(": {} bytes (limit {FILE_BYTES_MAX}); shrink it or download it", content.len())
    });
    // Binary files skip the text checks.
    let text = std::str::from_utf8(content).unwrap_or_default();
    let is_source =
        path.extension().is_some_and(|extension| SOURCES.iter().any(|s| extension == *s));
    let lines = text.lines().count();
    let length =
        (is_source && lines > SOURCE_LINES_MAX && !text.contains(LONG_MARKER)).then(|| {
            format!(": {lines} lines (limit {SOURCE_LINES_MAX}); split it or add `{LONG_MARKER}…`")
        });
    let is_root = path.ends_with("src/lib.rs") || path.ends_with("src/main.rs");
    let overview = (is_root && !text.starts_with("//!"))
        .then(|| ":1: a crate root must start with a `//!` overview".to_owned());
    let words = text.lines().enumerate().flat_map(|(index, line)| {
        let found = FORBIDDEN.iter().filter(move |(word, _)| has_word(line, word));
        found.map(move |(word, advice)| format!(":{}: `{word}`: {advice}", index + 1))
    });
    let file = size.into_iter().chain(length).chain(overview);
    let code = unsimulated(path, text)
        .chain(flags(path, text))
        .chain(parsed_locations(path, text))
        .chain(export_readers(path, text));
    file.chain(words).chain(code).chain(too_long(path, text))
}

/// Reports comment lines, Markdown prose lines and test names that exceed their limits.
fn too_long(path: &Path, text: &str) -> Vec<String> {
    let extension = path.extension().unwrap_or_default();
    let mut problems = Vec::new();
    let mut check = |number: usize, kind: &str, text: &str, limit: usize| {
        let length = text.chars().count();
        if length > limit {
            problems.push(format!(":{number}: {kind} has {length} characters (limit {limit})"));
        }
    };
    let mut in_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        let content = line.trim_start();
        if extension == "md" {
            in_code_block ^= content.starts_with("```") || content.starts_with("~~~");
            if !in_code_block && !content.starts_with('|') && !is_link(content) {
                check(number, "line", line, MARKDOWN_COLUMNS_MAX);
            }
        } else if (extension == "rs" || extension == "proto") && content.starts_with("//") {
            let comment = content.trim_start_matches(['/', '!', ' ']);
            if !comment.starts_with('|') && !comment.contains(SCHEME_END) {
                check(number, "comment", line, COMMENT_COLUMNS_MAX);
            }
        }
    }
    for (number, name) in rules::test_names(text).filter(|_| extension == "rs") {
        check(number, "test name", name, TEST_NAME_CHARS_MAX);
    }
    problems
}

/// Returns true if a Markdown line is a single link, image, link definition or URL.
fn is_link(line: &str) -> bool {
    let line = line.trim_start_matches(['-', '*', ' ', '!']);
    match line.split_once("](").or_else(|| line.split_once("]: ")) {
        Some((_, target)) => line.starts_with('[') && !target.contains(' '),
        None => line.contains(SCHEME_END) && !line.contains(' '),
    }
}

/// Reports production code that bypasses the simulated network or threads.
fn unsimulated<'a>(path: &Path, text: &'a str) -> impl Iterator<Item = String> + 'a {
    let simulated = SIMULATED.iter().any(|directory| path.starts_with(directory));
    let applies = simulated && !is_test(path) && !text.contains(UNSIMULATED_MARKER);
    let production = text.lines().take_while(|line| *line != CFG_TEST).filter(move |_| applies);
    production.enumerate().flat_map(|(index, line)| {
        let code = line.split("//").next().unwrap_or_default();
        let found = UNSIMULATED.iter().filter(move |(api, _)| code.contains(api));
        found.map(move |(api, advice)| {
            let line = index + 1;
            format!(":{line}: `{api}` is not simulated; {advice} or add `{UNSIMULATED_MARKER}…`")
        })
    })
}

/// Reports command-line flags in the messages of libraries.
fn flags(path: &Path, text: &str) -> Vec<String> {
    let is_library = LIBRARIES.iter().any(|directory| path.starts_with(directory));
    if !is_library || is_test(path) || path.iter().any(|part| part == "bin") {
        return Vec::new();
    }
    let mut problems = Vec::new();
    // A quoted command may continue on the next line.
    let mut in_command = false;
    let production = (1..).zip(text.lines()).take_while(|(_, line)| *line != "mod tests {");
    for (number, line) in production.filter(|(_, line)| !line.trim_start().starts_with("//")) {
        for (at, _) in line.match_indices(['`', '-']) {
            let rest = &line[at..];
            if rest.starts_with('`') {
                in_command = QUOTED_COMMANDS.iter().any(|command| rest.starts_with(command));
            } else if let Some(name) = rest.strip_prefix("--")
                && name.starts_with(|first: char| first.is_ascii_lowercase() || first == '{')
                && !in_command
            {
                problems.push(format!(":{number}: a library names a flag; use a `Setting`"));
            }
        }
    }
    problems
}

/// Reports if the sources of the Python package, taken together, use `Any` too often.
fn untyped(package: &str) -> Option<String> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let code = package.lines().filter(|line| !line.starts_with("from typing import "));
    let count =
        code.flat_map(|line| line.split(is_separator)).filter(|word| *word == "Any").count();
    let limit = package.lines().count() * ANY_PER_1000_LINES_MAX / 1000;
    (count > limit).then(|| {
        format!(
            "{}: {count} uses of `Any` (limit {limit}); use a TypedDict, a dataclass or a Protocol",
            layers::PACKAGE
        )
    })
}

fn is_test(path: &Path) -> bool {
    let names = ["tests", "tests.rs", "testing", "testing.rs", "chaos-tests"];
    path.iter().any(|part| names.iter().any(|name| part == *name))
}

/// Reports production code that parses or builds the URI of a location by itself.
fn parsed_locations(path: &Path, text: &str) -> Vec<String> {
    let is_code = path.extension().is_some_and(|extension| extension == "rs" || extension == "py");
    if !is_code || is_test(path) || path == Path::new(LOCATION_MODULE) {
        return Vec::new();
    }
    let mut problems = Vec::new();
    let mut exempt_until = 0;
    for (number, line) in (1..).zip(text.lines().take_while(|line| *line != CFG_TEST)) {
        let is_comment = ["//", "#"].iter().any(|start| line.trim_start().starts_with(start));
        if line.contains(ENDPOINT_MARKER) {
            exempt_until = number + ENDPOINT_LINES;
        } else if !is_comment && number > exempt_until && handles_scheme(line) {
            problems.push(format!(
                ":{number}: only {LOCATION_MODULE} handles schemes; use `Location` or add \
                 `{ENDPOINT_MARKER}…`"
            ));
        }
    }
    problems
}

/// Reports production code that opens the files of an export by itself.
fn export_readers(path: &Path, text: &str) -> Vec<String> {
    let is_code = path.extension().is_some_and(|extension| extension == "rs")
        || path.starts_with(layers::PACKAGE);
    let is_owner = EXPORT_MODULES.iter().any(|module| path.with_extension("").starts_with(module));
    if !is_code || is_owner || is_test(path) {
        return Vec::new();
    }
    let production = (1..).zip(text.lines().take_while(|line| *line != CFG_TEST));
    let found = production.filter(|(_, line)| EXPORT_FILES.iter().any(|name| line.contains(name)));
    let advice = "read exports with `downpour_model::export::Export`";
    found.map(|(number, _)| format!(":{number}: {advice}")).collect()
}

/// Returns true if `line` has a string that is only a scheme, or formats a `file` URI. Messages and
/// examples, which have more text, do not count.
fn handles_scheme(line: &str) -> bool {
    line.match_indices(SCHEME_END).any(|(at, _)| {
        let before = &line[..at];
        let after = &line[at + SCHEME_END.len()..];
        let quotes = ['"', '\''];
        let starts_string = before.trim_end_matches(char::is_alphanumeric).ends_with(quotes);
        let ends_string = after.trim_start_matches('/').starts_with(quotes);
        (starts_string && ends_string) || (before.ends_with("file") && after.starts_with('{'))
    })
}

/// Returns true if `line` contains `word` other than as the suffix of a longer word.
fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        !line[..at].ends_with(|before: char| before.is_alphanumeric() || "_-.".contains(before))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(path: &str, content: &str) -> Vec<String> {
        problems_of(Path::new(path), content.as_bytes()).collect()
    }

    #[test]
    fn forbidden_words_are_reported_with_their_line() {
        for (word, _) in FORBIDDEN {
            let found = problems("a/b.md", &format!("first\n  let x = {word}y\n"));
            assert!(matches!(&found[..], [one] if one.starts_with(":2: ")), "{word}: {found:?}");
        }
    }

    #[test]
    fn suffix_of_a_longer_word_is_allowed() {
        let url = concat!("https://example.org/home", "/wo", "rk/a");
        assert_eq!(problems("a.md", &format!("my_{} {url}", FORBIDDEN[1].0)), [""; 0]);
    }

    #[test]
    fn simulated_code_must_not_use_real_sockets_or_threads() {
        for (api, _) in UNSIMULATED {
            let code = format!("fn f() {{\n    {api}x);\n}}\n");
            for directory in SIMULATED {
                let found = problems(&format!("{directory}/a.rs"), &code);
                assert!(matches!(&found[..], [one] if one.starts_with(":2: ")), "{api}: {found:?}");
            }
            let none = [""; 0];
            assert_eq!(problems("worker/src/a.rs", &code), none);
            assert_eq!(problems("ps/tests/a.rs", &code), none);
            assert_eq!(problems("ps/src/a/tests.rs", &code), none);
            assert_eq!(
                problems("ps/src/a.rs", &format!("{CFG_TEST}\nmod tests {{\n{code}}}\n")),
                none
            );
            assert_eq!(
                problems("ps/src/a.rs", &format!("// {UNSIMULATED_MARKER}a reason\n{code}")),
                none
            );
            assert_eq!(problems("ps/src/a.rs", &format!("/// Not {api}.\n")), none);
        }
    }

    #[test]
    fn libraries_name_flags_only_in_quoted_commands() {
        let text = "// --a\nf(\"run `psctl job \\\n set --b`, or pass --c\");\nf(\"`--{name}`\");";
        let found = problems("crates/engine/src/a.rs", text);
        assert!(matches!(&found[..], [a, b] if a.starts_with(":3:") && b.starts_with(":4:")));
        for path in ["crates/psctl/src/a.rs", "crates/data/src/bin/a.rs", "proto/src/a/tests.rs"] {
            assert_eq!(problems(path, text), [""; 0]);
        }
    }

    #[test]
    fn only_one_module_handles_the_schemes_of_locations() {
        let none = [""; 0];
        let lines = [r#"a.contains("://")"#, "a.startswith('file:///')", r#"f"file://{a}""#];
        for line in lines {
            for path in ["ps/src/a.rs", "python/downpour/a.py"] {
                assert_eq!(problems(path, line).len(), 1, "{line}");
            }
            assert_eq!(problems(LOCATION_MODULE, line), none);
            assert_eq!(problems("python/tests/a.py", line), none);
            let marked = format!("// {ENDPOINT_MARKER}a reason\n{line}\n\n\n{line}");
            assert!(matches!(&problems("a.rs", &marked)[..], [one] if one.starts_with(":5: ")));
        }
        assert_eq!(problems("a.rs", r#"f("use s3:// or gs://", "http://{a}", "s3://b")"#), none);
    }

    #[test]
    fn only_one_module_reads_exports() {
        let line = r#"fs::read(dir.join("features.json"))"#;
        assert_eq!(problems("crates/engine/src/a.rs", line).len(), 1);
        assert_eq!(problems("crates/model/src/export.rs", line), [""; 0]);
    }

    #[test]
    fn python_package_has_at_most_10_any_per_1000_lines() {
        let others = "x: AnyStr\n".repeat(198);
        let package = format!("from typing import Any\n{others}def f(x: Any) -> list[Any]: ...");
        assert_eq!(untyped(&package), None);
        assert!(untyped(&format!("{package}\ny: Any")).is_some());
    }

    #[test]
    fn long_source_file_needs_a_reason() {
        let long = "x\n".repeat(SOURCE_LINES_MAX + 1);
        assert_eq!(problems("a.rs", &long).len(), 1);
        assert_eq!(problems("a.rs", &format!("{long}// {LONG_MARKER}it is one table")), [""; 0]);
        assert_eq!(problems("a.csv", &long), [""; 0]);
    }

    #[test]
    fn comment_lines_are_limited_to_100_columns() {
        let full = format!("  // {}", "é".repeat(95));
        let text = format!("{full}\n{full}x\n{full} https://a.org\n//! | {full}\nf(); {full}");
        for path in ["a.rs", "a.proto"] {
            assert_eq!(problems(path, &text), [":2: comment has 101 characters (limit 100)"]);
        }
    }

    #[test]
    fn markdown_prose_is_limited_to_120_columns() {
        let full = "a ".repeat(60);
        let exempt = format!("{full}\n| {full}\n- [{full}](a.md)\n```sh\n{full}x\n```");
        let found = problems("a.md", &format!("{exempt}\n{full}x\n[a](a.md) {full}"));
        assert!(matches!(&found[..], [a, b] if a.starts_with(":7:") && b.starts_with(":8:")));
    }

    #[test]
    fn test_names_are_limited_to_60_characters() {
        let name = "a".repeat(60);
        let text =
            format!("#[test]\nfn {name}()\nfn {name}x()\n#[tokio::test]\nasync fn {name}x()");
        assert_eq!(problems("a.rs", &text), [":5: test name has 61 characters (limit 60)"]);
    }

    #[test]
    fn large_binary_file_is_rejected() {
        let big = vec![0xff; FILE_BYTES_MAX + 1];
        assert_eq!(problems_of(Path::new("a.parquet"), &big).count(), 1);
        assert_eq!(problems_of(Path::new("a.parquet"), &big[1..]).count(), 0);
    }

    #[test]
    fn crate_root_must_start_with_an_overview() {
        assert_eq!(problems("crates/core/src/lib.rs", "pub mod id;\n").len(), 1);
        assert_eq!(problems("crates/core/src/lib.rs", "//! The domain.\n"), [""; 0]);
        assert_eq!(problems("crates/core/src/id.rs", "pub struct Id;\n"), [""; 0]);
    }
}
