#!/usr/bin/env bash
# Runs main.py with the pinned libraries of tests/libraries.
# Usage: tests/applications/run.sh --binary RAFTCACHE | --control | --help
set -euo pipefail
here="$(dirname "$0")"

exec "$here/../libraries/python.sh" "$here/main.py" "$@"
