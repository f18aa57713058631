#!/usr/bin/env bash
# Runs driver.py with the pinned libraries.
# Usage: tests/libraries/run.sh --binary RAFTCACHE | --redis HOST:PORT | --help
set -euo pipefail
here="$(dirname "$0")"

exec "$here/python.sh" "$here/driver.py" "$@"
