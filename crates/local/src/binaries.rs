//! Finds the programs that a local cluster runs.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::Error;

/// The programs that a launcher can start.
const EMBEDDED: [&str; 3] = ["downpour-coordinator", "downpour-ps", "psctl"];

/// The launcher's executable and arguments.
static LAUNCHER: OnceLock<(PathBuf, Vec<OsString>)> = OnceLock::new();

/// Sets the command that starts the server and the coordinator, for the Python package, which
/// contains them in its native module.
///
/// A cluster without a `bin_dir` then runs `command`, followed by `downpour-ps` or
/// `downpour-coordinator` and that program's arguments. It looks for other binaries on `PATH`. The
/// first call with a non-empty command applies to the whole process; other calls do nothing.
pub fn set_launcher(command: Vec<OsString>) {
    let mut words = command.into_iter();
    if let Some(program) = words.next() {
        LAUNCHER.get_or_init(|| (program.into(), words.collect()));
    }
}

/// Returns the executable and the first arguments that start the current program again. In the
/// Python package, the current executable is the interpreter, so the program needs its `name`.
pub fn own_command(name: &str) -> Result<(PathBuf, Vec<OsString>), Error> {
    if LAUNCHER.get().is_some() { command(name, None) } else { Ok((executable()?, Vec::new())) }
}

/// Returns the executable and the first arguments that run the Downpour program `name`.
pub(super) fn command(name: &str, dir: Option<&Path>) -> Result<(PathBuf, Vec<OsString>), Error> {
    match LAUNCHER.get() {
        Some((program, args)) if dir.is_none() && EMBEDDED.contains(&name) => {
            Ok((program.clone(), args.iter().cloned().chain([name.into()]).collect()))
        }
        _ => Ok((binary(name, dir)?, Vec::new())),
    }
}

/// Returns the path of a Downpour binary in `dir`. Without `dir`, looks next to the current
/// executable, or on `PATH` if a [launcher](set_launcher) is set.
pub fn binary(name: &str, dir: Option<&Path>) -> Result<PathBuf, Error> {
    if dir.is_none() && LAUNCHER.get().is_some() {
        return find_executable(name)
            .ok_or_else(|| Error::NotInPackage { binary: name.to_owned() });
    }
    let dir = dir.map_or_else(executable_dir, |dir| Ok(dir.to_owned()))?;
    let path = dir.join(name);
    if path.is_file() { Ok(path) } else { Err(Error::NoBinary { binary: name.to_owned(), dir }) }
}

/// Finds an executable as a shell does: `name` is a path if it has a slash, and is otherwise looked
/// up on `PATH`.
pub fn find_executable(name: &str) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if name.contains('/') {
        return Some(name.into()).filter(is_executable);
    }
    std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(name)).find(is_executable)
}

/// Returns the directory of the current executable, or its parent for a test binary in Cargo's
/// `deps` directory.
fn executable_dir() -> Result<PathBuf, Error> {
    let executable = executable()?;
    let dir = executable.parent().unwrap_or_else(|| Path::new("."));
    Ok(if dir.ends_with("deps") { dir.join("..") } else { dir.to_owned() })
}

fn executable() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(Error::io("cannot locate the current executable"))
}
