#!/usr/bin/env bash
# Prints the path of the server of an earlier commit, and builds it first unless it is in the cache.
# Usage: tests/build-release.sh COMMIT
set -euo pipefail

if (( $# != 1 )); then
  echo "usage: $0 COMMIT" >&2
  exit 2
fi
repository="$(dirname "$0")/.."
if ! commit="$(git -C "$repository" rev-parse --verify --quiet --end-of-options "$1^{commit}")"; then
  if [[ "$(git -C "$repository" rev-parse --is-shallow-repository)" == true ]]; then
    echo "commit $1 is not in this shallow clone: run git fetch --unshallow" >&2
  else
    echo "commit $1 is not in this repository: use a full clone" >&2
  fi
  exit 1
fi

cache="${XDG_CACHE_HOME:-$HOME/.cache}/raftcache"
mkdir -p "$cache"
cache="$(cd "$cache" && pwd)"
binary="$cache/raftcache-$commit"
if [[ ! -x "$binary" ]]; then
  # Beside the cache, so that the binary appears there whole or not at all.
  work="$(mktemp -d "$cache/build.XXXXXX")"
  trap 'rm -rf "$work"' EXIT
  echo "building commit $1 once, for $binary" >&2
  git -C "$repository" archive "$commit" | tar -x -C "$work"
  (cd "$work" && CARGO_INCREMENTAL=0 "${CARGO:-cargo}" build --locked --bin raftcache --target-dir "$work/target") >&2
  mv "$work/target/debug/raftcache" "$binary"
fi
echo "$binary"
