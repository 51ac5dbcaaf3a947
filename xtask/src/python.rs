//! Provides the Python packages that the Rust tests need, for use as `PYTHONPATH`: safetensors and
//! Parquet readers, an S3 server, and the Kubernetes schemas.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, sdk};

/// Minor versions of Python 3 that the pins in `xtask/requirements` have wheels for.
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
    sdk::pinned_packages(root, "peers").map_err(|error| format!("{error}\n{}", requirement()))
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
}
