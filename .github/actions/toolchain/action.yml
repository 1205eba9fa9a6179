name: toolchain
description: Adds the programs that the image of Rust lacks
runs:
  using: composite
  steps:
    # It installs the linters and further versions of PostgreSQL.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # The version of a cache includes its compression method, so zstd must not appear between the restore and the save.
    - run: apt-get update -q && apt-get install -q -y zstd
      shell: bash
    - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      shell: bash
