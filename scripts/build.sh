#!/usr/bin/env bash
# Builds a program with the Cargo profile PROFILE, and prints its path.
#
#     scripts/build.sh raftcache | raftcache-jepsen
set -euo pipefail
read -ra cargo <<< "${CARGO:-cargo}"

package="${1:?usage: scripts/build.sh PACKAGE}"
"${cargo[@]}" build --profile "${PROFILE:-release}" --locked --package "$package" --message-format json-render-diagnostics |
  sed -nE 's/.*"executable":"([^"]*)".*/\1/p'
