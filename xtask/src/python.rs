//! Installs the Python packages that tests need into `.cache/python`, for use as `PYTHONPATH`:
//! safetensors and Parquet readers, an S3 server, and the Kubernetes schemas.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, process};

/// Versions and checksums, in pip's requirements format.
const PINS: &str = include_str!("python.txt");

/// Minor versions of Python 3 that [`PINS`] has wheels for.
const MINOR_VERSIONS: RangeInclusive<u32> = 11..=13;

/// Checks that the pinned packages support the installed Python.
pub(crate) fn check() -> Result<()> {
    let version = Command::new("python3").arg("--version").output();
    let version = version.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    check_version(&version.unwrap_or_default())
}

/// Checks the output of `python3 --version`.
fn check_version(version: &str) -> Result<()> {
    let minor: Option<u32> =
        version.strip_prefix("Python 3.").and_then(|rest| rest.split('.').next()?.parse().ok());
    if minor.is_some_and(|minor| MINOR_VERSIONS.contains(&minor)) {
        return Ok(());
    }
    let found = if version.is_empty() { "not found" } else { version };
    Err(format!("{} (`python3`: {found})", requirement()))
}

fn requirement() -> String {
    format!(
        "the tests need Python 3.{} to 3.{} with pip (Debian, Ubuntu: `apt install python3-pip`)",
        MINOR_VERSIONS.start(),
        MINOR_VERSIONS.end()
    )
}

/// Installs the packages if necessary and returns their directory.
pub(crate) fn ensure(root: &Path) -> Result<PathBuf> {
    let directory = root.join(".cache/python");
    let stamp = directory.join("stamp");
    if fs::read_to_string(&stamp).is_ok_and(|found| found == PINS) {
        return Ok(directory);
    }
    eprintln!("Downloading Python packages for tests into .cache/python (115 MB, once).");
    if directory.exists() {
        fs::remove_dir_all(&directory)
            .map_err(|error| format!("cannot remove {}: {error}", directory.display()))?;
    }
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--quiet", "--require-hashes", "--only-binary=:all:"])
        .args(["--disable-pip-version-check", "--no-deps", "--root-user-action=ignore"])
        .arg("--target")
        .arg(&directory)
        .arg("--requirement")
        .arg(root.join("xtask/src/python.txt"));
    process::run_to_stderr(&mut pip).map_err(|error| format!("{error}\n{}", requirement()))?;
    fs::write(&stamp, PINS)
        .map_err(|error| format!("cannot write {}: {error}", stamp.display()))?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_an_unsupported_python_version() {
        for supported in ["Python 3.11.2", "Python 3.13.0rc1"] {
            assert_eq!(check_version(supported), Ok(()), "{supported}");
        }
        for unsupported in ["Python 3.8.10", "Python 3.14.0", "Python 2.7.18", "Python 3.1"] {
            let error = check_version(unsupported).unwrap_err();
            assert!(error.contains("3.11 to 3.13") && error.contains(unsupported), "{error}");
        }
        assert!(check_version("").unwrap_err().contains("not found"));
    }

    #[test]
    fn every_package_is_pinned_by_version_and_checksum() {
        let lines: Vec<_> = PINS.replace("\\\n", "").lines().map(str::to_owned).collect();
        for line in lines.iter().filter(|line| !line.starts_with('#')) {
            assert!(line.contains("==") && line.contains("--hash=sha256:"), "{line}");
        }
    }
}
