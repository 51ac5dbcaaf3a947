//! Checks the shell scripts with ShellCheck.

use std::path::{Path, PathBuf};

use crate::{Result, process};

const PACKAGE: &str = "shellcheck=0.11.0";

/// Checks those of `files` that are shell scripts. No wheel of ShellCheck's makers exists, so this
/// needs it or micromamba on `PATH`, and otherwise says that it is skipped.
pub(crate) fn check(root: &Path, files: &[PathBuf]) -> Result<()> {
    let Some(shellcheck) = find(root)? else {
        eprintln!("Shell scripts are not checked; install shellcheck or micromamba");
        return Ok(());
    };
    let is_script = |path: &&PathBuf| {
        (path.extension().is_some_and(|own| own == "sh") || path.starts_with(".ci"))
            && root.join(path).exists()
    };
    let mut command = process::command(root, shellcheck);
    // The manifests paste some scripts into a command, so those have no shebang.
    process::run(command.arg("--exclude=SC2148").args(files.iter().filter(is_script)))
}

fn find(root: &Path) -> Result<Option<PathBuf>> {
    let prefix = root.join(".cache/shellcheck");
    let cached = prefix.join("bin/shellcheck");
    let runs = |program: &Path| {
        let version = process::output(process::command(root, program).arg("--version"));
        version.is_ok_and(|output| output.status.success())
    };
    if let Some(found) = [&cached, Path::new("shellcheck")].into_iter().find(|own| runs(own)) {
        return Ok(Some(found.into()));
    }
    if !runs(Path::new("micromamba")) {
        return Ok(None);
    }
    let mut create = process::command(root, "micromamba");
    create.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]);
    process::run_to_stderr(create.arg("--prefix").arg(prefix).arg(PACKAGE))?;
    Ok(Some(cached))
}
