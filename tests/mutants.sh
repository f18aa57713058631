#!/usr/bin/env bash
# `make mutants`: runs the tests that put a known bug back, and prints how soon each is found.
set -euo pipefail
read -ra cargo <<< "${CARGO:-cargo}"

said="$(mktemp)"
trap 'rm -f "$said"' EXIT
status=0
"${cargo[@]}" test --workspace --exclude raftcache-test-support --locked --no-fail-fast --lib --test simulation -- --show-output \
  ::without_ without_one_step mutants::finds every_safeguard > "$said" 2>&1 || status=$?
grep -E '^(error|test .* \.\.\. |[A-Za-z]+ (is seen|stays unseen))' "$said" || cat "$said"
exit "$status"
