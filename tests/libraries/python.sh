#!/usr/bin/env bash
# Runs Python in a virtual environment with the pinned libraries, which it creates unless it is in the cache.
# Usage: [SUITE=FOLDER] tests/libraries/python.sh ARGUMENT...   (FOLDER of tests/ has the requirements.txt)
set -euo pipefail
here="$(dirname "$0")"
suite="${SUITE:-libraries}"
requirements="$here/../$suite/requirements.txt"

skip() {
  echo "skipped: the test of client libraries ($1)"
  exit 0
}

python3 -c 'import sys, ensurepip; sys.exit(sys.version_info < (3, 11))' 2> /dev/null \
  || skip "no python3 of version 3.11 or later with venv"

cache="${XDG_CACHE_HOME:-$HOME/.cache}/raftcache"
venv="$cache/$suite-$({ python3 -VV; cat "$requirements"; } | cksum | cut -d ' ' -f 1)"
mkdir -p "$cache"
# Another run may be creating the same environment.
exec 9> "$cache/$suite.lock"
if command -v flock > /dev/null; then flock 9; fi
if [[ ! -e "$venv/complete" ]]; then
  echo "installing the libraries once, into $venv"
  python3 -m venv --clear "$venv"
  pip=("$venv/bin/python" -m pip --disable-pip-version-check)
  # Only an unreachable index is a reason to skip. A pin that does not install is a failure.
  "${pip[@]}" index versions --retries 1 --timeout 10 redis > /dev/null 2>&1 || skip "PyPI does not answer"
  "${pip[@]}" install --quiet --no-deps --no-compile --requirement "$requirements"
  touch "$venv/complete"
fi
exec 9>&-

# Compiling the libraries at each start would take seconds. Their bytecode stays out of the tree.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX="$venv/bytecode"
PYTHONPATH="$(realpath "$here/../..")" exec "$venv/bin/python" "$@"
