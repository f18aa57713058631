# Runs .ci/run, and the quick tier on macOS and arm64. For a tag, it attaches the packages to a draft release
# (CONTRIBUTING.md).
# actionlint accepts this file, but it has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # .ci/install needs root and the packages of Debian 12. The instruction counts are those of this compiler.
    container:
      image: rust:1.100-bookworm
      # Without an init process, a killed node whose parent has ended would stay as a zombie.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - name: Install what .ci/install expects
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends procps python3-venv
          rustup component add clippy rustfmt
      - run: .ci/run

  # The quick tier, with the system's own make and bash. Tests that lack Linux or a program are skipped.
  other-systems:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make start-cluster stop-cluster PROFILE=dev
      - run: make test

  package:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The binary links the C library and libstdc++ of this distribution.
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: |
          version="$(awk -F '"' '/^version = / { print $2; exit }' Cargo.toml)"
          if [[ "$GITHUB_REF_NAME" != "v$version" ]]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version" >&2
            exit 1
          fi
      - name: Install what a profile-guided package needs
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends dpkg-dev python3
          rustup component add llvm-tools
      - run: make package
      - name: Install the Debian package
        run: |
          apt-get install --yes ./dist/raftcache_*.deb
          test "$(raftcache -V)" = "raftcache ${GITHUB_REF_NAME#v}"
      - name: Write the checksums
        working-directory: dist
        run: sha256sum -- *.deb *.tar.gz > SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          if-no-files-found: error
          path: |
            dist/*.deb
            dist/*.tar.gz
            dist/SHA256SUMS

  # The only job that may write. It runs no code of the repository or its dependencies.
  release:
    needs: [test, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Attach the packages to the tag
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum --check SHA256SUMS
          if ! gh release view "$GITHUB_REF_NAME" > /dev/null 2>&1; then
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "raftcache ${GITHUB_REF_NAME#v}" \
              --notes "Read CHANGELOG.md before you upgrade."
          fi
          gh release upload "$GITHUB_REF_NAME" --clobber ./*.deb ./*.tar.gz SHA256SUMS
