name: check
on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    # The scenarios need network namespaces and loop devices.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size=12g -v /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
      # The tests of major upgrades install a second PostgreSQL with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - run: .ci/run
      - if: github.event_name == 'schedule'
        run: make check-full RESUME=1 && scripts/build/deny advisories
