# Each step calls a make target, so that it can be tried without a hosting service.
name: check
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
env:
  CARGO_TERM_COLOR: never
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The scenarios need network namespaces and loop devices.
    container: &debian
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size=12g -v /dev:/dev
    steps:
      - &checkout
        uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          # The checkout is uploaded with the build.
          persist-credentials: false
      - &toolchain
        uses: ./.github/actions/toolchain
      - uses: ./.github/actions/cache
        with:
          name: build
      - run: make lint
      - run: make pack-tests
      - uses: actions/upload-artifact@v4
        with:
          name: tests
          path: target/tests.tar.zst
          compression-level: 0
          retention-days: 2

  test:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    steps:
      - *checkout
      - *toolchain
      - uses: actions/download-artifact@v4
        with:
          name: tests
          path: /tmp/download
      - run: make unpack-tests ARCHIVE=/tmp/download/tests.tar.zst
      - run: make check-full SHARD=${{ matrix.shard }}/4
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: shard-${{ matrix.shard }}

  versions:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        # The suites of Debian have PostgreSQL 17, 18 and 19.
        postgresql: ["16", trixie, sid, experimental]
        runner: [ubuntu-24.04]
        include:
          - postgresql: bookworm
            runner: ubuntu-24.04-arm
    steps:
      - *checkout
      - *toolchain
      - uses: ./.github/actions/cache
        with:
          name: ${{ matrix.postgresql }}
      - run: scripts/with-pg ${{ matrix.postgresql }} make check
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: scripts/with-pg ${{ matrix.postgresql }} make chaos MINUTES=20
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: ${{ matrix.postgresql }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: chaos
            command: make chaos
          - name: postgresql-18
            command: scripts/with-pg sid make test SCENARIO=all
          - name: external
            command: make test EXTRA="ansible backups drivers extensions guide poolers patroni rpm"
          - name: assertions
            command: make test EXTRA=assert
    steps:
      - *checkout
      - *toolchain
      - uses: actions/download-artifact@v4
        with:
          name: tests
          path: /tmp/download
      - run: make unpack-tests ARCHIVE=/tmp/download/tests.tar.zst
      - run: ${{ matrix.command }}
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: nightly-${{ matrix.name }}

  advisories:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: *debian
    steps:
      - *checkout
      - *toolchain
      - run: scripts/build/deny advisories
