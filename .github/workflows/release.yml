# A tag such as v0.7.0 makes a draft of a release, with the packages, the container image and their checksums.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # podman cannot keep its layers in the overlay file system of a container.
      options: --privileged --init -v /dev:/dev -v /var/cache/biha-test
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: make release-files TAG="$GITHUB_REF_NAME" SUITES="bookworm trixie sid"
      - uses: actions/upload-artifact@v4
        with:
          name: release-${{ matrix.runner }}
          path: target/release-files

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: files
          merge-multiple: true
      - run: sha256sum --check SHA256SUMS-*
        working-directory: files
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --notes "See CHANGELOG.md." files/*
        env:
          GH_TOKEN: ${{ github.token }}
