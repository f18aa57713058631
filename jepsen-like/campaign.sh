#!/usr/bin/env bash
# Every nemesis by itself, then all in one long run, with a ledger of verdicts: `make test-campaign`,
# docs/internals/testing.md. Arguments: the entries to run; none means all.
set -euo pipefail

short=${SHORT:-120s}
long=${LONG:-30m}
ledger=${LEDGER:-run/campaign/ledger.tsv}
commit=${COMMIT:-$(git describe --always --dirty --exclude '*')}
dir=$(dirname "$ledger")
of_nodes=kill,partition,pause,slow,restart,lossy,throttle,clock,disk
mixed=$of_nodes,shards
# Clusters that share the machine hold each other up.
((${JOBS:-1} > 1)) || : "${OUTAGE_MAX=3s}"
timed=${OUTAGE_MAX:+--outage-max=$OUTAGE_MAX}

names=()
declare -A times arguments
entry() { names+=("$1"); times[$1]=$2; arguments[$1]=${*:3}; }
for nemesis in kill restart pause partition throttle disk; do
  entry "$nemesis" "$short" --nemesis "$nemesis" "$timed"
done
for nemesis in slow lossy damage slow-disk hung-disk clock nodes shards; do
  entry "$nemesis" "$short" --nemesis "$nemesis"
done
entry hung-disk-writes "$short" --nemesis hung-disk --fault 15s --calm 15s --workload give-up --shards 1 "$timed"
for length in 1200ms 5s; do
  entry "give-up-$length" "$short" --nemesis pause --fault "$length" --workload give-up --processes 18 "$timed"
done
resets=reset,reset-refuse,reset-one-sided
entry reset "$short" --nemesis reset --fault 500ms --calm 500ms
entry resets "$short" --nemesis "$resets" --fault 2s --calm 2s
entry lease "$short" --nemesis "$resets,kill,pause" --fault 2s --calm 2s --lease-reads
entry lease-registers "$short" --nemesis reset-one-sided,kill --fault 2s --calm 2s --lease-reads \
  --workload register --processes 18
entry lease-changes "$short" --nemesis leases,pause,reset-one-sided,kill --fault 2s --calm 2s
# Redis clients read the banks with a MULTI of GETs too.
entry lease-banks "$short" --nemesis leases,shards,pause,partition --fault 2s --calm 2s --lease-reads \
  --workload bank,cross-bank --processes 12
entry lease-gather "$short" --nemesis leases,pause --fault 2s --calm 12s --gather \
  --workload register,bank,cross-bank
entry partition-five "$short" --nemesis partition --nodes 5
entry restart-memory "$short" --nemesis restart --durability memory
entry restart-wal-async "$short" --nemesis restart --durability wal-async
entry no-retries "$short" --nemesis kill,partition,pause,lossy --no-retries
entry at-once "$short" --nemesis "$mixed,slow-disk,damage" --at-once 2
# One node is down at a time, so a replica that damage has cost must be replaced before the next restart.
entry damage-restarts "$short" --nemesis damage,restart,shards ${timed:+--outage-max=6s}
entry foreign "$short" --nemesis all --redis-py --grpcio
entry queues "$short" --nemesis shards,kill,partition --workload queue,list --processes 12
entry workers "$short" --nemesis shards,partition --workload workers --processes 18
entry consumers "$short" --nemesis shards,kill,partition,pause --workload consumers --processes 18
entry locks "$short" --nemesis shards,kill,partition,pause,clock --workload lock --processes 18
entry watches "$short" --nemesis shards,kill,partition,pause --workload watch --processes 8
entry subscribers "$short" --nemesis kill,restart,pause,partition --workload subscribers --processes 18
entry subscribers-cut "$short" --nemesis partition --fault 3s --calm 3s --workload subscribers --processes 18
entry cross "$short" --nemesis shards,kill,partition,pause,clock --workload cross
entry cross-five "$short" --nemesis shards,kill,partition,pause --workload cross --nodes 5 --at-once 2
entry cross-gather "$short" --nemesis kill,partition,pause --fault 2s --calm 12s --workload cross --gather
entry cross-full "$short" --nemesis kill,partition,pause --workload cross-full
entry full-order "$short" --nemesis kill,partition,pause --workload full-order
entry cross-no-majority "$short" --nemesis kill,pause --workload cross --at-once 2
entry tier "$short" --nemesis shards,kill,partition,pause,disk,damage --tier
entry auto-shards "$short" --nemesis kill,partition,pause --fault 2s --calm 6s --auto-shards \
  --workload register,counter,ttl,bank,list,queue
entry follower "$short" --nemesis kill --workload follower
entry capacity "$short" --nemesis shards --workload capacity
entry capacity-faults "$short" --nemesis shards,kill,partition,pause --workload capacity
for strategy in coalesce replicate limit all; do
  entry "hot-$strategy" "$short" --nemesis partition,pause --hot-keys "$strategy" \
    --workload register,counter,ttl,bank --processes 36 --rate 600
done
entry combined-memory "$long" --nemesis "$mixed" --durability memory --workload all,cross --limit 10m
entry combined-wal "$long" --nemesis "$mixed,slow-disk,damage" --workload all,cross --limit 10m
# No setting of shards, so the slots gather between the faults.
entry combined-default "$long" --nemesis "$of_nodes,slow-disk,damage" --calm 12s --gather --workload all,cross --limit 10m

(($# > 0)) || set -- "${names[@]}"
for name in "$@"; do
  [[ -n "${times[$name]:-}" ]] || { echo "no entry is called $name; there are: ${names[*]}" >&2; exit 2; }
done

mkdir -p "$dir"
# Copies: a build meanwhile must not change what the ledger speaks of.
programs=$(mktemp -d "$dir/programs.XXXXXX")
trap 'rm -r "$programs"' EXIT
cp "${BINARY:?the server}" "$programs/raftcache"
cp "${JEPSEN:?raftcache-jepsen}" "$programs/raftcache-jepsen"
[[ -s "$ledger" ]] || printf 'date\tcommit\tentry\ttime\tseed\tverdict\tok\tfaults\tlongest_gap_s\n' >> "$ledger"

# The newest verdict on an entry at this commit, if there is one.
verdict_of() {
  awk -F '\t' -v commit="$commit" -v name="$1" -v time="${times[$1]}" \
    '$2 "" == commit && $3 == name && $4 == time { verdict = $6 } END { print verdict }' "$ledger"
}

# An entry that was invalid, or in which a node crashed, is not run again: a lucky second run must not hide it.
run() {
  local name=$1 seed=$((RANDOM << 15 | RANDOM)) out verdict ok faults gap
  [[ ! "$(verdict_of "$name")" =~ valid|crashed ]] || return 0
  out="$dir/$commit-$name-$seed"
  mkdir -p "$out"
  echo "$name for ${times[$name]}: $out/log"
  # shellcheck disable=SC2086 # The arguments are words.
  "$programs/raftcache-jepsen" run --time "${times[$name]}" --seed "$seed" --out "$out" ${arguments[$name]} \
    > "$out/log" 2>&1 9>&- || true
  ! grep -q '^error: ended by SIG' "$out/log" || exit 130
  verdict=$(grep -xE 'valid|invalid|unknown' "$out/log" || echo failed)
  if [[ $verdict != invalid ]] && grep -q ' has ended' "$out/log"; then verdict=crashed; fi
  ok=$(awk '$4 == "ok" { sum += $3 } END { print sum + 0 }' "$out/log")
  faults=$(grep -sc '^{"fault"' "$out/history.jsonl" || true)
  gap=$(sed -nE 's/^longest time without an answer: ([0-9.]+) s.*/\1/p' "$out/log")
  echo "$(date -u +%FT%TZ) $commit $name ${times[$name]} $seed $verdict $ok ${faults:-0} ${gap:--}" \
    | tr ' ' '\t' | tee -a "$ledger"
}

for ((job = 0; job < ${JOBS:-1}; job++)); do
  for name in "$@"; do
    # The directory gives an entry to one job of this campaign, the lock to one campaign on this ledger.
    mkdir "$programs/$name" 2> /dev/null || continue
    { if flock --nonblock 9; then run "$name"; fi; } 9> "$dir/.$commit-$name.lock"
  done &
done
wait

status=0
for name in "$@"; do
  verdict=$(verdict_of "$name")
  echo "$name: ${verdict:-no verdict yet}"
  [[ "$verdict" == valid ]] || status=1
done
exit "$status"
