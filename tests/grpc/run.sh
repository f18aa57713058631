#!/usr/bin/env bash
# Runs the tests of this folder with pytest and the pinned libraries.
# Usage: tests/grpc/run.sh --binary=RAFTCACHE [--tier=all] [-k FILTER] [PYTEST_ARGUMENT...]
set -euo pipefail
here="$(dirname "$0")"

SUITE=grpc exec "$here/../libraries/python.sh" -m pytest "$here" "$@"
