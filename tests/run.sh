#!/usr/bin/env bash
# Runs the tests of the workspace, whatever fails, and ends with a summary (tests/summary.awk). With arguments for
# `cargo test` it runs that alone. Otherwise it leaves out what tests/long-tier lists, unless TIER is `all`. With `ci`
# it keeps what tests/ci-tier lists, and the share of the rest that SHARE names: a number, `none`, or by default the
# commit's. With REQUIRE_PROGRAMS=1, a test that lacks a program fails the run. SLOWEST=30 lists the slowest tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
. tests/share.sh

cargo="${CARGO:-cargo}"
workspace=(--workspace --exclude raftcache-test-support --locked)
output="$(mktemp -d)"
export TEST_SKIPS="$output/skips"
: > "$TEST_SKIPS"
lanes=()
trap 'for lane in ${lanes[@]+"${lanes[@]}"}; do kill -- "-$lane" 2> /dev/null; done; rm -rf "$output"' EXIT
started=$SECONDS
status=0
# The default of macOS, which is too low for a cluster in one process.
if [[ "$(ulimit -n)" == 256 ]]; then ulimit -Sn 10240; fi

run() {
  "$cargo" test "${workspace[@]}" --no-fail-fast "$@" 2>&1
}

# tests_of LISTING LIST: prints the tests whose names begin with a line of the list. Fails if a line matches none, or
# tests of two binaries.
tests_of() {
  awk '
    function refuse(why) { print FILENAME ": " why " " $0 > "/dev/stderr"; exit 2 }
    NR == FNR && /^[0-9]+ tests?, / { ended++; next }
    NR == FNR { sub(/: test$/, ""); names[NR] = $0; binary[NR] = ended + 1; next }
    /^(#|$)/ { next }
    {
      found = 0
      for (i in names) if (index(names[i], $0) == 1) {
        if (found && found != binary[i]) refuse("tests of two binaries begin with")
        print names[i]; found = binary[i]
      }
      if (!found) refuse("no test begins with")
    }
  ' "$@"
}

# Prints the tests of SHARE. They are dealt in the order of their names, so the tests of a slow module part.
tests_of_share() {
  grep -vxF -f "$output/ci" -f "$output/scheduled" "$output/long" | LC_ALL=C sort -u \
    | awk -v share="$SHARE" -v shares="$shares" '(NR - 1) % shares + 1 == share'
}

# Leaves out the tests beyond TIER: sets `tier` for cargo, and `filter` for cargo-nextest, which ignores exact skips.
select_tier() {
  "$cargo" test --quiet "${workspace[@]}" --tests -- --list --format pretty > "$output/names" || exit
  tests_of "$output/names" tests/long-tier > "$output/long" || exit
  tests_of "$output/long" tests/ci-tier > "$output/ci" || exit
  tests_of "$output/long" tests/scheduled-tier > "$output/scheduled" || exit
  local kept=/dev/null
  case "$TIER" in
    all) kept="$output/long" ;;
    ci)
      tests_of_share > "$output/share"
      kept="$output/kept"
      cat "$output/ci" "$output/share" > "$kept"
      export SEEDS="${SEEDS:-40}" MOVE_SEEDS="${MOVE_SEEDS:-30}"
      export CAPACITY_SEEDS="${CAPACITY_SEEDS:-1}" FOLLOW_SEEDS="${FOLLOW_SEEDS:-1}" LIST_SEEDS="${LIST_SEEDS:-2}"
      # CI judges a change, so its random input repeats. The other tiers draw new seeds.
      export RAFTCACHE_SEED="${RAFTCACHE_SEED:-1}" RAFTCACHE_FUZZ_SEED="${RAFTCACHE_FUZZ_SEED:-1}"
      export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}" ;;
    quick) export SEEDS="${SEEDS:-10}" ;;
  esac
  tier=(--exact) filter='all()'
  while read -r name; do tier+=(--skip "$name") filter+=" - test(=$name)"; done < <(grep -vxF -e '#' -f "$kept" "$output/long")
}

# Without cargo-nextest. Tests that start nodes mostly wait for them. They run in a lane beside the others, which keep
# the processors busy; what the second lane says is shown when the first has ended.
run_in_lanes() {
  local first=(--lib --bins --examples --test simulation) second=(--test cluster --test memory --test wal)
  # Little is left of the second lane, and these tests mostly wait too.
  if [[ "$TIER" == quick ]]; then second+=(--test protocols); fi
  for file in tests/*/main.rs {crates/*,jepsen-like}/tests/*/main.rs; do
    name="$(basename "$(dirname "$file")")"
    if [[ " ${second[*]} " != *" $name "* ]]; then first+=(--test "$name"); fi
  done
  # A lane is a process group of its own, so that it can be ended as a whole.
  set -m
  run "${second[@]}" -- "${tier[@]}" > "$output/2.log" &
  lanes+=($!)
  (run "${first[@]}" -- "${tier[@]}" | tee "$output/1.log") &
  lanes+=($!)
  wait "${lanes[1]}" || status=$?
  wait "${lanes[0]}" || status=$?
  set +m
  lanes=()
  cat "$output/2.log"
}

if (( $# > 0 )); then
  run "$@" | tee "$output/1.log" || status=$?
else
  TIER="${TIER:-quick}"
  if [[ ! "$TIER" =~ ^(quick|ci|all)$ ]]; then
    echo "TIER is $TIER; it must be quick, ci or all" >&2
    exit 2
  fi
  if [[ "$TIER" == ci ]]; then choose_share; fi
  "$cargo" test "${workspace[@]}" --no-run || exit
  echo "== built after $((SECONDS - started)) s"
  select_tier
  # The second test fails without cargo-nextest, and with one that is too old for .config/nextest.toml.
  if [[ "${RUNNER:-}" != cargo ]] && "$cargo" nextest show-config version > /dev/null 2>&1; then
    "$cargo" nextest run "${workspace[@]}" --color never --test-threads $(($(getconf _NPROCESSORS_ONLN) + 2)) \
      --filterset "$filter" 2>&1 | tee "$output/1.log" || status=$?
  else
    run_in_lanes
  fi
  run --doc | tee "$output/3.log" || status=$?
fi

echo
echo "== summary"
sort -u "$TEST_SKIPS" | awk -v slowest="${SLOWEST:-0}" -f tests/summary.awk "$output"/*.log in_skips=1 -
if [[ -s "$output/share" ]]; then
  echo "share $SHARE of $shares of the long tier; make test TIER=ci SHARE=$SHARE repeats it:"
  sed 's/^/  /' "$output/share"
fi
if [[ "${REQUIRE_PROGRAMS:-}" == 1 ]] && grep -qE '^SKIPPED [^ ]+ missing ' "$TEST_SKIPS"; then
  echo "a test lacks a program, and REQUIRE_PROGRAMS is 1"
  status=1
fi
echo "$((SECONDS - started)) s in all, building included; exit code $status"
exit "$status"
