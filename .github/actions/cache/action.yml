name: cache
description: Keeps the compiled dependencies and the builds of earlier releases between runs
inputs:
  name:
    description: Distinguishes the caches of different jobs
    required: true
runs:
  using: composite
  steps:
    - uses: actions/cache@v4
      with:
        # Each system of scripts/with-pg has its own directory of compiled dependencies.
        path: |
          /usr/local/cargo/registry
          /var/cache/biha-test/dependencies
          /var/cache/biha-test/releases
          /var/cache/biha-test/compiled-*
        key: ${{ inputs.name }}-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'RELEASES') }}
        restore-keys: ${{ inputs.name }}-${{ runner.arch }}-
