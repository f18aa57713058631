#!/usr/bin/env bash
# Runs the tests of the workspace, whatever fails, and ends with a summary: seconds and counts of each
# test binary, and the name of each test that failed. With arguments for `cargo test` it runs that alone.
# Otherwise it leaves out what tests/long-tier lists, unless TIER is `all`. With `ci` it keeps what
# tests/ci-tier lists.
#
# Tests that start nodes mostly wait for them. They run in a lane beside the others, which keep the
# processors busy; what the second lane says is shown when the first has ended.
set -uo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
output="$(mktemp -d)"
lanes=()
# A lane is a process group of its own, so that it can be ended as a whole.
set -m
trap 'for lane in "${lanes[@]}"; do kill -- "-$lane" 2> /dev/null; done; rm -rf "$output"' EXIT
started=$SECONDS

run() {
  "$cargo" test --workspace --exclude raftcache-test-support --locked --no-fail-fast "$@" 2>&1
}

if (( $# > 0 )); then
  run "$@" | tee "$output/1"
  status=${PIPESTATUS[0]}
else
  tier=() second=(--test cluster --test memory)
  case "${TIER:-quick}" in
    all) ;;
    quick | ci)
      # Little is left of the second lane, and these tests mostly wait too.
      second+=(--test protocols)
      kept=/dev/null
      if [[ "${TIER:-}" == ci ]]; then
        kept=tests/ci-tier
        export SEEDS="${SEEDS:-40}" MOVE_SEEDS="${MOVE_SEEDS:-30}"
      fi
      export SEEDS="${SEEDS:-10}"
      while read -r name; do tier+=(--skip "$name"); done < <(grep -vE '^(#|$)' tests/long-tier | grep -vxFf "$kept")
      ;;
    *) echo "TIER is $TIER; it must be quick, ci or all" >&2; exit 2 ;;
  esac
  first=(--lib --bins --examples)
  for file in tests/*/main.rs jepsen-like/tests/*/main.rs; do
    name="$(basename "$(dirname "$file")")"
    if [[ " ${second[*]} " != *" $name "* ]]; then first+=(--test "$name"); fi
  done
  # Built once, before either lane: each would wait for the other.
  "$cargo" test --workspace --locked --no-run || exit
  echo "== built after $((SECONDS - started)) s"
  run "${second[@]}" -- "${tier[@]}" > "$output/2" &
  lanes+=($!)
  ({ run "${first[@]}" -- "${tier[@]}"; first_status=$?; run --doc; exit $((first_status | $?)); } | tee "$output/1") &
  lanes+=($!)
  status=0
  wait "${lanes[1]}" || status=$?
  wait "${lanes[0]}" || status=$?
  lanes=()
  cat "$output/2"
fi

echo
echo "== summary"
# cargo names each binary on standard error; both streams together keep the order of what happens.
awk '
  # "     Running unittests src/lib.rs (target/debug/deps/x-0)", which each crate has, "   Doc-tests x"
  /^ +Running unittests .*\(.*\)$/ {
    path = $3; sub(/.*\//, ""); sub(/-[0-9a-f]+\)$/, ""); binary = $0 " " path; next
  }
  /^ +Running .*\(.*\)$/ { sub(/^ +Running /, ""); sub(/ \([^()]*\)$/, ""); binary = $0; next }
  /^ +Doc-tests / { binary = "doc tests of " $2; next }
  /^test .* \.\.\. FAILED$/ { name = $0; sub(/^test /, "", name); sub(/ \.\.\. FAILED$/, "", name)
                             failed[++failures] = binary ": " name; next }
  /^test result: / {
    seconds = $0; sub(/.*finished in /, "", seconds); sub(/s$/, "", seconds)
    counts = $0; sub(/^test result: [A-Za-z]+\. /, "", counts); sub(/; [0-9]+ measured.*/, "", counts)
    if (counts !~ /^0 passed; 0 failed; 0 ignored/) printf "%9.1f s  %-32s %s\n", seconds, binary, counts
    split(counts, n, " "); passed += n[1]; wrong += n[3]; ignored += n[5]; next
  }
  # A binary that did not come to its result.
  /^error: test failed, to rerun pass / || /^  *process didn.t exit successfully/ { ended[++ends] = $0; next }
  END {
    printf "%d passed, %d failed, %d ignored\n", passed, wrong, ignored
    for (i = 1; i <= failures; i++) print "FAILED " failed[i]
    for (i = 1; i <= ends; i++) print ended[i]
  }
' "$output"/*
echo "$((SECONDS - started)) s in all, building included; exit code $status"
exit "$status"
