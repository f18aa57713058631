#!/usr/bin/env bash
# Upgrades a cluster under faults, and compares the clients' waits with those of a plain rolling restart:
# `make test-upgrade`, docs/internals/testing.md. Arguments: the durabilities; none means wal and memory.
set -euo pipefail

: "${BINARY:?the new server}" "${OLD_BINARY:?the old server}" "${JEPSEN:?raftcache-jepsen}"
out=${OUT:-run/upgrade}
(( $# > 0 )) || set -- wal memory

# run NAME FLAG...: a run that must be valid.
run() {
  local dir="$out/$durability-$1"
  mkdir -p "$dir"
  echo "== $durability: $1"
  "$JEPSEN" run --binary "$BINARY" --durability "$durability" --out "$dir" --calm 1s "${@:2}" 2>&1 | tee "$dir/log"
}

longest_wait() {
  sed -nE 's/^longest wait of a client: ([0-9.]+) s$/\1/p' "$out/$durability-$1/log" | grep .
}

# The long deadline keeps a time-out from hiding a wait. Level 1 has no scripts, so no measured run gets them.
measured=(--workload "register,counter" --deadline 30s --no-scripts)
faults=(--nemesis "upgrade,kill,partition" --old-binary "$OLD_BINARY" --fault 2s)
old_level=1
if [[ "$("$OLD_BINARY" --version)" =~ \(level\ ([0-9]+) ]]; then old_level=${BASH_REMATCH[1]}; fi
# Requests span shards from level 3 on, and the shards of one request reach the new level one by one.
if (( old_level >= 3 )); then faults+=(--workload "all,cross"); fi
figures=() status=0
for durability in "$@"; do
  run faults "${faults[@]}"
  if [[ $durability == memory ]]; then
    run snapshots "${faults[@]}" --default-log-size
  fi
  if [[ $durability == wal ]] && (( old_level >= 5 )); then
    run password "${faults[@]}" --with-password
  fi
  run upgrade --nemesis upgrade --old-binary "$OLD_BINARY" --fault 1ms "${measured[@]}"
  run restart --nemesis restart --time 15s --fault 1ms "${measured[@]}"
  upgrade=$(longest_wait upgrade)
  restart=$(longest_wait restart)
  # Either run may meet an election that the other does not.
  bound=$(awk -v restart="$restart" 'BEGIN { print 2 * restart + 3 }')
  figures+=("$durability: longest wait $upgrade s in an upgrade, $restart s in a rolling restart; the bound is $bound s")
  if ! awk -v upgrade="$upgrade" -v bound="$bound" 'BEGIN { exit !(upgrade <= bound) }'; then
    figures+=("$durability: the upgrade is over the bound")
    status=1
  fi
done
echo "== all runs are valid"
printf '%s\n' "${figures[@]}"
exit "$status"
