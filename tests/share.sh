# shellcheck shell=bash
# Chooses the share of the slow tests that a run of CI has. tests/run.sh and .ci/run source this file.

shares=16

# Sets SHARE to the commit's, unless it is set.
choose_share() {
  local commit
  if [[ -z "${SHARE:-}" ]]; then
    # An unpacked archive has no commit.
    commit="$(git rev-parse HEAD 2> /dev/null)" || commit=0
    SHARE=$((16#${commit:0:7} % shares + 1))
  fi
  if [[ "$SHARE" != none ]] && ! seq "$shares" | grep -xF -- "$SHARE" > /dev/null; then
    echo "SHARE is $SHARE; it must be none, or 1 to $shares" >&2
    exit 2
  fi
}
