#!/usr/bin/env bash
# `make start-cluster` and `make stop-cluster`: three nodes as background processes.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${NODES?}" "${RUN_DIR?}" "${WAIT_S?}"

# alive PID NODE: true if that process lives and is that node. Process ids are reused.
alive() {
  kill -0 "$1" 2> /dev/null && [[ "$(ps -p "$1" -o args=)" == *"$RUN_DIR/node$2.toml"* ]]
}

# set_addresses NODE
set_addresses() {
  grpc="127.0.0.1:$((${GRPC_PORT:?} + 2 * $1 - 2))"
  http="127.0.0.1:$((${HTTP_PORT:?} + 2 * $1 - 2))"
  peer="127.0.0.1:$((${PEER_PORT:?} + $1 - 1))"
  resp="127.0.0.1:$((${RESP_PORT:?} + $1 - 1))"
  resp_cluster="127.0.0.1:$((${RESP_CLUSTER_PORT:?} + $1 - 1))"
  sentinel="${SENTINEL_PORT:+127.0.0.1:$((SENTINEL_PORT + $1 - 1))}"
  resp_sentinel="${SENTINEL_PORT:+127.0.0.1:$((SENTINEL_PORT + $1 + 99))}"
}

# in_use ADDRESS
in_use() {
  [[ -n "$1" ]] && (: < "/dev/tcp/${1/://}") 2> /dev/null
}

# default_sentinel_port BINARY: prints nothing if the binary has no such port, or one of the ports cannot be had.
# From 32768 on, any outgoing connection may hold a port.
default_sentinel_port() {
  local id port others="" first=$((${RESP_PORT:?} + 20000))
  [[ "$("$1" serve --help)" == *--sentinel* ]] || return 0
  for id in $NODES; do
    set_addresses "$id"
    others+="$grpc $http $peer $resp $resp_cluster "
  done
  for id in $NODES; do
    for port in $((first + id - 1)) $((first + id + 99)); do
      if (( port >= 32768 )) || [[ "$others" == *":$port "* ]] || in_use "127.0.0.1:$port"; then return 0; fi
    done
  done
  echo "$first"
}

# configuration NODE DATA_DIR. The hand-over is short because all nodes stop together: the last have no successor.
configuration() {
  local quote='"'
  set_addresses "$1"
  cat << TOML
durability = "$DURABILITY"
[node]
id = $1
zone = "local$1"
data_dir = "$2"
[listen]
grpc = "$grpc"
http = "$http"
peer = "$peer"
resp = "$resp"
resp_cluster = "$resp_cluster"
${sentinel:+sentinel = $quote$sentinel$quote}
${resp_sentinel:+resp_sentinel = $quote$resp_sentinel$quote}
[cluster]
seeds = ["127.0.0.1:$((PEER_PORT))", "127.0.0.1:$((PEER_PORT + 1))", "127.0.0.1:$((PEER_PORT + 2))"]
expected_nodes = 3
${SHARDS:+shards = $SHARDS}
[runtime]
worker_threads = $WORKERS
[shutdown]
hand_over = "1s"
TOML
}

# Refuses to start beside another server: the new nodes would call it as a seed, and it would answer for them.
check_ports() {
  local id address
  for id in $NODES; do
    set_addresses "$id"
    for address in "$grpc" "$http" "$peer" "$resp" "$resp_cluster" "$sentinel" "$resp_sentinel"; do
      if in_use "$address"; then
        echo "$address is in use, and node $id needs it; no node was started." \
          "Stop that server, or set GRPC_PORT, HTTP_PORT, PEER_PORT, RESP_PORT and SENTINEL_PORT" >&2
        exit 1
      fi
    done
  done
}

# Fails if one of the new nodes has stopped. The others would wait for it.
check_alive() {
  local id
  for id in $NODES; do
    if ! kill -0 "$(cat "$RUN_DIR/node$id.pid")" 2> /dev/null; then
      echo "node $id has stopped; the end of its log:" >&2
      tail -n 20 "$RUN_DIR/node$id.log" >&2
      (stop) >&2
      exit 1
    fi
  done
}

start() {
  local binary="$1"
  mkdir -p "$RUN_DIR"
  for id in $NODES; do
    pid_file="$RUN_DIR/node$id.pid"
    if [[ -f "$pid_file" ]] && alive "$(cat "$pid_file")" "$id"; then
      echo "node $id already runs (process $(cat "$pid_file")); make stop-cluster stops it" >&2
      exit 1
    fi
  done
  SENTINEL_PORT="${SENTINEL_PORT:-$(default_sentinel_port "$binary")}"
  check_ports
  for id in $NODES; do
    data="$RUN_DIR/node$id-$DURABILITY"
    # Nothing of a memory cluster survives its stop: what is left would only be told as lost.
    if [[ "$DURABILITY" == memory ]]; then rm -rf "$data"; fi
    configuration "$id" "$data" > "$RUN_DIR/node$id.toml"
    nohup "$binary" serve --config "$RUN_DIR/node$id.toml" \
      >> "$RUN_DIR/node$id.log" 2>&1 < /dev/null &
    echo $! > "$RUN_DIR/node$id.pid"
  done
  deadline=$((SECONDS + WAIT_S))
  for id in $NODES; do
    set_addresses "$id"
    url="http://$http/ready"
    until curl --silent --fail --noproxy '*' --max-time 2 --output /dev/null "$url"; do
      check_alive
      if (( SECONDS >= deadline )); then
        echo "node $id is not ready after $WAIT_S s: $url, $RUN_DIR/node$id.log" >&2
        exit 1
      fi
      sleep 0.2
    done
    check_alive
    echo "node $id is ready: gRPC $grpc, HTTP $http, Redis $resp, Redis Cluster $resp_cluster," \
      "Sentinel ${sentinel:-off (see SENTINEL_PORT)}, log $RUN_DIR/node$id.log"
  done
}

stop() {
  failed=0
  for id in $NODES; do
    pid_file="$RUN_DIR/node$id.pid"
    [[ -f "$pid_file" ]] || continue
    if alive "$(cat "$pid_file")" "$id"; then kill -TERM "$(cat "$pid_file")"; fi
  done
  deadline=$((SECONDS + WAIT_S))
  for id in $NODES; do
    pid_file="$RUN_DIR/node$id.pid"
    [[ -f "$pid_file" ]] || continue
    pid="$(cat "$pid_file")"
    while alive "$pid" "$id" && (( SECONDS < deadline )); do sleep 0.1; done
    if alive "$pid" "$id"; then
      echo "node $id (process $pid) still runs after $WAIT_S s" >&2
      failed=1
    else
      rm -f "$pid_file"
      echo "node $id has stopped"
    fi
  done
  exit "$failed"
}

case "${1:-} $#" in
  "start 2") start "$2" ;;
  "stop 1") stop ;;
  *) echo "usage: scripts/cluster.sh start BINARY | stop" >&2; exit 2 ;;
esac
