name: Docs
on:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: cargo xtask docs
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/docs/site
          if-no-files-found: error
