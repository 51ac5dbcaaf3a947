//! Installs LibTorch by extracting the headers and libraries that `torch-sys` needs from wheels.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::wheels::{self, Keep, Package, Wheel};
use crate::{Result, process};

/// The version that `tch` 0.24.0 requires. PyPI has the CUDA build, whose `libtorch_cpu.so` loads
/// two small CUDA libraries even on machines without a GPU.
const LIBTORCH: Package = Package {
    name: "libtorch",
    wheels: &[
        Wheel {
            requirement: "torch==2.11.0",
            sha256: wheels::by_architecture(
                "0f68f4ac6d95d12e896c3b7a912b5871619542ec54d3649cf48cc1edd4dd2756",
                "f99924682ef0aa6a4ab3b1b76f40dc6e273fca09f367d15a524266db100a723f",
            ),
        },
        Wheel {
            requirement: "nvidia-cuda-runtime==13.0.96",
            sha256: wheels::by_architecture(
                "7f82250d7782aa23b6cfe765ecc7db554bd3c2870c43f3d1821f1d18aebf0548",
                "ef9bcbe90493a2b9d810e43d249adb3d02e98dd30200d86607d8d02687c43f55",
            ),
        },
        Wheel {
            requirement: "nvidia-cuda-cupti==13.0.85",
            sha256: wheels::by_architecture(
                "4eb01c08e859bf924d222250d2e8f8b8ff6d3db4721288cf35d14252a4d933c8",
                "796bd679890ee55fb14a94629b698b6db54bcfd833d391d5e94017dd9d7d3151",
            ),
        },
    ],
    keep: &[
        Keep { from: "torch/include/", to: "include/" },
        Keep { from: "torch/lib/libtorch_cpu.so", to: "lib/libtorch_cpu.so" },
        Keep { from: "torch/lib/libc10.so", to: "lib/libc10.so" },
        Keep { from: "torch/lib/libgomp.so.1", to: "lib/libgomp.so.1" },
        #[cfg(target_arch = "aarch64")]
        Keep { from: "torch/lib/libarm_", to: "lib/libarm_" },
        #[cfg(target_arch = "aarch64")]
        Keep { from: "torch/lib/libnvpl_", to: "lib/libnvpl_" },
        Keep { from: "nvidia/cu13/lib/libcudart.so.13", to: "lib/libcudart.so.13" },
        Keep { from: "nvidia/cu13/lib/libcupti.so.13", to: "lib/libcupti.so.13" },
        Keep { from: "torch-2.11.0.dist-info/licenses/", to: "licenses/" },
    ],
    announcement: "\
Downloading LibTorch 2.11.0 from the Python package index into .cache/libtorch.
  download  544 MB (torch 531 MB, CUDA libraries 13 MB), checksums verified
  disk      1.6 GB during installation, 0.5 GB afterward
  time      about 20 s at 50 MB/s, 1 min at 10 MB/s, 9 min at 1 MB/s (first run only)",
    finish: |prefix| {
        // `torch-sys` links against libtorch.so but uses none of its symbols, so a stub suffices.
        let mut compiler = Command::new(std::env::var_os("CC").unwrap_or_else(|| "gcc".into()));
        compiler
            .args(["-shared", "-x", "c", "/dev/null", "-o"])
            .arg(prefix.join("lib/libtorch.so"));
        process::run_to_stderr(&mut compiler)
            .map_err(|error| format!("cannot build a stub libtorch.so: {error}; is gcc installed?"))
    },
};

/// Checks for a C++ compiler, installs LibTorch if necessary, and returns its directory.
pub(crate) fn ensure(root: &Path) -> Result<PathBuf> {
    // Fail before the large download.
    check_compiler(std::env::var_os("CXX"))?;
    match user_override(root) {
        Some(prefix) => validate(prefix),
        None if wheels::SUPPORTED => LIBTORCH.ensure(root),
        None => Err("LibTorch can only be downloaded for Linux; get LibTorch 2.11.0 \
                     from pytorch.org and set LIBTORCH to its directory"
            .into()),
    }
}

/// Returns LIBTORCH if the user set it, or `None` if it is the default of `.cargo/config.toml`.
pub(crate) fn user_override(root: &Path) -> Option<PathBuf> {
    let prefix = PathBuf::from(std::env::var_os("LIBTORCH")?);
    (prefix != root.join(".cache").join(LIBTORCH.name)).then_some(prefix)
}

/// Checks that the C++ compiler runs. `cxx` is the value of CXX, which may include arguments.
fn check_compiler(cxx: Option<OsString>) -> Result<()> {
    let compiler = cxx.filter(|words| !words.is_empty()).unwrap_or_else(|| "c++".into());
    let mut shell = Command::new("sh");
    shell.args(["-c", "$0 --version"]).arg(&compiler);
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    if shell.status().is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(format!(
        "cannot run `{}`, and the worker needs a C++ compiler; install one (Debian, Ubuntu: \
         `apt install g++`; Fedora: `dnf install gcc-c++`) or set CXX",
        compiler.display()
    ))
}

fn validate(prefix: PathBuf) -> Result<PathBuf> {
    let library = prefix.join("lib/libtorch_cpu.so");
    if library.exists() {
        return Ok(prefix);
    }
    Err(format!(
        "LIBTORCH is set to `{}`, but `{}` does not exist; correct LIBTORCH, or unset it to use \
         the version that `cargo xtask libtorch` downloads",
        prefix.display(),
        library.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libtorch_is_pinned_by_version_and_checksum() {
        wheels::tests::assert_pinned(&LIBTORCH);
    }

    #[test]
    fn missing_compiler_error_says_what_to_install() {
        let error = check_compiler(Some("no-such-compiler -O2".into())).unwrap_err();
        assert!(
            error.contains("`no-such-compiler -O2`") && error.contains("install g++"),
            "{error}"
        );
        // Any program that accepts `--version` passes.
        assert_eq!(check_compiler(Some("env true".into())), Ok(()));
    }

    #[test]
    fn invalid_libtorch_error_names_the_missing_library() {
        let error = validate("/nonexistent/libtorch".into()).unwrap_err();
        assert!(error.contains("/nonexistent/libtorch/lib/libtorch_cpu.so"), "{error}");
    }
}
