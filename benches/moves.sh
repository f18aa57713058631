#!/usr/bin/env bash
# What clients notice while 16 shards become 24, one is split, and they become 16 again, at half of the cluster's
# maximum rate and with the checkers of raftcache-jepsen beside it. Each round is followed by a control run of the same
# length. Needs `make start-cluster SHARDS=16 DURABILITY=memory`, `cargo build --release --workspace` and python3.
set -euo pipefail
binary=${BINARY:-target/release/raftcache}
jepsen=${JEPSEN:-target/release/raftcache-jepsen}
seconds=${DURATION_S:-25}
# All but `scan`, which would walk the keys of the load at each step.
workloads=register,set,append,counter,ids,bank,lock,ttl,batch,fill,bounded
dir=$(mktemp -d)
trap 'wait; rm -r "$dir"' EXIT

load() { "$binary" bench --via smart --reads 0.5 --threads 1 --json "$@" 2> /dev/null; }
show() { python3 -c 'import json, sys; print(sys.argv[1].format(**json.load(sys.stdin)))' "$1"; }

control() { :; }
moves() {
  "$binary" shard add 8
  "$binary" shard split-hot 0
  for shard in $("$binary" shard list | awk 'NR > 17 { print $1 }'); do "$binary" shard remove "$shard" --no-wait; done
  until [[ "$("$binary" migrations)" == "16 shards, 0 slots"* ]]; do sleep 0.5; done
}

most=$(load --duration 4 | show '{operations_per_second:.0f}')
echo "maximum of 64 callers: $most op/s"
for ((round = 0; round < ${ROUNDS:-3}; round++)); do
  for run in moves control; do
    "$jepsen" run --addr 127.0.0.1:8080,127.0.0.1:8082,127.0.0.1:8084 --workload "$workloads" --rate 100 \
      --time "$((seconds + 3))s" --out "$dir" > "$dir/verdict" 2>&1 &
    checker=$!
    load --no-fill --callers 1000 --rate $((most / 2)) --warmup 2 --duration "$seconds" > "$dir/load" &
    clients=$!
    sleep 2.5 # The warm-up.
    SECONDS=0
    "$run" > "$dir/said" 2>&1 || { cat "$dir/said" >&2; exit 1; }
    took=$SECONDS
    ((took < seconds)) || { echo "the moves took $took s: raise DURATION_S" >&2; exit 1; }
    wait "$checker" && wait "$clients" || { cat "$dir/verdict" "$dir/load" >&2; exit 1; }
    show "$run ($took s): p99 {latency_us[p99]} us, longest {latency_us[max]} us, {errors} failed, {missed} missed, \
$(tail -n 1 "$dir/verdict")" < "$dir/load"
  done
done
