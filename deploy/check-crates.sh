#!/usr/bin/env bash
# Checks that the server and the client compile from the crates' archives alone. `cargo package` would verify each crate
# with its own features, and so compile most libraries several times.
#
#     deploy/check-crates.sh TARGET_DIR ARCHIVE...
set -euo pipefail
read -ra cargo <<< "${CARGO:-cargo}"
target="${1:?usage: deploy/check-crates.sh TARGET_DIR ARCHIVE...}"
shift

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
printf '[workspace]\nmembers = ["raftcache*"]\nresolver = "3"\n[profile.dev]\ndebug = false\n[patch.crates-io]\n' > "$work/Cargo.toml"
# The versions stay those of the workspace. `--locked` would refuse to drop the unpublished members.
cp "$(dirname "$0")/../Cargo.lock" "$work"
for archive in "$@"; do
  # Cargo would take files with the archive's fixed time for unchanged since the last check.
  tar --extract --touch --file "$archive" --directory "$work"
  directory="$(basename "$archive" .crate)"
  # Cargo ignores the profiles of a member, with a warning.
  sed --in-place '/^\[profile\./,/^$/d' "$work/$directory/Cargo.toml"
  printf '%s = { path = "%s" }\n' "${directory%%-[0-9]*}" "$directory" >> "$work/Cargo.toml"
done

# The server needs every other crate. Applications use the client without the server's features.
for package in raftcache raftcache-client; do
  CARGO_INCREMENTAL=0 "${cargo[@]}" check --manifest-path "$work/Cargo.toml" --target-dir "$target" --package "$package"
done
