# macOS is for development. The fault tests, the simulation and the Rust worker stay on Linux.
name: macOS
on:
  push:
    branches: [main]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  example:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --lib -p downpour-platform -p downpour-core -p downpour-checkpoint
      - run: pip install '.[onnx]'
      - run: python python/examples/quickstart.py
      - run: psctl local --workers 2 -- python python/examples/quickstart.py
