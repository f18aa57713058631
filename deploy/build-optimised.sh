#!/usr/bin/env bash
# Builds the server with profile-guided optimisation, and prints its path. It compiles our crates twice.
# Prints nothing if Python or an llvm-profdata of rustc's LLVM version is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo="${CARGO:-cargo}"
host="$(rustc --print host-tuple)"
llvm="$(rustc -vV | sed -nE 's/^LLVM version: ([0-9]+).*/\1/p')"
profdata=
for candidate in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata; do
  if [[ "$("$candidate" --version 2> /dev/null)" == *"version $llvm."* ]]; then profdata="$candidate"; fi
done
if [[ -z "$profdata" ]] || ! command -v python3 > /dev/null; then
  echo "no profile-guided optimisation: it needs python3 and llvm-profdata $llvm (rustup component add llvm-tools)" >&2
  exit 0
fi

work="$(realpath -m "${CARGO_TARGET_DIR:-target}/pgo")"
binary="$work/release/raftcache"

build() {
  # Cargo does not see that the flag has changed.
  "$cargo" clean --quiet --release --workspace --target-dir "$work"
  PROFILE_FLAG="$1" RUSTC_WORKSPACE_WRAPPER="$PWD/deploy/profiling-rustc" "$cargo" build --release --locked --target-dir "$work" >&2
}

build "-Cprofile-generate=$work/counts"
rm -rf "$work/counts"
python3 -B -m benches.compare.training "$binary" >&2
"$profdata" merge --output "$work/merged.profdata" "$work/counts"
build "-Cprofile-use=$work/merged.profdata"
echo "$binary"
