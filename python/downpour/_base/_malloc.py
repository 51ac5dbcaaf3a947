"""Tunes the allocator of glibc, unless the user has configured it."""

import os

_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_ARENA_MAX = -8


def _set(option: int, value: int) -> None:
    # Most commands never get here, and would start a tenth more slowly.
    import ctypes

    is_configured = any(name.startswith(("MALLOC_", "GLIBC_TUNABLES")) for name in os.environ)
    if not is_configured and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(option, value)


def keep_freed_memory() -> None:
    """Reuses the memory of large tensors, which the kernel would zero again after every step."""
    _set(_TRIM_THRESHOLD, 256 << 20)
    # Older versions of glibc refuse more than 32 MiB, and keep the first value.
    _set(_MMAP_THRESHOLD, 32 << 20)
    _set(_MMAP_THRESHOLD, 128 << 20)


def limit_arenas() -> None:
    """Allows few arenas instead of eight per core, since each keeps the largest buffers it had."""
    # In a container, this counts the cores of the host.
    _set(_ARENA_MAX, min(os.cpu_count() or 1, 8))
