"""Compiles and loads stub_cuda.c. This module does not import PyTorch."""

import ctypes
import functools
import hashlib
import importlib.metadata
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

#: The stub defines the functions that this version calls. Another may call more of them.
TORCH = "2.11."

_SOURCE = Path(__file__).with_name("stub_cuda.c")
_CACHE = Path(__file__).parents[2] / ".cache/stub-cuda"
#: CUDA's headers take these macros from the compiler's package, which PyTorch does not install.
_EMPTY_MACROS = "__device_builtin__ __host__ __device__ __builtin_align__(n) __align__(n) CUDARTAPI"

OnWait = ctypes.CFUNCTYPE(None)
OnCopy = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


class State(ctypes.Structure):
    """The counters and the settings of the library."""

    _fields_ = (
        ("launches", ctypes.c_int64),
        ("replays", ctypes.c_int64),
        ("products", ctypes.c_int64),
        ("uploads", ctypes.c_int64),
        ("downloads", ctypes.c_int64),
        ("pageable", ctypes.c_int64),
        ("bytes", ctypes.c_int64),
        ("waits", ctypes.c_int64),
        ("stalls", ctypes.c_int64),
        ("hazards", ctypes.c_int64),
        ("races", ctypes.c_int64),
        # A bit for each GPU that the process has used.
        ("contexts", ctypes.c_int64),
        # The time that the main thread would have waited, and its CPU time inside the stub.
        ("waited_ns", ctypes.c_int64),
        ("hidden_ns", ctypes.c_int64),
        # The device's time for a matrix product, and the driver's for a launch.
        ("product_ns", ctypes.c_int64),
        ("launch_ns", ctypes.c_int64),
        ("skips_values", ctypes.c_int64),
        ("on_wait", OnWait),
        ("on_captured_copy", OnCopy),
        ("first_fault", ctypes.c_char * 384),
    )


def _headers() -> Path | None:
    try:
        runtime = importlib.metadata.distribution("nvidia-cuda-runtime")
    except importlib.metadata.PackageNotFoundError:
        return None
    folder = Path(runtime.locate_file("nvidia/cu13/include"))
    return folder if folder.exists() else None


def unmet_requirement() -> str | None:
    """Returns the reason why the stub cannot run here, if there is one."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        return "the CUDA stub needs Linux on x86-64"
    if not (version := importlib.metadata.version("torch")).startswith(TORCH):
        return f"the CUDA stub needs PyTorch {TORCH}x, but this is {version}"
    if _headers() is None:
        return "the CUDA stub needs the CUDA 13 build of PyTorch, which is the one on PyPI"
    if shutil.which("cc") is None:
        return "the CUDA stub needs a C compiler as `cc` on PATH"
    return None


def build() -> Path:
    """Compiles the library if necessary, and returns its path."""
    folder = _CACHE / hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:12]
    library = folder / "libcuda.so.1"
    if library.exists():
        return library
    # Several processes may compile at once.
    own = folder / str(os.getpid())
    (own / "crt").mkdir(parents=True, exist_ok=True)
    macros = "".join(f"#define {name}\n" for name in _EMPTY_MACROS.split())
    (own / "crt/host_defines.h").write_text(macros)
    options = ["-O2", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    includes = ["-isystem", own, "-isystem", _headers()]
    subprocess.run(["cc", *options, *includes, _SOURCE, "-o", own / library.name], check=True)
    (own / library.name).replace(library)
    shutil.rmtree(own)
    return library


@functools.cache
def load() -> ctypes.PyDLL:
    """Loads the library, so that PyTorch finds its functions before those of CUDA."""
    if "torch" in sys.modules:
        raise ImportError("stub_cuda must be imported before torch")
    if reason := unmet_requirement():
        raise ImportError(reason)
    library = ctypes.PyDLL(build(), ctypes.RTLD_GLOBAL)
    address, size = ctypes.c_void_p, ctypes.c_size_t
    library.stub_now.restype = ctypes.c_int64
    library.stub_enter.argtypes = [ctypes.c_bool, ctypes.c_char_p]
    library.stub_access.argtypes = [address, address, size, ctypes.c_bool]
    library.cudaMemcpyAsync.argtypes = [address, address, size, ctypes.c_int, address]
    return library
