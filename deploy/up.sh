#!/usr/bin/env bash
# `make up`: starts the containers of docker-compose.yml, and waits until all are healthy.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${IMAGE?}" "${NODES?}" "${TLS?}" "${TLS_DIR?}" "${WAIT_S?}" "${WITH_TLS?}"
read -ra compose <<< "${COMPOSE:?}"

started=$SECONDS
if ! docker image inspect "$IMAGE" > /dev/null; then
  echo "there is no image $IMAGE: make image builds it" >&2
  exit 1
fi
# A second cluster that moves its Redis ports moves those for Redis Cluster and Sentinel clients too.
for id in $NODES 4; do
  plain="RAFTCACHE_RESP_PORT_$id"
  [[ -n "${!plain:-}" ]] || continue
  # From 32768 on, any outgoing connection may hold a port.
  sentinel=$((${!plain} + 20100 < 32768 ? 20000 : 50))
  for offset in RESP_CLUSTER:100 "SENTINEL:$sentinel" "RESP_SENTINEL:$((sentinel + 100))"; do
    other="RAFTCACHE_${offset%:*}_PORT_$id"
    if [[ -z "${!other:-}" ]]; then export "$other=$((${!plain} + ${offset#*:}))"; fi
  done
done
if [[ -n "$WITH_TLS" ]]; then
  deploy/secrets.sh "$IMAGE" "$TLS_DIR"
  RAFTCACHE_SECRETS_DIR="$(cd "$TLS_DIR" && pwd)"
  files=docker-compose.yml
  if [[ -e docker-compose.override.yml ]]; then files+=:docker-compose.override.yml; fi
  export RAFTCACHE_SECRETS_DIR COMPOSE_FILE="${COMPOSE_FILE:-$files}:docker-compose.tls.yml"
elif [[ -z "$TLS" ]]; then
  for container in $("${compose[@]}" ps --all --quiet); do
    if [[ "$(docker inspect --format '{{.Config.Env}}' "$container")" == *RAFTCACHE_TLS__CERT=* &&
      "$("${compose[@]}" config)" != *RAFTCACHE_TLS__CERT* ]]; then
      echo "the containers use TLS: make up TLS=1 keeps it, and make up TLS=0 turns it off" >&2
      exit 2
    fi
  done
fi
# The nodes would refuse to start, but only after Compose has replaced the running ones.
config="$("${compose[@]}" config)"
if ! grep -qE "RAFTCACHE_PUBLISHED_ON: ['\"]?(127\.|\[?::1\b)|RAFTCACHE_(CONFIG|TLS__CERT|CLUSTER__SECRET(_FILE)?):" <<< "$config" &&
  ! grep -qiE "RAFTCACHE_AUTH__PROTECTED_MODE: ['\"]?(false|no|off|0)\b" <<< "$config"; then
  echo "RAFTCACHE_BIND publishes the ports beyond loopback, without a password: use make up TLS=1," \
    "or set RAFTCACHE_AUTH__PROTECTED_MODE=false to serve everybody who reaches them" >&2
  exit 2
fi
"${compose[@]}" up --detach --no-build
for id in $NODES; do
  until
    container="$("${compose[@]}" ps --quiet "node$id")"
    [[ "$(docker inspect --format '{{.State.Health.Status}}' "$container" 2>&1)" == healthy ]]
  do
    if (( SECONDS - started >= WAIT_S )); then
      echo "node $id is not healthy after $WAIT_S s; what it says:" >&2
      "${compose[@]}" logs --tail=20 "node$id" >&2
      exit 1
    fi
    sleep 0.2
  done
  ports="$(docker port "$container" | sed -nE 's/^808[01].* -> //p' | paste -sd ' ')"
  echo "node $id is healthy: gRPC and HTTP on $ports"
done
if [[ -n "$WITH_TLS" ]]; then
  printf 'for the command line: export RAFTCACHE_CACERT=%q RAFTCACHE_PASSWORD_FILE=%q\n' "$RAFTCACHE_SECRETS_DIR"/{ca.crt,password}
fi
