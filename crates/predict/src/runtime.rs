//! Finds ONNX Runtime and runs graphs on it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use ort::environment::Environment;
use ort::logging::LogLevel;
use ort::session::{Session, SessionInputValue};
use ort::value::{PrimitiveTensorElementType, Tensor};
use parking_lot::Mutex;

use crate::{Error, Result};

const LIBRARY: &str = "libonnxruntime.so";
/// Prints the library in Python's `onnxruntime` package, without importing the package.
const FIND_IN_PYTHON: &str = "import importlib.util as u, pathlib as p; \
    print(*p.Path(u.find_spec('onnxruntime').origin).parent.glob('capi/libonnxruntime.so*'))";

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
pub(crate) enum Values {
    Floats(Vec<f32>),
    Keys(Vec<i64>),
}

/// An input of a [`Network`].
pub(crate) struct Port {
    pub(crate) name: String,
    /// The number of values per sample.
    pub(crate) width: usize,
    /// The shape without the batch.
    sample: Vec<usize>,
}

/// A loaded ONNX file. Each concurrent caller gets a single-threaded session of its own.
pub(crate) struct Network {
    file: Vec<u8>,
    inputs: Vec<Port>,
    idle: Mutex<Vec<Session>>,
    sessions: AtomicUsize,
}

impl Network {
    pub(crate) fn new(file: Vec<u8>) -> Result<Self> {
        let idle = vec![session(&file)?];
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
        let inputs = idle[0].inputs().iter().map(port).collect::<Result<_>>()?;
        Ok(Self { file, inputs, sessions: idle.len().into(), idle: idle.into() })
    }

    pub(crate) fn file(&self) -> &[u8] {
        &self.file
    }

    pub(crate) fn inputs(&self) -> &[Port] {
        &self.inputs
    }

    /// Returns the largest number of concurrent callers so far.
    pub(crate) fn callers(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Creates the sessions for `callers` concurrent callers, so that none has to wait for that.
    pub(crate) fn reserve(&self, callers: usize) -> Result<()> {
        while self.callers() < callers {
            let session = self.add_session()?;
            self.idle.lock().push(session);
        }
        Ok(())
    }

    fn add_session(&self) -> Result<Session> {
        self.sessions.fetch_add(1, Ordering::Relaxed);
        session(&self.file)
    }

    /// Runs a batch of `rows` samples. `feed` has the order of [`Network::inputs`].
    pub(crate) fn run<T: PrimitiveTensorElementType + Clone>(
        &self,
        rows: usize,
        feed: Vec<Values>,
        outputs: &[String],
    ) -> Result<Vec<Vec<T>>> {
        let tensor = |(port, values): (&Port, Values)| -> ort::Result<SessionInputValue> {
            let shape = [&[rows], port.sample.as_slice()].concat();
            Ok(match values {
                Values::Floats(values) => Tensor::from_array((shape, values))?.into(),
                Values::Keys(values) => Tensor::from_array((shape, values))?.into(),
            })
        };
        let feed = self.inputs.iter().zip(feed).map(tensor).collect::<ort::Result<Vec<_>>>();
        let feed = feed.map_err(failed)?;
        let idle = self.idle.lock().pop();
        let mut session = idle.map_or_else(|| self.add_session(), Ok)?;
        let results = session.run(feed.as_slice()).map_err(failed).and_then(|results| {
            let read = |name: &String| {
                let value = results.get(name).ok_or_else(|| failed(format!("no output {name:?}")));
                Ok(value?.try_extract_tensor::<T>().map_err(failed)?.1.to_vec())
            };
            outputs.iter().map(read).collect()
        });
        self.idle.lock().push(session);
        results
    }
}

fn session(file: &[u8]) -> Result<Session> {
    let builder = Session::builder(environment()?).map_err(failed)?;
    // The runtime would print each error in addition to returning it.
    let builder = builder.with_log_level(LogLevel::Fatal).map_err(failed)?;
    let builder = builder.with_intra_threads(1).map_err(failed)?;
    // A memory pattern is kept for each batch size, and a server sees hundreds of sizes.
    builder.with_memory_pattern(false).map_err(failed)?.commit_from_memory(file).map_err(failed)
}
