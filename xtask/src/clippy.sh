#!/usr/bin/env bash
# Like inline.sh, with clippy as the compiler. Cargo takes only one wrapper for the workspace.
exec "${0%/*}/inline.sh" clippy-driver "$@"
