#!/usr/bin/env bash
# Runs clippy and the unit tests of the crates that differ from the commit BASE. Without BASE, these are the crates with
# uncommitted changes, or else those of the last commit. Crates that only depend on them are left to `make verify`.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
base="${BASE:-HEAD}"
if [[ -z "${BASE:-}" && -z "$(git status --porcelain)" ]]; then base=HEAD~; fi
sources=('*.rs' '*.proto' '*.lua' '*Cargo.toml' Cargo.lock ':!patches' ':!tests/fuzz')
changed="$(git diff --name-only --no-renames "$base" -- "${sources[@]}" && git ls-files --others --exclude-standard -- "${sources[@]}")"
if [[ -z "$changed" ]]; then
  echo "no crate differs from $base"
  exit
fi

manifests="$(while read -r path; do
  until path="$(dirname "$path")"; [[ -f "$path/Cargo.toml" ]]; do :; done
  # That crate is empty without the server's tests.
  if [[ "$path" == tests/support ]]; then path=.; fi
  echo "$path/Cargo.toml"
done <<< "$changed" | sort -u)"

long=()
while read -r name; do long+=(--skip "$name"); done < <(grep -F '::tests::' tests/long-tier)
for manifest in $manifests; do
  echo "== $manifest"
  "$cargo" clippy --locked --manifest-path "$manifest" --all-targets -- -D warnings
  # Only the server has integration tests that take long.
  targets=--tests
  if [[ "$manifest" == ./Cargo.toml ]]; then targets=--lib; fi
  "$cargo" test --quiet --locked --manifest-path "$manifest" "$targets" -- "${long[@]}"
done
