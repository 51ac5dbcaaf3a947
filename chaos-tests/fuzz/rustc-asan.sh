#!/bin/sh
# A RUSTC_WORKSPACE_WRAPPER that compiles Downpour's crates with AddressSanitizer. RUSTC_BOOTSTRAP
# allows the unstable flag on any toolchain, so the dependencies of ordinary builds are reused.
case " $* " in *" --crate-name downpour_"*)
    RUSTC_BOOTSTRAP=1 exec "$@" -Zsanitizer=address --cfg downpour_asan
esac
exec "$@"
