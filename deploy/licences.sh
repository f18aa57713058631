#!/usr/bin/env bash
# Writes the licences and notices of all that is linked into raftcache on this machine's target into DIR.
#
#     deploy/licences.sh DIR
#
# Works offline, on the sources that a build or `cargo fetch` has downloaded. Fails if it finds no licence for a crate.
set -euo pipefail
export LC_ALL=C
read -ra cargo <<< "${CARGO:-cargo}"

fail() {
  echo "deploy/licences.sh: $*" >&2
  exit 1
}

# crates EDGES: prints "name vVERSION (path)|licence|repository" for each crate.
crates() {
  "${cargo[@]}" tree --locked --offline --color never --package raftcache --edges "$1" --prefix none --format '{p}|{l}|{r}' |
    sed 's/ (\*)$//' | sort -u
}

# find_source NAME VERSION: sets `directory` to that of a crate.
find_source() {
  for directory in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$1-$2"; do
    if [[ -d "$directory" ]]; then return; fi
  done
  # Vendored, or from git. `cargo metadata` is the last resort because it needs the sources of test dependencies too.
  directory="$("${cargo[@]}" metadata --locked --offline --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
    sed 's/{"name":"[^"]*","version":/\n&/g' | grep -F "{\"name\":\"$1\",\"version\":\"$2\"" |
    sed -E 's|.*"manifest_path":"([^"]*)/Cargo.toml".*|\1|')"
}

# Prints the notices below a directory, which include those of bundled C code.
notice_files() {
  find "$1" -regextype posix-extended -mindepth 1 -type d -regex '.*/(tests?|examples|contrib|programs)' -prune -o \
    -xtype f -size +0 ! -name '*.rs' -iregex '.*/((un)?licen[cs]e|copying|copyright|notice|licenses/)[^/]*' -printf '%P\n' | sort
}

declare -A first_title
# quote TITLE TEXT: prints a text once, and later refers to it.
quote() {
  if [[ -n "${first_title[".$2"]:-}" ]]; then
    printf '\n--- %s: the same text as %s\n' "$1" "${first_title[".$2"]}"
  else
    first_title[".$2"]="$1"
    printf '\n--- %s\n\n%s\n' "$1" "$2"
  fi
}

# standard_text NAME LICENCE: for a work that names its licence but ships no text.
standard_text() {
  case " ${2//\// } " in
    *" AND "* | *" WITH "*) fail "$1 ships no text of its licence, $2" ;;
    *" Apache-2.0 "*) quote "$1, Apache-2.0" "$(< LICENSE-APACHE)" ;;
    *" MIT "*) quote "$1, MIT" "$(sed -n '/^Permission/,$p' LICENSE-MIT)" ;;
    "  ") fail "$1 has no licence" ;;
    *) fail "$1 ships no text of its licence, $2" ;;
  esac
}

# describe NAME VERSION LICENCE REPOSITORY
describe() {
  local directory files file authors
  find_source "$1" "$2" || fail "the source of $1 $2 is missing; run cargo fetch"
  files="$(notice_files "$directory")"
  printf '\n=== %s %s\nLicence: %s\nSource: %s\n' "$1" "$2" "${3:-see below}" "${4:-https://crates.io/crates/$1}"
  if [[ ! $'\n'"${files,,}" =~ $'\n'((un)?licen[cs]e|copying) ]]; then
    authors="$(awk -F '"' '/^authors = / { on = 1 } on && NF > 1 { printf "%s%s", n++ ? ", " : "", $2 } on && /\]$/ { exit }' \
      "$directory/Cargo.toml")"
    echo "Authors: ${authors:-the contributors to $1}"
    standard_text "$1 $2" "$3"
  fi
  while IFS= read -r file; do
    if [[ -n "$file" ]]; then quote "$1 $2, $file" "$(< "$directory/$file")"; fi
  done <<< "$files"
}

if [[ $# -ne 1 || -z "$1" ]]; then
  echo "usage: deploy/licences.sh DIR" >&2
  exit 2
fi
mkdir -p -- "$1"
out="$(realpath -- "$1")"
cd "$(dirname "$0")/.."
repository="$(pwd -P)"

linked="$(crates normal,no-proc-macro)" || fail "cargo cannot list the crates; install Rust and run cargo fetch"
# A build dependency named *-src holds C code that is linked: Luau comes this way.
bundled="$(crates normal,build | sed -n '/^[^ ]*-src /p')"
notices="$(mktemp)"
trap 'rm -f "$notices"' EXIT
{
  echo "raftcache includes the following works. Where one offers a choice of licences, every text that it ships is here."
  printf '\n=== The Rust standard library\nLicence: MIT OR Apache-2.0\nSource: https://github.com/rust-lang/rust\n'
  standard_text "The Rust standard library" Apache-2.0
  printf '\n=== The Unicode Character Database, in raftcache-json\nLicence: Unicode-3.0\nSource: https://www.unicode.org/ucd/\n'
  quote "The Unicode Character Database" "$(< crates/json/LICENSE-UNICODE)"
  while IFS='|' read -r package licence url; do
    read -r name version path <<< "$package"
    if [[ -z "$name" || "$path" == "($repository"[/\)]* ]]; then continue; fi
    describe "$name" "${version#v}" "$licence" "$url"
  done <<< "$linked"$'\n'"$bundled"
} > "$notices"
install -m 644 "$notices" "$out/THIRD-PARTY-NOTICES"

# The notices of the standard library and its own dependencies: from rustup, or from a distribution's Rust.
share="$(rustc --print sysroot)/share"
for file in "$share"/{doc,licenses}/rust*/COPYRIGHT-library.html "$share"/doc/libstd-rust-dev/copyright "$share"/licenses/rust/COPYRIGHT*; do
  if [[ -f "$file" ]]; then
    install -m 644 "$file" "$out/RUST-${file##*/}"
    exit 0
  fi
done
fail "$share lacks the notices of the Rust standard library; use a toolchain of rustup"
