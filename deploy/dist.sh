#!/usr/bin/env bash
# `make package`: builds the crates, a tarball and a Debian package into DIST. Arguments go to `cargo package`.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${DIST?}" "${PGO?}" "${PROFILE?}"
read -ra cargo <<< "${CARGO:-cargo}"

binary="${BINARY:-}"
if [[ -z "$binary" && "$PROFILE" == release && "$PGO" != 0 ]]; then binary="$(deploy/build-optimised.sh)"; fi
if [[ -z "$binary" ]]; then binary="$(scripts/build.sh raftcache)"; fi
target="$("${cargo[@]}" metadata --locked --no-deps --format-version 1 | sed -E 's/.*"target_directory":"([^"]*)".*/\1/')"

unpublished=()
for manifest in jepsen-like/Cargo.toml tests/*/Cargo.toml; do
  unpublished+=(--exclude "$(awk -F '"' '/^name = / { print $2; exit }' "$manifest")")
done
# An earlier `cargo package` may have left other members or versions.
rm -f "$target"/package/raftcache-*.crate
package=("${cargo[@]}" package --workspace --locked "${unpublished[@]}" "$@")
if [[ " $* " == *" --no-verify "* ]]; then
  "${package[@]}"
else
  "${package[@]}" --no-verify
  deploy/check-crates.sh "$target" "$target"/package/raftcache-*.crate
fi
mkdir -p "$DIST"
cp "$target"/package/raftcache-*.crate "$DIST"
deploy/package.sh "$binary" "$DIST"
