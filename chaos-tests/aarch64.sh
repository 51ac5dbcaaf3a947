#!/usr/bin/env bash
# Tests aarch64 on an x86-64 machine: the unit tests of the server's crates, and a cluster that mixes
# both architectures. Run `cargo xtask test --only python` first.
#
# It needs `rustup target add aarch64-unknown-linux-gnu`, and Debian's gcc-aarch64-linux-gnu,
# libc6-dev-arm64-cross and qemu-user.
set -euo pipefail
cd "$(dirname "$0")/.."

target=aarch64-unknown-linux-gnu
directory=$PWD/target/aarch64
qemu="$(command -v qemu-aarch64) -L /usr/aarch64-linux-gnu"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$qemu

options=(--locked --target "$target" --target-dir "$directory" --package=downpour-{checkpoint,core,ps})
# With a test among its targets, this build has the same features as the next one.
cargo build "${options[@]}" --bin downpour-ps --test ps
cargo test "${options[@]}" --lib --no-fail-fast
DOWNPOUR_TEST_OTHER_PS="$qemu '$directory/$target/debug/downpour-ps'" \
    .cache/venv/default/bin/pytest python/tests/test_architectures.py
