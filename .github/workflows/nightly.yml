name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "false"
jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      # The runner already has Java, conda and a browser. Tests are skipped without their peer.
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: cargo xtask test --full
  mixed-architectures:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: sudo apt-get update && sudo apt-get install --yes gcc-aarch64-linux-gnu qemu-user
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: cargo xtask test --only python
      - run: chaos-tests/aarch64.sh
