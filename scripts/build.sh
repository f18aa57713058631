#!/usr/bin/env bash
# Builds a program with the Cargo profile PROFILE, and prints its path. With FOR_TESTS=1, the dev profile gives the program
# that `make test` builds, which has the hooks for tests.
#
#     scripts/build.sh raftcache | raftcache-jepsen
set -euo pipefail
read -ra cargo <<< "${CARGO:-cargo}"

package="${1:?usage: scripts/build.sh PACKAGE}"
selection=(--package "$package")
profile="${PROFILE:-release}"
if [[ "${FOR_TESTS:-}" == 1 && "$profile" == dev ]]; then
  selection=(--workspace --bins --test features)
  profile="test"
fi
"${cargo[@]}" build --profile "$profile" --locked "${selection[@]}" --message-format json-render-diagnostics |
  sed -nE 's|.*"executable":"([^"]*/'"$package"')".*|\1|p'
