#!/usr/bin/env bash
# Runs the compiler for a crate of the workspace, and lets LLVM inline the functions of an
# unoptimized one. That makes it about three times as fast, for a tenth of the time that level 1
# adds to a build. Test programs run too briefly to gain from it.
#
# dash would drop variables such as CARGO_BIN_EXE_downpour-serve.
case " $* " in
*" --test "* | *" opt-level="*) exec "$@" ;;
*) exec "$@" '-Cpasses=cgscc(inline,function(sroa,early-cse,simplifycfg)),globaldce' ;;
esac
