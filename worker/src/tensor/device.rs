//! Device selection: `cpu`, `cuda`, `cuda:1` or `auto`.
//!
//! The binary links only LibTorch's CPU library, so that it runs on any machine. To use a GPU, it
//! loads `libtorch_cuda.so` at run time from a PyTorch installation of the same version (2.11.0).
//! It looks in the directory `DOWNPOUR_TORCH_LIB` if that is set, and otherwise in the `torch`
//! package of the `python3` on the `PATH`.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use downpour_local::LocalRank;
use tch::Device;

use crate::{Error, Result};

/// A requested device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Choice {
    /// The CPU.
    #[default]
    Cpu,
    /// The GPU with this index.
    Cuda(usize),
    /// This worker's GPU, which follows from its index among the workers on its machine.
    OwnGpu,
    /// This worker's GPU if CUDA is usable, otherwise the CPU.
    Auto,
}

/// The environment variable that names the directory of `libtorch_cuda.so`.
pub const TORCH_LIB: &str = "DOWNPOUR_TORCH_LIB";

impl FromStr for Choice {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text.split_once(':') {
            None if text == "cpu" => Ok(Choice::Cpu),
            None if text == "auto" => Ok(Choice::Auto),
            None if text == "cuda" => Ok(Choice::OwnGpu),
            Some(("cuda", number)) if number.parse::<usize>().is_ok() => {
                Ok(Choice::Cuda(number.parse().unwrap_or_default()))
            }
            _ => Err(format!("invalid device {text:?}; expected cpu, cuda, cuda:1 or auto")),
        }
    }
}

impl Choice {
    /// Resolves the device, loading CUDA if needed. Call this before any other LibTorch function,
    /// because LibTorch checks for CUDA only once.
    ///
    /// # Errors
    /// Fails if a GPU was requested or assigned, and CUDA cannot be loaded or the GPU does not
    /// exist.
    pub fn device(self) -> Result<Device> {
        match self {
            Choice::Cpu => Ok(Device::Cpu),
            Choice::Cuda(number) => numbered_gpu(number, count_gpus()?),
            Choice::OwnGpu => own_gpu(count_gpus()?),
            Choice::Auto => match count_gpus() {
                Ok(gpus) => own_gpu(gpus),
                Err(error) if downpour_local::is_gpu_assigned() => Err(error),
                Err(error) => {
                    tracing::info!("using the CPU: {error}");
                    Ok(Device::Cpu)
                }
            },
        }
    }
}

fn count_gpus() -> Result<NonZeroU32> {
    // LibTorch caches the result of its first CUDA query, so load the library before querying.
    let loaded = load_cuda();
    let count = u32::try_from(tch::Cuda::device_count()).ok().and_then(NonZeroU32::new);
    if let Some(count) = count.filter(|_| tch::Cuda::is_available()) {
        return Ok(count);
    }
    loaded?;
    Err(Error::usage(
        "cuda: libtorch_cuda.so found no GPU; check `nvidia-smi`, or use --device cpu",
    ))
}

fn numbered_gpu(number: usize, gpus: NonZeroU32) -> Result<Device> {
    if number >= gpus.get() as usize {
        return Err(Error::usage(format!(
            "cuda:{number} does not exist: this machine has {gpus} GPUs, numbered from cuda:0"
        )));
    }
    Ok(Device::Cuda(number))
}

fn own_gpu(gpus: NonZeroU32) -> Result<Device> {
    let rank = LocalRank::from_env().map_err(|error| Error::usage(error.to_string()))?;
    if let Some(warning) = rank.gpu_warning(gpus) {
        tracing::warn!("{warning}");
    }
    Ok(Device::Cuda(rank.gpu(gpus) as usize))
}

fn load_cuda() -> Result<()> {
    let dir = match std::env::var_os(TORCH_LIB) {
        Some(dir) => PathBuf::from(dir),
        None => python_torch_lib_dir().ok_or_else(|| {
            Error::usage(format!(
                "cuda: PyTorch not found; set {TORCH_LIB} to the `torch/lib` directory of \
                 PyTorch 2.11.0 with CUDA, or put a python3 that has it on the PATH"
            ))
        })?,
    };
    // These libraries register with the LibTorch that is already loaded, and their dependencies
    // resolve to it by name.
    load(&dir, "libc10_cuda.so")?;
    load(&dir, "libtorch_cuda.so")
}

/// Returns the library directory of `python3`'s `torch` package. Avoids importing it, which takes
/// seconds.
fn python_torch_lib_dir() -> Option<PathBuf> {
    const FIND: &str = "import importlib.util as u; s = u.find_spec('torch'); print(s.submodule_search_locations[0])";
    let output = Command::new("python3").args(["-c", FIND]).output().ok()?;
    let package = String::from_utf8(output.stdout).ok()?;
    (output.status.success()).then(|| Path::new(package.trim()).join("lib"))
}

#[allow(unsafe_code, reason = "loading a library runs its initializers; there is no safe API")]
fn load(dir: &Path, name: &str) -> Result<()> {
    use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};
    let path = dir.join(name);
    // SAFETY: Loading runs the library's initializers. They belong to PyTorch and are designed to
    // run in a process that has LibTorch loaded.
    let library = unsafe { Library::open(Some(&path), RTLD_NOW | RTLD_GLOBAL) };
    match library {
        Ok(library) => {
            // Never unload the library, because LibTorch keeps pointers into it.
            std::mem::forget(library);
            Ok(())
        }
        Err(error) => Err(Error::usage(format!(
            "cuda: cannot load {}: {}; it must belong to PyTorch 2.11.0 (set {TORCH_LIB})",
            path.display(),
            std::error::Error::source(&error)
                .map_or_else(|| error.to_string(), ToString::to_string)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_parses_pytorch_syntax() {
        assert_eq!("cuda:3".parse(), Ok(Choice::Cuda(3)));
        assert_eq!("cuda".parse(), Ok(Choice::OwnGpu));
        assert_eq!("auto".parse(), Ok(Choice::Auto));
        for invalid in ["gpu", "cuda:", "cuda:-1", "cpu:0", ""] {
            assert!(invalid.parse::<Choice>().unwrap_err().contains("auto"), "{invalid:?}");
        }
    }
}
