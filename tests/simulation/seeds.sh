#!/usr/bin/env bash
# Many seeds of the simulation, in ranges that a ledger remembers: `make test-seeds`, docs/internals/testing.md.
# Each range has a process of its own, so that memory stays bounded and an abort costs one range.
#
# A profile-guided build speeds up very long runs. Build the test with `--profile simulation` and
# `-Cprofile-generate`, and run it with `SEEDS=60` and `--exact range --ignored`. Merge with an `llvm-profdata` of
# rustc's version, rebuild with `-Cprofile-use`, and pass the binary as SIMULATION, with its COMMIT.
set -euo pipefail
cd "$(dirname "$0")/../.."

first=${FIRST:-1}
last=$((first + ${SEEDS:-1000} - 1))
range=${RANGE:-250}
ledger=${LEDGER:-run/seeds/ledger.tsv}
commit=${COMMIT:-$(git describe --always --dirty --exclude '*')}
dir=$(dirname "$ledger")
mkdir -p "$dir"

if [[ -z "${SIMULATION:-}" ]]; then
  if [[ "${PROFILE:-dev}" == release ]]; then profile=simulation; else profile="test"; fi
  SIMULATION=$(${CARGO:-cargo} test --workspace --locked --profile "$profile" --test simulation --no-run \
    --message-format json-render-diagnostics | sed -nE 's/.*"executable":"([^"]*\/simulation-[0-9a-f]*)".*/\1/p')
fi
# A copy: a build meanwhile must not change what the ledger speaks of.
program=$(mktemp "$dir/simulation.XXXXXX")
trap 'rm -f "$program"' EXIT
install -m 755 "$SIMULATION" "$program"
[[ -s "$ledger" ]] || printf 'date\tcommit\tfirst\tlast\tseconds\toperations\tfaults\telections\tfailing\n' >> "$ledger"

status=0
for ((from = first; from <= last; from = to + 1)); do
  # A range that ran to its end and holds this seed.
  row=$(awk -F '\t' -v commit="$commit" -v seed="$from" \
    '$2 "" == commit && $3 <= seed && seed <= $4 && $9 != "aborted" { row = $0 } END { print row }' "$ledger")
  if [[ -z "$row" ]]; then
    to=$((from + range - 1 < last ? from + range - 1 : last))
    log="$dir/$commit-$from-$to.log"
    began=$SECONDS
    # A seed that never ends is stopped by the limit on processor time.
    (ulimit -t $((120 + 5 * range)); FIRST=$from SEEDS=$((to - from + 1)) exec "$program" --exact range --ignored --nocapture) \
      > "$log" 2>&1 || true
    counts=$(sed -n 's/^ledger: //p' "$log")
    row=$(echo "$(date -u +%FT%TZ) $commit $from $to $((SECONDS - began)) ${counts:-0 0 0 aborted}" | tr ' ' '\t')
    echo "$row" >> "$ledger"
    if [[ "$row" == *none ]]; then rm "$log"; else echo "see $log" >&2; fi
  fi
  echo "$row"
  to=$(cut -f 4 <<< "$row")
  [[ "$row" == *none ]] || status=1
done
exit "$status"
