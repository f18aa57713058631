# Runs each night what takes too long for each change: both tiers of tests, the checks that take turns in CI, and the
# upgrade from each release.
# actionlint accepts this file, but it has not run on GitHub yet.
name: Scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    # As in ci.yml. Privileged, so that the tests can mount small disks.
    container:
      image: rust:1.100-bookworm
      options: --init --shm-size 1g --privileged
    env:
      REQUIRE_PROGRAMS: "1"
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
      - name: Install the programs that the tests need
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends procps python3-venv
          .ci/install "$PWD/target"
      - name: Run both tiers
        run: |
          export PATH="$PWD/target/python/bin:$PWD/target/oracles/bin:$PATH:$PWD/target/conda/bin"
          make test-all SLOWEST=60
      - name: Run the checks that take turns in CI
        if: ${{ !cancelled() }}
        run: |
          rustup component add clippy rustfmt
          CHECKS=all SHARE=none .ci/run

  # The container of test-all has no Docker engine.
  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: make test-one TEST=cluster FILTER='containers::'

  test-upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
        with:
          # The release before is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-tools
      - run: make test-upgrade
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: upgrade
          path: run/upgrade
