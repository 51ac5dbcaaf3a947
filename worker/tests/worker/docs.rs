//! Runs the shell commands of the README and of `docs/rust`. python/tests/test_guides.py runs the
//! other pages. docs/internals/testing.md describes the rules.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use rustix::process::{Pid, Signal, kill_process_group};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const DIRECTORY: &str = "docs/rust";
/// The other pages run only in the full tier.
const QUICK: [&str; 2] = ["README.md", "docs/rust/worker.md"];
/// Rows kept of each bundled dataset, because the test build trains slowly.
const ROWS: usize = 1000;
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// A comment with this start and a reason exempts the next block.
const SKIP_BLOCK: &str = "<!-- not tested: ";
/// A comment with this start and a reason exempts the rest of the page.
const SKIP_PAGE: &str = "<!-- page not tested: ";
/// Blocks after a link to this section run on the cluster that the section starts.
const CLUSTER_LINK: &str = "cluster.md#start-a-cluster";

/// Stops at the first failure, replaces the `cargo` commands that would build the programs, and
/// generates a tenth of the rows.
const PRELUDE: &str = r#"
# Standard input closes if the test is killed. Stop the page's processes then.
exec 3<&0 < /dev/null
( (read -r <&3; kill -KILL 0) & )
set -euxo pipefail
cargo() {
    case "$*" in
        "xtask demo") psctl $DEMO ;;
        "xtask train "*) psctl local "${@:3}" ;;
        "xtask test") ;; # This test is part of it.
        "xtask demo --python") ;; # python/tests builds the wheel and runs the example.
        "run --profile demo -p downpour --example "*) "target/demo/examples/$7" "${@:9}" ;;
        *) echo "worker/tests/worker/docs.rs has no replacement for: cargo $*"; return 1 ;;
    esac
}
downpour-gen() {
    command downpour-gen $(sed -E 's/(--rows [0-9]+)0\b/\1/' <<< "$*")
}
"#;

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// Returns the commands in a page's shell blocks. `start_cluster` is inserted before the first
/// block that follows a link to it.
fn commands(page: &str, mut start_cluster: &str) -> String {
    let mut script = String::new();
    let mut lines = page.lines();
    let mut skip = false;
    let mut needs_cluster = false;
    while let Some(line) = lines.next() {
        let text = line.trim_start();
        if text.starts_with(SKIP_PAGE) {
            break;
        }
        skip |= text.starts_with(SKIP_BLOCK);
        needs_cluster |= text.contains(CLUSTER_LINK);
        let Some(language) = text.strip_prefix("```") else { continue };
        let indent = &line[..line.len() - text.len()];
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let block: Vec<_> = block.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
        if !std::mem::take(&mut skip) && ["sh", "bash", "shell"].contains(&language) {
            if needs_cluster {
                script += std::mem::take(&mut start_cluster);
            }
            script += &(block.join("\n") + "\n");
        }
    }
    script
}

/// Returns the `psctl` arguments of `cargo xtask demo`.
fn demo_arguments() -> String {
    let source = read("xtask/src/cluster.rs");
    let (_, rest) = source.split_once("const DEMO: &str = \"").unwrap();
    rest.split_once('"').unwrap().0.replace('\\', "")
}

/// Copies a directory, keeping only the first `rows` rows of each Parquet file.
fn copy_samples(from: &Path, to: &Path, rows: usize) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let name = entry.unwrap().file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        if from.is_dir() {
            copy_samples(&from, &to, rows);
        } else if from.extension().is_some_and(|extension| extension == "parquet") {
            let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(from).unwrap());
            let mut reader = reader.unwrap().with_batch_size(rows).build().unwrap();
            let batch = reader.next().unwrap().unwrap();
            let file = File::create(to).unwrap();
            let mut writer = ArrowWriter::try_new(file, batch.schema(), None).unwrap();
            writer.write(&batch).unwrap();
            writer.close().unwrap();
        } else {
            fs::copy(from, to).unwrap();
        }
    }
}

/// Runs a script in a temporary directory that looks like the repository. Returns the end of its
/// output if it fails.
fn run(script: &str, number: usize, rows: usize) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let binaries = Path::new(env!("CARGO_BIN_EXE_downpour-worker")).parent().unwrap();
    for name in ["tmp", "target", "data"] {
        fs::create_dir(at(name)).unwrap();
    }
    symlink(binaries, at("target/demo")).unwrap();
    copy_samples(&Path::new(ROOT).join("data/datasets"), &at("data/datasets"), rows);
    // Each page has its own loopback address, so its fixed ports collide with nothing.
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = format!("127.{}.{high}.{low}:", number + 1);
    let tmp = format!("{}/", at("tmp").display());
    let script = script.replace("/tmp/", &tmp).replace("127.0.0.1:", &host);
    fs::write(at("page.sh"), format!("{PRELUDE}{script}")).unwrap();
    let log = File::create(at("page.log")).unwrap();
    let mut shell = Command::new("bash")
        .arg("page.sh")
        .current_dir(&dir)
        .env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()))
        .env("TMPDIR", &tmp)
        .env("DEMO", demo_arguments())
        .env("DOWNPOUR_COORDINATORS", format!("{host}7070"))
        .stdin(Stdio::piped())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .process_group(0)
        .spawn()
        .unwrap();
    let deadline = Instant::now() + PAGE_TIMEOUT;
    while shell.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
    // This fails if the page left no process behind.
    _ = kill_process_group(Pid::from_child(&shell), Signal::KILL);
    let status = shell.wait().unwrap();
    if status.success() {
        return Ok(());
    }
    let log = String::from_utf8_lossy(&fs::read(at("page.log")).unwrap()).into_owned();
    let lines: Vec<&str> = log.lines().collect();
    let cause = if status.code().is_none() { "timed out".into() } else { status.to_string() };
    Err(format!("{cause}\n{}", lines[lines.len().saturating_sub(20)..].join("\n")))
}

fn run_pages(slow: bool) {
    let mut pages = vec!["README.md".to_owned()];
    let files = fs::read_dir(Path::new(ROOT).join(DIRECTORY)).unwrap();
    pages.extend(files.map(|file| format!("{DIRECTORY}/{}", file.unwrap().file_name().display())));
    pages.sort();
    let only = std::env::var("DOCS_PAGE").unwrap_or_default();
    pages.retain(|page| page.ends_with(".md") && page.contains(&only));
    assert!(!pages.is_empty(), "DOCS_PAGE matches no page");
    pages.retain(|page| QUICK.contains(&page.as_str()) != slow);
    let cluster_page = read("docs/operations/cluster.md");
    let section = cluster_page.split("\n## ").find(|text| text.starts_with("Start a cluster"));
    let start_cluster = commands(section.unwrap(), "");
    let mut failures = Vec::new();
    for (number, page) in pages.iter().enumerate() {
        let started = Instant::now();
        let script = commands(&read(page), &start_cluster);
        if script.is_empty() {
            continue;
        }
        let result = run(&script, number, ROWS);
        eprintln!("{page}: {:.1?}", started.elapsed());
        failures.extend(result.err().map(|failure| format!("{page}: {failure}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn commands_of_the_quick_pages_work() {
    run_pages(false);
}

#[test]
#[ignore = "slow"]
fn commands_of_the_slow_pages_work() {
    run_pages(true);
}

#[test]
fn every_unmarked_block_runs_and_a_failure_is_reported() {
    let page = "```sh\na\n```\n<!-- not tested: needs a GPU -->\n```sh\nb\n```\n```toml\nc\n```\n\
        [link](cluster.md#start-a-cluster)\n  ```sh\n  d\n  ```\n```sh\ne\n```\n\
        <!-- page not tested: needs Kubernetes -->\n```sh\nf\n```";
    assert_eq!(commands(page, "start\n"), "a\nstart\nd\ne\n");
    let failure = run("psctl no-such-command | cat\ntrue\n", 0, 1).unwrap_err();
    assert!(failure.contains("no-such-command"), "{failure}");
}
