//! Runs child processes: cargo and the binaries it builds.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::{Result, libtorch};

/// Commands that share build output must all set this variable, or cargo rebuilds the workspace.
pub(crate) const CLIPPY_WRAPPER: (&str, &str) = ("RUSTC_WORKSPACE_WRAPPER", "xtask/src/clippy.sh");
/// Builds programs that are as fast as those of [`CLIPPY_WRAPPER`], without clippy.
pub(crate) const INLINE_WRAPPER: (&str, &str) = (CLIPPY_WRAPPER.0, "xtask/src/inline.sh");

/// Returns a `cargo` command that runs in the repository root.
pub(crate) fn cargo(root: &Path) -> Command {
    command(root, std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a `cargo` command that runs clippy while it compiles the workspace's crates. A separate
/// `cargo clippy` would spend minutes checking all dependencies again.
pub(crate) fn linting_cargo(root: &Path) -> Command {
    let mut cargo = cargo(root);
    cargo.envs([CLIPPY_WRAPPER]);
    cargo
}

pub(crate) fn has_clippy(root: &Path) -> bool {
    output(command(root, "clippy-driver").arg("--version")).is_ok_and(|run| run.status.success())
}

/// Runs a `cargo build` command again and fails on any warning. Cargo replays cached warnings when
/// the build is up to date.
pub(crate) fn deny_warnings(build: &mut Command) -> Result<()> {
    let replay = output(build.arg("--quiet").stderr(Stdio::piped()))?;
    if replay.status.success() && replay.stderr.is_empty() {
        return Ok(());
    }
    Err(format!("the build has warnings:\n{}", String::from_utf8_lossy(&replay.stderr)))
}

/// Returns a command that runs in the repository root with the user's own environment.
///
/// `cargo run` exports package variables and the `[env]` table of `.cargo/config.toml` to xtask.
/// If children inherited them, build scripts would rerun whenever the user switched between xtask
/// and plain cargo.
pub(crate) fn command(root: &Path, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root);
    for (name, _) in std::env::vars_os() {
        let package = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "CARGO_CRATE_"];
        if name.to_str().is_some_and(|name| package.iter().any(|prefix| name.starts_with(prefix))) {
            command.env_remove(name);
        }
    }
    command.env_remove("PYO3_BUILD_EXTENSION_MODULE").env_remove("PYO3_NO_PYTHON");
    // uv installs no bytecode. Unless Python may cache it, each process compiles PyTorch from
    // source, which more than doubles the time of its import.
    command.env_remove("PYTHONDONTWRITEBYTECODE");
    if libtorch::user_override(root).is_none() {
        command.env_remove("LIBTORCH");
    }
    command
}

/// Runs the command to completion. On failure, the error includes the command line.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    stdout(command.stdin(Stdio::inherit()).stdout(Stdio::inherit())).map(drop)
}

/// Runs the command to completion and captures its output, whatever its exit status.
pub(crate) fn output(command: &mut Command) -> Result<Output> {
    command.output().map_err(|error| format!("cannot run `{}`: {error}", command_line(command)))
}

/// Like [`run`], but returns the child's stdout.
pub(crate) fn stdout(command: &mut Command) -> Result<String> {
    let Output { status, stdout, .. } = output(command.stderr(Stdio::inherit()))?;
    if !status.success() {
        return Err(format!("`{}` failed with {status}", command_line(command)));
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Like [`run`], but redirects the child's stdout to stderr, because stdout is reserved for data.
pub(crate) fn run_to_stderr(command: &mut Command) -> Result<()> {
    stdout(command.stdin(Stdio::inherit()).stdout(std::io::stderr())).map(drop)
}

/// Replaces this process with the command, which then receives signals and sets the exit status.
pub(crate) fn exec(command: &mut Command) -> Result<()> {
    use std::os::unix::process::CommandExt;
    let error = command.exec();
    Err(format!("cannot run `{}`: {error}", command_line(command)))
}

/// Returns the output directory of `cargo build --profile <profile>`. It is derived from the path
/// of this binary, so it is correct wherever the target directory is.
pub(crate) fn binaries(profile: &str) -> Result<PathBuf> {
    let xtask = std::env::current_exe().map_err(|error| format!("cannot locate xtask: {error}"))?;
    let target =
        xtask.parent().and_then(Path::parent).ok_or("xtask is not in a target directory")?;
    Ok(target.join(profile))
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_shows_the_command_line_and_exit_status() {
        let error = run(Command::new("sh").args(["-c", "exit 3"])).unwrap_err();
        assert!(error.contains('3') && error.contains("sh -c exit 3"), "{error}");
    }

    #[test]
    fn replayed_warning_fails_the_build() {
        let mut build = Command::new("sh");
        run(build.args(["-c", "echo unused >&2"])).unwrap();
        assert!(deny_warnings(&mut build).unwrap_err().contains("unused"));
        assert_eq!(deny_warnings(Command::new("sh").args(["-c", "true"])), Ok(()));
    }

    #[test]
    fn error_names_a_missing_program() {
        let error = run(&mut Command::new("no-such-program")).unwrap_err();
        assert!(error.contains("no-such-program"), "{error}");
    }
}
