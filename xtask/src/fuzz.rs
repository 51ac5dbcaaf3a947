//! Runs the fuzz targets in `chaos-tests/fuzz/`, and tests `unsafe` code with AddressSanitizer.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Result, onnxruntime, process};

pub(crate) const TARGETS: [&str; 9] = [
    "frames",
    "requests",
    "checkpoints",
    "schemas",
    "text",
    "records",
    "filters",
    "serving",
    "peers",
];

const CARGO_FUZZ_VERSION: &str = "0.13.2";

/// libFuzzer reports an input that exceeds one of these limits. The largest legitimate allocations
/// are messages of 64 MiB. The timeout is in seconds.
const LIMITS: [&str; 4] =
    ["-max_len=8192", "-rss_limit_mb=2048", "-malloc_limit_mb=256", "-timeout=120"];

/// Runs one target, or all of them in turn, for `minutes` each.
pub(crate) fn run(root: &Path, target: Option<&str>, minutes: u32) -> Result<()> {
    let nightly = || {
        let mut rustup = process::command(root, "rustup");
        rustup.args(["run", "nightly"]);
        rustup
    };
    process::stdout(nightly().args(["rustc", "--version"])).map_err(|error| {
        format!("{error}; fuzzing needs nightly Rust: run `rustup toolchain install nightly`")
    })?;
    let cargo_fuzz = install(root)?;
    onnxruntime::ensure(root)?;
    // The targets use the versions of the dependencies that Downpour ships with.
    fs::copy(root.join("Cargo.lock"), root.join("chaos-tests/fuzz/Cargo.lock"))
        .map_err(|error| format!("cannot copy Cargo.lock into chaos-tests/fuzz/: {error}"))?;
    for name in TARGETS.into_iter().filter(|name| target.is_none_or(|target| target == *name)) {
        eprintln!("Fuzzing {name} for {minutes} minutes");
        let mut fuzz = nightly();
        fuzz.arg(&cargo_fuzz).args(["run", "--dev", "--fuzz-dir=chaos-tests/fuzz"]);
        fuzz.args([name, "--"]).args(LIMITS);
        fuzz.arg(format!("-max_total_time={}", u64::from(minutes) * 60));
        fuzz.arg("-print_final_stats=1")
            .env("RUSTC_WRAPPER", root.join("chaos-tests/fuzz/rustc-fuzz.sh"));
        let dictionary = format!("chaos-tests/fuzz/dictionaries/{name}.dict");
        if root.join(&dictionary).exists() {
            fuzz.arg(format!("-dict={dictionary}"));
        }
        process::run(&mut fuzz)?;
    }
    Ok(())
}

/// Installs cargo-fuzz into `.cache/` if it is not there, and returns its path.
fn install(root: &Path) -> Result<PathBuf> {
    let prefix = root.join(format!(".cache/cargo-fuzz-{CARGO_FUZZ_VERSION}"));
    let program = prefix.join("bin/cargo-fuzz");
    if !program.exists() {
        let mut cargo = process::cargo(root);
        cargo.args(["install", "cargo-fuzz", "--debug", "--locked"]);
        process::run(cargo.args(["--version", CARGO_FUZZ_VERSION, "--root"]).arg(prefix))?;
    }
    Ok(program)
}

/// Runs the unit and property tests of `core` and `ps` under AddressSanitizer.
pub(crate) fn asan(root: &Path) -> Result<()> {
    let mut cargo = process::cargo(root);
    cargo.args(["test", "--locked", "--lib", "-p", "downpour-core", "-p", "downpour-ps"]);
    process::run(cargo.env("RUSTC_WORKSPACE_WRAPPER", root.join("chaos-tests/fuzz/rustc-asan.sh")))
}
