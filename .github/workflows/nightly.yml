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
