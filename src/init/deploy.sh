#!/bin/sh
# Installs and starts every node over SSH, and waits until all are ready. After a failure, run it again.
#
#     deploy.sh [--only HOST,...] [SSH_USER]
#
# Each host needs the raftcache package, and the user must be root or have sudo. Without SSH, copy nodes/HOST to
# that host in any way, and run its install.sh there.
set -eu

only=''
if [ "${1:-}" = --only ] && [ -n "${2:-}" ]; then
  only="$(echo "$2" | tr , ' ')"
  shift 2
fi
case "$#:${1:-}" in
  0: | 1:[!-]*) ;;
  *) echo "usage: deploy.sh [--only HOST,...] [SSH_USER]" >&2; exit 2 ;;
esac
cd -- "$(dirname -- "$0")"
# sudo asks for its password on a terminal.
if [ -t 0 ]; then terminal=-t; else terminal=-T; fi

for name in $only; do
  [ -f "nodes/$name/node.toml" ] || { echo "deploy.sh: there is no nodes/$name" >&2; exit 2; }
done
for dir in nodes/*; do
  case " ${only:-${dir#nodes/}} " in *" ${dir#nodes/} "*) ;; *) continue ;; esac
  host="${1:+$1@}${dir#nodes/}"
  echo "== $host"
  # The mark tells the path from what a login script prints.
  copy="$(tar -C "$dir" -cf - . |
    ssh -T "$host" 'to="$(mktemp -d)" && tar -C "$to" --no-same-owner -xf - && echo "raftcache-copy=$to"' |
    sed -n 's/.*raftcache-copy=//p')"
  if [ -z "$copy" ]; then
    echo "deploy.sh: cannot copy the files to $host" >&2
    exit 1
  fi
  # shellcheck disable=SC2029
  ssh "$terminal" "$host" "trap 'rm -rf \"$copy\"' EXIT; sh \"$copy/install.sh\""
done

echo "== waiting until all nodes are ready"
# shellcheck disable=SC1091
. ./env
export RAFTCACHE_CACERT=ca.crt RAFTCACHE_PASSWORD_FILE=password
deadline=$(($(date +%s) + 90))
until health="$(raftcache health 2>&1)"; do
  if [ "$(date +%s)" -ge "$deadline" ]; then
    echo "$health" >&2
    echo "deploy.sh: the cluster is not ready. Check the firewall, and journalctl -u raftcache on each host." >&2
    exit 1
  fi
  sleep 1
done
echo "The cluster is ready."
