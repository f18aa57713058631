#!/usr/bin/env bash
# Runs clippy and the unit tests of the crates that differ from the commit BASE. Without BASE, these are the crates with
# uncommitted changes, or else those of the last commit. Crates that only depend on them are left to `make verify`.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
base="${BASE:-HEAD}"
if [[ -z "${BASE:-}" && -z "$(git status --porcelain)" ]]; then base=HEAD~; fi
sources=('*.rs' '*.proto' '*.lua' '*Cargo.toml' Cargo.lock ':!tests/fuzz')
changed="$(git diff --name-only --no-renames "$base" -- "${sources[@]}" && git ls-files --others --exclude-standard -- "${sources[@]}")"
if [[ -z "$changed" ]]; then
  echo "no crate differs from $base"
  exit
fi

packages="$(while read -r path; do
  until path="$(dirname "$path")"; [[ -f "$path/Cargo.toml" ]]; do :; done
  awk -F '"' '/^name = / { print $2; exit }' "$path/Cargo.toml"
done <<< "$changed" | sort -u)"
echo "== ${packages//$'\n'/ }"

# With raftcache-features, the commands reuse what `make verify` has built. Cargo wants a library among the packages.
selection=(--locked --package raftcache-features --package raftcache-common)
for package in $packages; do selection+=(--package "$package"); done
long=()
while read -r name; do long+=(--skip "$name"); done < <(grep -E '(^|::)tests::' tests/long-tier)
# Integration tests and benchmarks need many crates, so they are linted only if one has changed.
targets=(--lib --bins --profile test)
if grep -qE '^((crates/)?[a-z-]+/)?(tests|benches|examples)/' <<< "$changed"; then targets=(--all-targets); fi

"$cargo" clippy "${selection[@]}" "${targets[@]}" -- -D warnings
"$cargo" test --quiet "${selection[@]}" --lib --bins -- "${long[@]}"
