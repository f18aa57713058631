#!/usr/bin/env bash
# Runs drive.py with the pinned Playwright, which it installs unless it is in the cache. It downloads no browser.
# Usage: tests/console/run.sh --binary RAFTCACHE [--screenshots DIRECTORY]
set -euo pipefail
here="$(dirname "$0")"

if ! command -v chromium > /dev/null || ! python3 -c 'import sys, ensurepip; sys.exit(sys.version_info < (3, 11))' 2> /dev/null; then
  echo "skipped: the test of the console (it needs chromium, and python3 of version 3.11 or later with venv)"
  exit 0
fi

venv="${XDG_CACHE_HOME:-$HOME/.cache}/raftcache/console-$({ python3 -VV; cat "$here/requirements.txt"; } | cksum | cut -d ' ' -f 1)"
if [[ ! -e "$venv/complete" ]]; then
  echo "installing Playwright once, into $venv"
  python3 -m venv --clear "$venv"
  "$venv/bin/python" -m pip --disable-pip-version-check install --quiet --no-deps --requirement "$here/requirements.txt"
  touch "$venv/complete"
fi

# Chromium aborts its requests (ERR_NETWORK_CHANGED) when any interface changes, as it does when a container starts.
# The test mounts a small disk only among mounts of its own.
isolated=(unshare --map-root-user --net --mount sh -c 'ip link set lo up && exec "$@" --mount' sh)
if ! "${isolated[@]}" true 2> /dev/null; then
  echo "the test has no network namespace of its own: start no container while it runs"
  isolated=(env)
fi
PYTHONPATH="$here/../.." exec "${isolated[@]}" "$venv/bin/python" -B "$here/drive.py" "$@"
