//! Finds ONNX Runtime and runs graphs on it.
//!
//! On one thread, its version 1.32 runs DeepFM two to four times as fast as tract 0.23.

use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::{self, NonNull};
use std::sync::OnceLock;

use ort::AsPointer as _;
use ort::environment::Environment;
use ort::logging::LogLevel;
use ort::session::Session;
use ort::value::{DynValue, PrimitiveTensorElementType, Tensor};

use crate::onnx::proto::widest_sample;
use crate::onnx::{DATA_FILE, Files};
use crate::{Error, Result};

const LIBRARY: &str =
    if cfg!(target_os = "macos") { "libonnxruntime.dylib" } else { "libonnxruntime.so" };
/// Prints the library in Python's `onnxruntime` package, without importing the package.
const FIND_IN_PYTHON: &str = "import importlib.util as u, pathlib as p; \
    print(*p.Path(u.find_spec('onnxruntime').origin).parent.glob('capi/libonnxruntime.*'))";

/// About how many tensors of the largest size a network needs at once, as in a layer of attention.
const LIVE_TENSORS: usize = 4;

/// Turns off ONNX Runtime's telemetry in every program that links this crate, before `main`, and in
/// Python when it imports the native module. That also covers Python's own copy of the library.
///
/// ONNX Runtime stores a device ID and queues an event as it starts, before its API can be called.
/// Only this variable prevents that, and a program with threads could no longer set it safely.
#[used]
#[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_os = "macos"), unsafe(link_section = ".init_array"))]
static DISABLE_TELEMETRY: extern "C" fn() = disable_telemetry;

#[expect(clippy::disallowed_methods, reason = "ONNX Runtime has no other switch")]
extern "C" fn disable_telemetry() {
    // SAFETY: A program has no other threads before `main`. Python holds the GIL while it loads a
    // module, so there this is the same as an assignment to `os.environ`.
    unsafe { std::env::set_var("ORT_DISABLE_TELEMETRY", "1") };
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Runtime(error.to_string())
}

fn find_library() -> PathBuf {
    if let Some(path) = std::env::var_os("ORT_DYLIB_PATH").filter(|path| !path.is_empty()) {
        return std::path::absolute(&path).unwrap_or_else(|_| path.into());
    }
    let program = std::env::current_exe().ok();
    let beside = program.as_ref().map(|program| program.with_file_name(LIBRARY));
    // A wheel is built in a temporary folder, which any user could create on another machine.
    let is_own = |checkout: &&Path| {
        cfg!(debug_assertions) || program.is_some_and(|program| program.starts_with(checkout))
    };
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).filter(is_own);
    let cached = checkout.map(|checkout| checkout.join(".cache/onnxruntime").join(LIBRARY));
    let in_python = std::iter::once_with(|| {
        // Without `-P`, which old versions lack, Python would import from the working directory.
        let mut python = Command::new("python3");
        let output = python.args(["-c", FIND_IN_PYTHON]).current_dir("/").output().ok()?;
        Some(PathBuf::from(String::from_utf8(output.stdout).ok()?.trim()))
    });
    let mut paths = [beside, cached].into_iter().chain(in_python).flatten();
    // A bare name leaves the search to the system's loader.
    paths.find(|path| path.is_file()).unwrap_or_else(|| LIBRARY.into())
}

fn environment() -> Result<&'static Environment> {
    static ENVIRONMENT: OnceLock<std::result::Result<Environment, String>> = OnceLock::new();
    let loaded = ENVIRONMENT.get_or_init(|| {
        let builder = ort::init_from(find_library()).map_err(|error| {
            format!(
                "{error}; run `cargo xtask onnxruntime` or `pip install onnxruntime`, or set \
                 ORT_DYLIB_PATH to the path of {LIBRARY}"
            )
        })?;
        builder.with_telemetry(false).build().map_err(|error| error.to_string())
    });
    loaded.as_ref().map_err(failed)
}

/// The values of one input for a whole batch, row-major.
#[derive(Clone)]
pub(crate) enum Values {
    Floats(Vec<f32>),
    Keys(Vec<i64>),
}

/// An input of a [`Network`].
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) name: String,
    /// The number of values per sample.
    pub(crate) width: usize,
    /// The shape without the batch.
    sample: Vec<usize>,
}

/// A loaded ONNX file. Concurrent callers share its weights, and each computes on its own thread.
pub(crate) struct Network {
    files: Files,
    row_bytes: usize,
    inputs: Vec<Port>,
    input_names: Vec<CString>,
    session: Session,
}

impl Network {
    pub(crate) fn new(files: Files) -> Result<Self> {
        let session = session(&files)?;
        let port = |input: &ort::value::Outlet| {
            let shape = input.dtype().tensor_shape().and_then(|shape| shape.get(1..));
            let fixed =
                |shape: &[i64]| shape.iter().map(|&size| usize::try_from(size).ok()).collect();
            let sample: Vec<usize> = shape.and_then(fixed).ok_or_else(|| {
                let problem = "only the first dimension, the batch, may vary in length";
                Error::model(format!("ONNX input {:?}", input.name()), problem)
            })?;
            Ok(Port { name: input.name().into(), width: sample.iter().product(), sample })
        };
        let inputs: Vec<Port> = session.inputs().iter().map(port).collect::<Result<_>>()?;
        let input_names = c_strings(session.inputs().iter().map(ort::value::Outlet::name))?;
        let given: usize = inputs.iter().map(|port| port.width).sum();
        let floats = widest_sample(&files.model).saturating_mul(LIVE_TENSORS).saturating_add(given);
        let row_bytes = floats.saturating_mul(size_of::<f32>());
        Ok(Self { files, row_bytes, inputs, input_names, session })
    }

    pub(crate) fn files(&self) -> &Files {
        &self.files
    }

    /// Estimates the working memory of each row of a run.
    pub(crate) fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    pub(crate) fn inputs(&self) -> &[Port] {
        &self.inputs
    }

    /// Runs a batch of `rows` samples. `feed` has the order of [`Network::inputs`].
    pub(crate) fn run<T: PrimitiveTensorElementType + Clone>(
        &self,
        rows: usize,
        feed: Vec<Values>,
        outputs: &[String],
    ) -> Result<Vec<Vec<T>>> {
        let tensor = |(port, values): (&Port, Values)| -> ort::Result<DynValue> {
            let shape = [&[rows], port.sample.as_slice()].concat();
            Ok(match values {
                Values::Floats(values) => Tensor::from_array((shape, values))?.into_dyn(),
                Values::Keys(values) => Tensor::from_array((shape, values))?.into_dyn(),
            })
        };
        let feed = self.inputs.iter().zip(feed).map(tensor).collect::<ort::Result<Vec<_>>>();
        let names = c_strings(outputs.iter().map(String::as_str))?;
        let results = self.run_shared(&feed.map_err(failed)?, &names)?;
        let read =
            |value: &DynValue| Ok(value.try_extract_tensor::<T>().map_err(failed)?.1.to_vec());
        results.iter().map(read).collect()
    }

    /// Calls the C API, because `ort` demands exclusive access for the sake of other devices.
    fn run_shared(&self, feed: &[DynValue], outputs: &[CString]) -> Result<Vec<DynValue>> {
        let pointers = |names: &[CString]| Vec::from_iter(names.iter().map(|name| name.as_ptr()));
        let input_names = pointers(&self.input_names[..feed.len()]);
        let output_names = pointers(outputs);
        let inputs = Vec::from_iter(feed.iter().map(DynValue::ptr));
        let mut results = vec![ptr::null_mut(); outputs.len()];
        // SAFETY: each array has the stated length and outlives the call. ONNX Runtime supports
        // concurrent calls of `Run` on a session that uses only the CPU.
        let outcome = unsafe {
            ort::Error::result_from_status((ort::api().Run)(
                self.session.ptr().cast_mut(),
                ptr::null(),
                input_names.as_ptr(),
                inputs.as_ptr(),
                inputs.len(),
                output_names.as_ptr(),
                output_names.len(),
                results.as_mut_ptr(),
            ))
        };
        outcome.map_err(failed)?;
        let own = |result| {
            let value = NonNull::new(result).ok_or_else(|| failed("an output has no value"))?;
            // SAFETY: `Run` transfers ownership of the value, and the session outlives it.
            Ok(unsafe { DynValue::from_ptr(value, Some(self.session.allocator())) })
        };
        results.into_iter().map(own).collect()
    }
}

fn c_strings<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<CString>> {
    names.map(|name| CString::new(name).map_err(failed)).collect()
}

fn session(Files { model, data }: &Files) -> Result<Session> {
    let builder = Session::builder(environment()?).map_err(failed)?;
    // The runtime would print each error in addition to returning it.
    let builder = builder.with_log_level(LogLevel::Fatal).map_err(failed)?;
    let mut builder = builder.with_intra_threads(1).map_err(failed)?;
    if let Some(data) = data {
        let with_data = builder.with_external_initializer_file_in_memory(DATA_FILE, data.clone());
        builder = with_data.map_err(failed)?;
    }
    // A memory pattern is kept for each batch size, and a server sees hundreds of sizes.
    builder.with_memory_pattern(false).map_err(failed)?.commit_from_memory(model).map_err(failed)
}
