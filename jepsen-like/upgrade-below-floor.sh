#!/usr/bin/env bash
# Upgrades a cluster of the release before that still runs at level 4: docs/internals/testing.md.
# That release forms no cluster at level 4, so its nodes start on the stored directories of that level.
#
# The first new node must raise the cluster to level 5. That node then goes back to the old build, all nodes go
# forward, and `finish` raises them to level 6. The stored strings must be there after each restart.
set -euo pipefail

if (( $# != 3 )); then
  echo "usage: $0 OLD_SERVER NEW_SERVER LOG_DIRECTORY" >&2
  exit 2
fi
declare -A servers=([old]=$1 [new]=$2)
logs=$3
stored_level=4 floor=5 new_level=6
# Nodes dial the stored peer addresses.
net=127.83.$stored_level peer=9473
grpc=9474 http=9475 resp=9476
answer_s_max=15 settle_s_max=120
# Enough counters to reach both shards.
counters=8

# Tests of the stored clusters take the same lock for these addresses.
lock=/tmp/raftcache-peers-$stored_level.lock
[[ -e $lock ]] || touch "$lock"
exec 9< "$lock"
flock 9

work=$(mktemp -d)
pids=() restarts=0
clean_up() {
  # The shell would report each killed node.
  { jobs -pr | xargs -r kill -KILL || true; wait; } 2> /dev/null
  rm -rf "$work"
}
trap clean_up EXIT

fail() {
  echo "$1; the nodes' logs are in $logs" >&2
  exit 1
}

wait_for() {
  local pid ends=$((SECONDS + settle_s_max))
  until "$@"; do
    for pid in "${pids[@]}"; do kill -0 "$pid" || fail "a node has ended"; done
    (( SECONDS < ends )) || fail "waited $settle_s_max s for: $*"
    sleep 0.1
  done
}

page() { curl --silent --fail --noproxy '*' --max-time "$answer_s_max" "http://$net.$1:$http$2"; }
is_ready() { page "$1" /ready > /dev/null; }
has_level() { page "$1" /metrics | grep -x "raftcache_cluster_level $2" > /dev/null; }
redis() { timeout "$answer_s_max" redis-cli -h "$net.$1" -p "$resp" "${@:2}"; }

# start ID BUILD
start() {
  local host=$net.$1
  env -i "${servers[$2]}" serve --node-id "$1" --zone "zone$1" --data-dir "$work/data$1" --durability wal \
    --grpc "$host:$grpc" --http "$host:$http" --resp "$host:$resp" --peer "$host:$peer" \
    --seeds "$net.1:$peer,$net.2:$peer,$net.3:$peer" --expected-nodes 3 --replicas 3 --shards 2 \
    --set wal.engine=raft-engine >> "$logs/node$1.log" 2>&1 &
  pids[$1]=$!
}

# settle LEVEL: every node is ready at that level.
settle() {
  local id
  for id in 1 2 3; do
    wait_for is_ready "$id"
    wait_for has_level "$id" "$1"
  done
}

# has_stored_keys ID: tests/fixtures/make.sh wrote them.
has_stored_keys() {
  [[ $(redis "$1" MGET key{0..99}) == "$(printf '%s\n' value{0..99})" ]] || fail "node $1 lacks stored keys"
}

# client ID: increments counters at that node. Its last round begins after the restart has settled.
client() {
  local round=0 is_last=false counter reply
  until "$is_last"; do
    if [[ -e $work/settled$restarts ]]; then is_last=true; fi
    round=$((round + 1))
    for counter in $(seq "$counters"); do
      reply=$(redis "$1" INCR "restart$restarts:node$1:$counter") || fail "node $1 has not answered"
      [[ $reply == "$round" ]] || fail "node $1 has answered $reply instead of $round"
    done
    : > "$work/working$restarts-$1"
  done
}

# roll ID BUILD LEVEL: restarts a node while clients work at the others. The cluster then has that level.
roll() {
  local id pid clients=()
  echo "node $1 to the $2 build, at level $3"
  restarts=$((restarts + 1))
  for id in 1 2 3; do
    if (( id == $1 )); then continue; fi
    client "$id" &
    clients+=("$!")
    wait_for test -e "$work/working$restarts-$id"
  done
  kill -TERM "${pids[$1]}"
  wait "${pids[$1]}" || fail "node $1 has failed to stop"
  start "$1" "$2"
  settle "$3"
  : > "$work/settled$restarts"
  for pid in "${clients[@]}"; do wait "$pid" || fail "a client has seen an outage"; done
  has_stored_keys "$1"
}

mkdir -p "$logs"
rm -f "$logs"/node[123].log
tar -xzf "$(dirname "$0")/../tests/fixtures/level$stored_level/cluster.tar.gz" -C "$work"
for id in 1 2 3; do start "$id" old; done
settle "$stored_level"

roll 1 new "$floor"
roll 1 old "$floor"
for id in 1 2 3; do roll "$id" new "$floor"; done
wait_for env -i "${servers[new]}" upgrade finish --yes --addr "$net.1:$grpc"
settle "$new_level"
for id in 1 2 3; do has_stored_keys "$id"; done
if grep -E 'panicked|differs from its leader' "$logs"/node[123].log; then fail "a node has panicked, or a replica differs"; fi
echo valid
