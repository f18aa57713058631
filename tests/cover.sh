#!/usr/bin/env bash
# `make cover`: reports which lines the unit tests reach.
set -euo pipefail
read -ra cargo <<< "${CARGO:-cargo}"

if ! "${cargo[@]}" llvm-cov --version > /dev/null 2>&1; then
  echo "cargo install cargo-llvm-cov first" >&2
  exit 1
fi
"${cargo[@]}" llvm-cov --workspace --locked --lib
