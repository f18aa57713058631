#!/usr/bin/env bash
# `make test-upgrade`: upgrades a cluster of the release before under faults, and compares the clients' waits with those
# of a plain rolling restart (docs/internals/testing.md). The Makefile describes and sets the variables.
# Arguments: the durabilities; none means wal and memory.
set -euo pipefail

: "${BINARY:?the new server}" "${JEPSEN:?raftcache-jepsen}"
if [[ -z "${OLD_BINARY:-}" ]]; then OLD_BINARY=$(tests/build-release.sh "${OLD_COMMIT:?}"); fi
out=${RUN_DIR:-run}/upgrade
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

# The long deadline keeps a time-out from hiding a wait.
measured=(--workload "register,counter" --deadline 30s)
faults=(--nemesis "upgrade,kill,partition" --old-binary "$OLD_BINARY" --fault 2s --workload "all,cross")
figures=() status=0
for durability in "$@"; do
  run faults "${faults[@]}"
  if [[ $durability == memory ]]; then
    run snapshots "${faults[@]}" --default-log-size
  else
    run password "${faults[@]}" --with-password
    echo "== $durability: below the floor"
    jepsen-like/upgrade-below-floor.sh "$OLD_BINARY" "$BINARY" "$out/below-floor"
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
