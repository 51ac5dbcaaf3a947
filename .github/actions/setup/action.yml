name: Set up
description: Provides Python and disk space. rustup installs the toolchain of rust-toolchain.toml.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    # The builds and the environments with PyTorch need more space than a runner has free.
    - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      shell: bash
    - run: rustup toolchain install --profile default
      shell: bash
