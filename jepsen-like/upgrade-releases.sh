#!/usr/bin/env bash
# `make test-upgrade`: runs upgrade.sh from each old server among the arguments, or else from each of OLD_COMMIT.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${BINARY?}" "${JEPSEN?}" "${OLD_COMMIT?}" "${RUN_DIR?}"

old=("$@")
if [[ -f "$*" ]]; then old=("$*"); fi # One path with spaces.
if (( $# == 0 )); then
  for commit in $OLD_COMMIT; do old+=("$(tests/build-release.sh "$commit")"); done
fi
for n in "${!old[@]}"; do
  echo "== from ${old[n]}"
  OLD_BINARY="${old[n]}" OUT="$RUN_DIR/upgrade/$((n + 1))" jepsen-like/upgrade.sh
done
