//! Builds, tests and demonstrates the Python package, in virtual environments under `.cache/`.
//!
//! uv creates the environments. It is many times faster than pip with PyTorch's gigabytes of CUDA
//! libraries, and environments with the same packages share their files.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::{env, fs, thread};

use crate::cli::Output;
use crate::steps::{self, Tier};
use crate::wheels::{self, Keep, Package, Wheel};
use crate::{Result, process};

const UV: Package = Package {
    name: "uv",
    wheels: &[Wheel {
        requirement: "uv==0.13.15",
        sha256: wheels::by_architecture(
            "58264a947daa2a6da71cd7d63542c0cb3369e70aec905fa13d936d7c67c93b28",
            "7f8d136d62775710dbcf4b00b784ffbee59151d6f6a68e5dc832505290fb4086",
        ),
    }],
    keep: &[Keep { from: "uv-0.13.15.data/scripts/uv", to: "uv" }],
    announcement: "Downloading uv into .cache/uv (18 MB, once).",
    finish: |prefix| wheels::make_executable(&prefix.join("uv")),
};

/// uv ignores pip's configuration, so these settings are passed to it as environment variables.
const PIP_SETTINGS: [(&str, &str); 7] = [
    ("index-url", "UV_INDEX_URL"),
    ("extra-index-url", "UV_EXTRA_INDEX_URL"),
    ("trusted-host", "UV_INSECURE_HOST"),
    ("cert", "SSL_CERT_FILE"),
    ("proxy", "HTTPS_PROXY"),
    ("timeout", "UV_HTTP_TIMEOUT"),
    ("default-timeout", "UV_HTTP_TIMEOUT"),
];

/// The variables that replace uv's default index.
const INDEX_VARIABLES: [&str; 2] = ["UV_INDEX_URL", "UV_DEFAULT_INDEX"];

/// The Python of the environment `oldest`. uv downloads it unless it is on `PATH`.
const OLDEST_PYTHON: &str = "3.10";

const MATURIN: &str = "maturin==1.17.0";
const DEMO_PACKAGES: &str = "numpy pyarrow tqdm";
/// The demo prefers the PyTorch of the tests, so that it is downloaded only once.
const DEMO_TORCH: [&str; 2] = ["torch", "torch==2.11.0; python_version < '3.15'"];

/// Prints the directory that PyTorch is installed in, or nothing. Importing it would take seconds.
const FIND_TORCH: &str = "\
import importlib.util, pathlib
spec = importlib.util.find_spec('torch')
print(pathlib.Path(spec.origin).parents[1] if spec and spec.origin else '')";

/// What `cargo xtask bench stream` and the soak test need.
pub(crate) const STREAM_PACKAGES: &str =
    "confluent-kafka==2.16.2 fastavro matplotlib onnx onnxscript pandas psutil pytest";

const DEFAULT_TIER: [&str; 2] = ["-m", "not full"];
/// One pytest process keeps little more than half a core busy. The tests of a file share its
/// fixtures, and conftest.py orders the files.
const IN_PARALLEL: [&str; 4] =
    ["--numprocesses=4", "--dist=loadfile", "--no-loadscope-reorder", "--durations=20"];

/// Compiles the largest libraries of the tests to bytecode, and fills mypy's cache.
const WARM_UP: &str = "\
import mypy.api, onnxscript.function_libs.torch_lib.ops, pandas, sklearn.metrics, torch._dynamo
mypy.api.run([])";

/// A virtual environment in `.cache/venv/<name>`.
pub(crate) struct Environment<'a> {
    root: &'a Path,
    directory: PathBuf,
    /// The variables that activate the environment and configure uv, which tests may run too.
    variables: Vec<(&'static str, OsString)>,
}

impl<'a> Environment<'a> {
    pub(crate) fn create(root: &'a Path, name: &str) -> Result<Self> {
        let python = python()?;
        let directory = root.join(".cache/venv").join(name);
        let mut path = vec![directory.join("bin")];
        // On other platforms, use the uv on PATH.
        if wheels::SUPPORTED {
            path.push(UV.ensure(root)?);
        }
        path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        let path = env::join_paths(path).map_err(|error| format!("cannot extend PATH: {error}"))?;

        let pip = process::output(Command::new(&python).args(["-m", "pip", "config", "list"]))?;
        let settings = uv_settings(&String::from_utf8_lossy(&pip.stdout));
        let mut variables =
            Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.into())));
        variables.push(("UV_CACHE_DIR", root.join(".cache/uv-cache").into()));
        variables.retain(|(name, _)| env::var_os(name).is_none());
        variables.extend([("PATH", path), ("VIRTUAL_ENV", directory.clone().into())]);

        let environment = Self { root, directory, variables };
        let mut venv = environment.command("uv");
        let interpreter = if name == "oldest" { OLDEST_PYTHON } else { &python };
        venv.args(["venv", "--quiet", "--allow-existing", "--python", interpreter]);
        process::run_to_stderr(venv.arg(&environment.directory))?;
        Ok(environment)
    }

    /// Creates an environment with exactly the packages of `xtask/requirements/<name>.txt`.
    fn pinned(root: &'a Path, name: &str) -> Result<Self> {
        let environment = Self::create(root, name)?;
        let pins = format!("xtask/requirements/{name}.txt");
        environment.run("uv", &["pip", "sync", "--require-hashes", &pins])?;
        Ok(environment)
    }

    /// Creates a [pinned](Self::pinned) environment that imports `downpour` from the source tree.
    pub(crate) fn for_tests(root: &'a Path, name: &str) -> Result<Self> {
        eprintln!("Updating .cache/venv/{name} (each version of PyTorch downloads 2.6 GB, once).");
        let environment = Self::pinned(root, name)?;
        environment.link_sources()?;
        Ok(environment)
    }

    /// Makes the package and its programs run from the source tree.
    fn link_sources(&self) -> Result<()> {
        let sources = self.root.join("python").display().to_string();
        wheels::write(&self.site_packages()?.join("downpour.pth"), &sources)?;
        for (program, module, function) in scripts(include_str!("../../pyproject.toml")) {
            let path = self.directory.join("bin").join(program);
            let code = format!("from {module} import {function}; {function}()");
            let script = format!("#!/bin/sh\nexec \"${{0%/*}}/python\" -I -c '{code}' \"$@\"\n");
            wheels::write(&path, &script)?;
            wheels::make_executable(&path)?;
        }
        Ok(())
    }

    /// Creates an environment with a wheel of the Cargo profile `profile`.
    pub(crate) fn with_wheel(root: &'a Path, profile: &str) -> Result<Self> {
        eprintln!(
            "The Python package is built and installed in .cache/venv/{profile}-wheel. The first \
             run takes:\n\
             \x20 download  Rust crates (100 MB), and PyTorch unless it is installed\n\
             \x20 disk      up to 7 GB in .cache/ and target/\n\
             \x20 time      tens of CPU minutes to compile, and twice that with the release \
             profile; see docs/getting-started/installation.md#build-time"
        );
        let environment = Self::create(root, &format!("{profile}-wheel"))?;
        environment.install(MATURIN)?;
        environment.provide_torch()?;
        // An installer would hide cargo's progress, so maturin is run directly.
        let out = environment.directory.join("wheel");
        wheels::remove(&out)?;
        let mut maturin = environment.command("maturin");
        maturin.args(["build", "--compatibility=linux", "--profile", profile]);
        process::run_to_stderr(maturin.arg("-o").arg(&out))?;
        let wheel = fs::read_dir(&out).ok().and_then(|mut files| files.next()?.ok());
        let wheel = wheel.ok_or_else(|| format!("maturin wrote no wheel to {}", out.display()))?;
        let mut install = environment.command("uv");
        install.args(["pip", "install", "--reinstall-package=downpour-ml"]).arg(wheel.path());
        process::run_to_stderr(&mut install)?;
        Ok(environment)
    }

    /// Makes PyTorch importable with the smallest download: none if the user has it, and the CPU
    /// build if the machine has no GPU.
    fn provide_torch(&self) -> Result<()> {
        let find = |mut python: Command| -> Result<Option<String>> {
            let directory = process::stdout(python.args(["-c", FIND_TORCH]))?;
            Ok(Some(directory.trim_end().to_owned()).filter(|directory| !directory.is_empty()))
        };
        if find(self.command("python"))?.is_some() {
            return Ok(());
        }
        if let Some(directory) = find(process::command(self.root, python()?))? {
            eprintln!("Using the PyTorch in {directory}");
            // Python searches this directory last, so the environment's own packages win.
            return wheels::write(&self.site_packages()?.join("user-torch.pth"), &directory);
        }
        let install = || {
            let mut uv = self.command("uv");
            uv.args(["pip", "install"]).args(DEMO_TORCH);
            uv
        };
        // A user who has configured an index may not want requests to go anywhere else.
        let has_own_index = INDEX_VARIABLES.iter().any(|name| {
            env::var_os(name).is_some() || self.variables.iter().any(|(set, _)| set == name)
        });
        if !has_own_index && !Path::new("/dev/nvidiactl").exists() {
            eprintln!("Downloading the CPU build of PyTorch (200 MB)");
            if process::output(install().arg("--torch-backend=cpu"))?.status.success() {
                return Ok(());
            }
            eprintln!("The CPU build is not available");
        }
        eprintln!("Downloading PyTorch with its CUDA libraries (2.8 GB)");
        process::run_to_stderr(&mut install())
    }

    /// Installs packages, whose requirements are separated by spaces.
    pub(crate) fn install(&self, packages: &str) -> Result<()> {
        process::run_to_stderr(
            self.command("uv").args(["pip", "install"]).args(packages.split(' ')),
        )
    }

    pub(crate) fn python(&self) -> PathBuf {
        self.directory.join("bin/python")
    }

    fn site_packages(&self) -> Result<PathBuf> {
        let locate = ["-c", "import sysconfig; print(sysconfig.get_path('purelib'))"];
        Ok(process::stdout(self.command("python").args(locate))?.trim_end().into())
    }

    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = process::command(self.root, program);
        command.envs(self.variables.iter().cloned());
        command
    }

    fn run(&self, program: &str, args: &[&str]) -> Result<()> {
        process::run_to_stderr(self.command(program).args(args))
    }
}

/// Installs the packages of `xtask/requirements/<name>.txt`, and returns their directory.
pub(crate) fn pinned_packages(root: &Path, name: &str) -> Result<PathBuf> {
    Environment::pinned(root, name)?.site_packages()
}

/// Returns the path of the interpreter behind `python3`, if the package supports it.
fn python() -> Result<String> {
    let code = "import sys; print(sys.executable); sys.exit(sys.version_info < (3, 10))";
    let path = process::stdout(Command::new("python3").args(["-c", code]));
    path.map(|path| path.trim_end().to_owned())
        .map_err(|_| "the Python package needs Python 3.10 or later as `python3` on PATH".into())
}

/// Converts the output of `pip config list`. Later results take precedence, as they do in pip.
fn uv_settings(config: &str) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    for section in ["global", "install", ":env:"] {
        for (key, variable) in PIP_SETTINGS {
            let prefix = format!("{section}.{key}=");
            if let Some(value) = config.lines().find_map(|line| line.strip_prefix(&prefix)) {
                let value = value.trim_matches(['\'', '"']).replace("\\n", " ");
                settings.push((variable, value.trim().to_owned()));
            }
        }
    }
    settings
}

/// Returns the name, module and function of each console script in `pyproject.toml`.
fn scripts(pyproject: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let table = pyproject.lines().skip_while(|line| *line != "[project.scripts]").skip(1);
    table.map_while(|line| {
        let (name, target) = line.split_once(" = ")?;
        let (module, function) = target.trim_matches('"').split_once(':')?;
        Some((name, module, function))
    })
}

/// Builds the native module and nothing else, and puts it into the package.
pub(crate) fn build_module(root: &Path) -> Result<()> {
    let mut cargo = process::linting_cargo(root);
    if !process::has_clippy(root) {
        cargo.envs([process::INLINE_WRAPPER]);
    }
    // `--all-targets` adds the features of the dev-dependencies, which the tests have too.
    process::run(cargo.args(["build", "--locked", "--package=downpour-python", "--all-targets"]))?;
    let library = format!("libdownpour_native{}", env::consts::DLL_SUFFIX);
    let library = process::binaries("debug")?.join(library);
    // Overwriting the module in place would crash the processes that have loaded it.
    let partial = root.join("python/downpour/_native.partial.so");
    fs::copy(&library, &partial)
        .and_then(|_| fs::rename(&partial, partial.with_file_name("_native.abi3.so")))
        .map_err(|error| format!("cannot copy {} into the package: {error}", library.display()))
}

/// A process that fills the caches of the `python` step on idle cores, until it is dropped.
pub(crate) struct WarmUp(Child);

impl Drop for WarmUp {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Downloads the packages of the default tier's `python` step ahead of time.
pub(crate) fn prepare(root: &Path) -> Result<WarmUp> {
    let mut nice = Environment::for_tests(root, "default")?.command("nice");
    nice.args(["-n", "19", "python", "-c", WARM_UP]);
    nice.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    nice.spawn().map(WarmUp).map_err(|error| format!("cannot start Python: {error}"))
}

/// Runs `cargo xtask pytest`.
pub(crate) fn pytest(root: &Path, args: &[OsString]) -> Result<()> {
    let environment = Environment::for_tests(root, "default")?;
    build_module(root)?;
    // A later `-m` of the user takes precedence.
    process::exec(environment.command("pytest").args(DEFAULT_TIER).args(args))
}

/// Runs the `python` step of `cargo xtask test`.
pub(crate) fn check(root: &Path, tier: Tier) -> Result<()> {
    build_module(root)?;
    // Some tests start the Rust worker, and should not spend their time limit on its build.
    steps::build_programs(root)?;

    if tier == Tier::Full {
        // kserve needs older versions of pandas and protobuf than the other tests use.
        Environment::for_tests(root, "clients")?;
    }
    let environment =
        Environment::for_tests(root, if tier == Tier::Full { "full" } else { "default" })?;
    environment.run("ruff", &["check"])?;
    environment.run("ruff", &["format", "--check"])?;
    let in_parallel = [DEFAULT_TIER.as_slice(), &IN_PARALLEL].concat();
    thread::scope(|scope| {
        let mypy =
            scope.spawn(|| process::output(environment.command("mypy").stdin(Stdio::null())));
        let tests = match tier {
            Tier::Full => environment.run("pytest", &["-m", "not trainers"]),
            Tier::Default => environment.run("pytest", &in_parallel),
        };
        let mypy = mypy.join().expect("running mypy panicked")?;
        let [report, errors] =
            [&mypy.stdout, &mypy.stderr].map(|text| String::from_utf8_lossy(text));
        eprint!("mypy: {report}{errors}");
        tests?;
        mypy.status.success().then_some(()).ok_or_else(|| "mypy reported errors".to_owned())
    })?;
    if tier == Tier::Default {
        eprintln!("The tests that pytest counts as deselected run with `cargo xtask test --full`");
        return Ok(());
    }
    Environment::for_tests(root, "trainers")?.run("pytest", &["-m", "trainers"])?;
    Environment::for_tests(root, "oldest")?.run("pytest", &in_parallel)?;
    Environment::for_tests(root, "newest")?.run("pytest", &DEFAULT_TIER)
}

/// Builds the docs site from the Markdown pages and the docstrings. It compiles nothing.
pub(crate) fn site(root: &Path) -> Result<()> {
    let environment = Environment::pinned(root, "docs")?;
    let directory = root.join("target/docs");
    wheels::remove(&directory)?;
    process::run(environment.command("python").arg("xtask/src/docs.py").arg(&directory))?;
    let mut zensical = environment.command("zensical");
    process::run(zensical.args(["build", "--strict"]).current_dir(&directory))?;
    eprintln!("The site starts at {}", directory.join("site/index.html").display());
    Ok(())
}

/// Builds the files of a release in `target/dist`.
pub(crate) fn dist(root: &Path) -> Result<()> {
    let environment = Environment::pinned(root, "dist")?;
    let directory = process::binaries("dist")?;
    wheels::remove(&directory)?;
    let mut python = environment.command("python");
    process::run(python.arg("xtask/src/dist.py").arg(&directory))
}

/// Runs the README's example on the build of the tests, so that they need not compile it again.
pub(crate) fn demo(root: &Path, output: Output) -> Result<()> {
    eprintln!(
        "This demo builds the Python package without optimization. The first run takes:\n\
         \x20 download  Rust crates (100 MB), and PyTorch unless it is installed\n\
         \x20 disk      up to 9 GB in .cache/ and target/\n\
         \x20 time      up to about 20 CPU minutes to compile; 1 min to download at 50 MB/s"
    );
    let environment = Environment::create(root, "demo")?;
    environment.install(DEMO_PACKAGES)?;
    environment.provide_torch()?;
    environment.link_sources()?;
    build_module(root)?;

    eprintln!(
        "Training the README's example on the bundled Census-Income dataset. This build is slow; \
         `pip install .` makes an optimized one."
    );
    let mut python = environment.command("python");
    // The demo must not create a job on a cluster that the user happens to have configured.
    python.arg("python/examples/quickstart.py").env_remove("DOWNPOUR_COORDINATORS");
    if output == Output::Text {
        return process::exec(&mut python);
    }
    let report = process::stdout(&mut python)?;
    let auc = report.split_whitespace().last().and_then(|word| word.parse::<f64>().ok());
    let auc = auc.ok_or_else(|| format!("the example printed no AUC: {report}"))?;
    println!(r#"{{"auc":{auc}}}"#);
    Ok(())
}

/// Returns a Python that has the wheel, and what the broker and the faults of the tests need.
pub(crate) fn with_kafka(root: &Path) -> Result<Command> {
    let environment = Environment::with_wheel(root, "release")?;
    environment.install(STREAM_PACKAGES)?;
    Ok(environment.command("python"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uv_is_pinned_by_version_and_checksum() {
        wheels::tests::assert_pinned(&UV);
    }

    #[test]
    fn pip_settings_reach_uv_in_order_of_precedence() {
        let config = ":env:.index-url='https://b/simple'\nglobal.index-url='https://a/simple'\n\
                      install.trusted-host='\\na\\nb'\nglobal.retries='3'\n";
        let expected = [
            ("UV_INDEX_URL", "https://a/simple"),
            ("UV_INSECURE_HOST", "a b"),
            ("UV_INDEX_URL", "https://b/simple"),
        ];
        assert_eq!(uv_settings(config), expected.map(|(name, value)| (name, value.to_owned())));
    }

    #[test]
    fn every_console_script_is_found() {
        let found = scripts(include_str!("../../pyproject.toml")).map(|(name, ..)| name);
        let expected = ["psctl", "downpour-ps", "downpour-coordinator", "downpour-serve"];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
