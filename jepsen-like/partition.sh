#!/usr/bin/env bash
# `make test-partition`: cuts off, stops and kills nodes, as processes or as containers, while clients work.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${NODES?}" "${PARTITION_ON?}" "${PARTITION_PORT?}" "${PARTITION_TIME?}" "${RUN_DIR?}" "${WITH_TLS?}"
read -ra compose <<< "${COMPOSE:?}"

binary="${1:?the path of raftcache}" jepsen="${2:?the path of raftcache-jepsen}"
on="$PARTITION_ON"
if [[ -z "$on" ]]; then
  if docker version > /dev/null 2>&1 && "${compose[@]}" version > /dev/null 2>&1; then on=containers; else on=processes; fi
fi
echo "test-partition: on $on"
run=(run --time "$PARTITION_TIME" --workload "all,cross" --nemesis "partition,kill,pause" --out "$RUN_DIR/partition-$on")
if [[ "$on" == processes ]]; then
  exec "$jepsen" "${run[@]}" --binary "$binary" ${WITH_TLS:+--tls}
fi
export COMPOSE_PROJECT_NAME="raftcache-partition-$$" RAFTCACHE_DURABILITY=wal RAFTCACHE_MEMORY=1g
export RAFTCACHE_BIND=127.0.0.1 RAFTCACHE_HOST=127.0.0.1
for id in $NODES; do
  first=$((PARTITION_PORT + 3 * id - 3))
  export "RAFTCACHE_GRPC_PORT_$id=$first" "RAFTCACHE_HTTP_PORT_$id=$((first + 1))" "RAFTCACHE_RESP_PORT_$id=$((first + 2))"
  export "RAFTCACHE_RESP_CLUSTER_PORT_$id=$((PARTITION_PORT + 8 + id))"
  export "RAFTCACHE_SENTINEL_PORT_$id=$((PARTITION_PORT + 11 + id))" "RAFTCACHE_RESP_SENTINEL_PORT_$id=$((PARTITION_PORT + 14 + id))"
done
secrets="$RUN_DIR/$COMPOSE_PROJECT_NAME-tls"
make=("${MAKE:-make}" --no-print-directory IMAGE="$COMPOSE_PROJECT_NAME:local" TLS_DIR="$secrets")
# These may be set for another cluster.
unset RAFTCACHE_{TLS,CACERT,CERT,KEY,TLS_SERVER_NAME,USER,PASSWORD,PASSWORD_FILE}
if [[ -n "$WITH_TLS" ]]; then run+=(--cacert "$secrets/ca.crt" --password-file "$secrets/password"); fi
# Silent unless it fails, so that the verdict is the last line.
clean_up() {
  local said
  said="$("${make[@]}" down VOLUMES=1 2>&1)" || { echo "$said" >&2; return 1; }
  rm -rf "$secrets"
  docker image rm "$COMPOSE_PROJECT_NAME:local" > /dev/null
}
trap clean_up EXIT
"${make[@]}" image up BINARY="$binary"
"$jepsen" "${run[@]}" --compose-project "$COMPOSE_PROJECT_NAME"
