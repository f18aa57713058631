#!/bin/bash
# Builds a tarball and a Debian package from a raftcache binary of this machine, and prints their paths.
#
#     deploy/package.sh BINARY OUT_DIR
#
# DEBFULLNAME and DEBEMAIL set the package's maintainer. SOURCE_DATE_EPOCH sets the time of the files; the default is
# the time of the last commit. Needs cargo, and the Debian packages binutils, dpkg and dpkg-dev.
set -euo pipefail
umask 022

fail() {
  echo "deploy/package.sh: $*" >&2
  exit 1
}

# require PROGRAM DEBIAN_PACKAGE
require() {
  command -v "$1" > /dev/null || fail "$1 is missing; install the package $2"
}

# Writes the files that both packages hold into the prefix $1.
stage_common() {
  local prefix="$1" program="$1/bin/raftcache" share="$1/share"
  mkdir -p "$prefix/bin" "$share"/{bash-completion/completions,fish/vendor_completions.d,zsh/site-functions}
  # The symbol table stays: it gives profiles and backtraces their function names.
  strip --strip-debug -o "$program" "$binary"
  chmod 755 "$program"
  "$binary" man "$share/man/man1" > /dev/null
  gzip -9 --no-name "$share"/man/man1/*.1
  "$binary" completions bash > "$share/bash-completion/completions/raftcache"
  "$binary" completions fish > "$share/fish/vendor_completions.d/raftcache.fish"
  "$binary" completions zsh > "$share/zsh/site-functions/_raftcache"
  install -D -m 644 -t "$prefix/lib/systemd/system" "$static"/*.{service,timer}
  install -D -m 644 -t "$share/doc/raftcache" "$repository/README.md"
  install -D -m 644 -t "$share/doc/raftcache/examples" "$repository/deploy/haproxy.cfg"
  install -D -m 644 -t "$share/raftcache/proto" "$repository"/proto/{admin.proto,cache.proto,service_config.json}
  install -D -m 644 -t "$share/raftcache/proto/java" "$repository/proto/java/cache.proto"
  "$repository/deploy/licences.sh" "$share/doc/raftcache"
}

# build_tarball NAME: the archive has the layout of /usr/local, below one directory.
build_tarball() {
  local root="$work/$1"
  cp -a "$work/common" "$root"
  sed -i 's|/usr/bin/raftcache|/usr/local/bin/raftcache|' "$root/lib/systemd/system"/*.service
  install -m 644 -t "$root/share/doc/raftcache" "$repository"/{CHANGELOG.md,LICENSE-APACHE,LICENSE-MIT} "$static"/{node.toml,backup.env}
  tar --create --directory "$work" --sort=name --owner=root:0 --group=root:0 --mtime="@$SOURCE_DATE_EPOCH" "$1" |
    gzip --no-name > "$work/$1.tar.gz"
}

# Prints the packages of the shared libraries that the binary $1 needs, with their minimum versions.
library_dependencies() (
  # dpkg-shlibdeps runs only in a source package.
  mkdir -p "$work/source/debian"
  cd "$work/source"
  touch debian/control
  dpkg-shlibdeps --warnings=0 -O "$1" | sed -n 's/^shlibs:Depends=//p'
)

stage_debian_docs() {
  local doc="$1"
  gzip -9 --no-name < "$repository/CHANGELOG.md" > "$doc/changelog.gz"
  printf 'raftcache (%s) unstable; urgency=medium\n\n  * Package raftcache %s.\n\n -- %s  %s\n' \
    "$debian_version" "$version" "$maintainer" "$(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")" |
    gzip -9 --no-name > "$doc/changelog.Debian.gz"
  cat "$static/copyright" "$repository/LICENSE-MIT" > "$doc/copyright"
}

# build_deb FILE_NAME
build_deb() {
  local root="$work/deb" libraries size_kib
  mkdir -p "$root/DEBIAN"
  cp -a "$work/common" "$root/usr"
  mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
  install -D -m 644 -t "$root/etc/raftcache" "$static/node.toml"
  install -m 600 -t "$root/etc/raftcache" "$static/backup.env"
  install -D -m 644 "$static/lintian-overrides" "$root/usr/share/lintian/overrides/raftcache"
  stage_debian_docs "$root/usr/share/doc/raftcache"
  libraries="$(library_dependencies "$root/usr/bin/raftcache")"
  size_kib="$(du --summarize --apparent-size --block-size=1K "$root" | cut -f 1)"

  install -m 755 -t "$root/DEBIAN" "$static"/{postinst,postrm,prerm}
  install -m 644 -t "$root/DEBIAN" "$static/conffiles"
  (cd "$root" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum) > "$root/DEBIAN/md5sums"
  {
    printf 'Package: raftcache\nVersion: %s\nArchitecture: %s\nMaintainer: %s\nInstalled-Size: %s\nDepends: %s\n' \
      "$debian_version" "$architecture" "$maintainer" "$size_kib" "adduser${libraries:+, $libraries}"
    cat "$static/control"
  } > "$root/DEBIAN/control"
  # Debian 11 cannot read zstd, the default of Ubuntu's dpkg-deb.
  dpkg-deb --root-owner-group -Zxz --build "$root" "$work/$1" > /dev/null
}

if [[ $# -ne 2 || ! -f "$1" || ! -x "$1" || -z "$2" ]]; then
  echo "usage: deploy/package.sh BINARY OUT_DIR" >&2
  exit 2
fi
require dpkg-deb dpkg
require dpkg-shlibdeps dpkg-dev
require strip binutils

binary="$(realpath -- "$1")"
out="$2"
repository="$(realpath -- "$(dirname -- "$0")/..")"
static="$repository/deploy/debian"
version="$("$binary" -V | sed -n 's/^raftcache \([0-9][^ ]*\)$/\1/p')"
[[ -n "$version" ]] || fail "$1 is not a raftcache binary"
# Debian sorts 1.0.0~rc.1 before 1.0.0, as Cargo does with 1.0.0-rc.1.
debian_version="${version//-/'~'}-1"
architecture="$(dpkg --print-architecture)"
maintainer="${DEBFULLNAME:-The raftcache contributors} <${DEBEMAIL:-maintainers@raftcache.invalid}>"
SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct 2> /dev/null || date +%s)}"
export SOURCE_DATE_EPOCH

env -i "$binary" config check "$static/node.toml" > /dev/null || fail "the binary refuses deploy/debian/node.toml"

mkdir -p -- "$out"
work="$(realpath -- "$(mktemp -d)")"
trap 'rm -rf "$work"' EXIT
tarball="raftcache-$version-$(uname -m)-linux"
deb="raftcache_${debian_version}_$architecture.deb"
stage_common "$work/common"
build_tarball "$tarball"
build_deb "$deb"
mv -- "$work/$tarball.tar.gz" "$work/$deb" "$out/"
printf '%s\n' "$out/$tarball.tar.gz" "$out/$deb"
