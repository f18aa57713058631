#!/usr/bin/env bash
# Tests deploy/licences.sh on made-up crates. tests/tidy runs it.
set -euo pipefail
cd "$(dirname "$0")/.."
work="$(mktemp -d -t 'licence test.XXXXXX')"
trap 'rm -rf "$work"' EXIT
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR

# put FILE TEXT
put() { install -D /dev/stdin "$work/$1" <<< "$2"; }

# collect LINE...: runs the script as if `cargo tree` printed these lines.
collect() {
  LINKED="$(printf '%s\n' "$@")" PATH="$work/bin:$PATH" CARGO=cargo CARGO_HOME="$work" deploy/licences.sh "$work/out"
}

# refuses LINE MESSAGE
refuses() {
  if collect "$1" 2> "$work/error"; then return 1; fi
  grep -qF "$2" "$work/error"
}

put bin/rustc $'#!/bin/sh\nprintenv CARGO_HOME'
put bin/cargo $'#!/bin/sh\ncase "$*" in *normal,build*) echo "lua-src v1|MIT|"; echo "cc v1||" ;; *) printenv LINKED ;; esac'
put share/doc/rust/COPYRIGHT-library.html 'of std'
crates=registry/src/index
put $crates/lua-src-1/LICENSE 'of Lua'
put $crates/sys-1/LICENSE-MIT 'of both'
put $crates/sys-1/NOTICE 'of a notice'
put $crates/sys-1/vendor/COPYING 'of C code'
put $crates/twin-1/LICENSE 'of both'
put $crates/bare-1/Cargo.toml 'authors = ["An Author"]'

collect "raftcache v1 ($(pwd -P))||" 'sys v1|MIT|' 'sys v1|MIT| (*)' 'twin v1||' 'bare v1|MIT|'
for once in 'of Lua' 'of both' 'of a notice' 'of C code' '=== sys 1' 'same text as sys 1' 'An Author' \
  'The above copyright notice' 'UNICODE LICENSE V3'; do
  [[ "$(grep -cF "$once" "$work/out/THIRD-PARTY-NOTICES")" == 1 ]] || { echo "not once in the notices: $once" >&2; exit 1; }
done
grep -q 'of std' "$work/out/RUST-COPYRIGHT-library.html"

refuses 'bare v1||' 'bare 1 has no licence'
refuses 'bare v1|MIT AND Zlib|' 'bare 1 ships no text'
refuses 'absent v1|MIT|' 'the source of absent 1 is missing'
