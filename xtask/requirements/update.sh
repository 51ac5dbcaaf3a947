#!/usr/bin/env bash
# Pins the dependency groups of pyproject.toml. Arguments go to `uv pip compile`, so `--upgrade`
# selects the newest versions. Triton is left out, because only GPUs use it.
set -euo pipefail
cd "$(dirname "$0")/../.."

for group in clients default dist docs full newest oldest peers trainers; do
    python=3.11
    if [[ $group == oldest ]]; then
        python=3.10
    fi
    .cache/uv/uv pip compile --quiet --group "$group" --output-file "xtask/requirements/$group.txt" \
        --python-version "$python" --python-platform x86_64-manylinux_2_28 --no-emit-package triton \
        --generate-hashes --no-annotate --custom-compile-command xtask/requirements/update.sh "$@"
done
