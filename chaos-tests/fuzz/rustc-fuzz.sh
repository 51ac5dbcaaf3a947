#!/bin/sh
# A RUSTC_WRAPPER that removes cargo-fuzz's instrumentation from third-party crates. They then build
# and run faster, and the fuzzer explores Downpour's code instead of theirs.
case " $* " in *" --cap-lints "*)
    for argument; do
        shift
        case $argument in
            -Cpasses=* | -Cllvm-args=* | -[CZ]sanitizer=* | -Cdebug-assertions) ;;
            *) set -- "$@" "$argument" ;;
        esac
    done
esac
exec "$@"
