#!/bin/sh
# Installs the files of this directory into /etc/raftcache, and starts the node. After a failure, run it again.
#
# It overwrites nothing. The package's own node.toml, if nobody has edited it, is kept as node.toml.packaged.
set -eu

if [ "$(id -u)" -ne 0 ]; then exec sudo sh "$0"; fi
from="$(cd -- "$(dirname -- "$0")" && pwd)"
to=/etc/raftcache
data=/var/lib/raftcache
PATH="$PATH:/usr/local/bin:/usr/sbin:/sbin"
cd /

fail() {
  echo "install.sh on $(uname -n): $*" >&2
  exit 1
}

exists() {
  [ -e "$1" ] || [ -L "$1" ]
}

is_installed() {
  cmp -s "$from/$1" "$to/$1"
}

# Whether node.toml is as the tarball or the Debian package has it.
is_packaged() {
  cmp -s "$to/node.toml" /usr/local/share/doc/raftcache/node.toml ||
    dpkg-query --show --showformat '${Conffiles}\n' raftcache 2> /dev/null |
    grep -qxF " $to/node.toml $(md5sum < "$to/node.toml" | cut -d ' ' -f 1)"
}

# Copies a file beside its place, so that it appears there whole or not at all.
stage() {
  case "$1" in
    node.toml | *.crt) install -m 644 "$from/$1" "$staged/$1" ;;
    *) install -m 640 -g raftcache "$from/$1" "$staged/$1" ;;
  esac
}

if ! command -v raftcache > /dev/null || ! id raftcache > /dev/null 2>&1; then
  fail "install the raftcache package first"
fi
files=''
for file in ca.crt node.crt node.key password admin-password sentinel-password users.acl; do
  if [ ! -e "$from/$file" ] || is_installed "$file"; then continue; fi
  if exists "$to/$file"; then fail "$to/$file exists and differs; nothing was changed"; fi
  files="$files $file"
done
if ! is_installed node.toml; then
  if exists "$to/node.toml" && ! is_packaged; then fail "$to/node.toml exists and differs; nothing was changed"; fi
  if [ -d "$data" ] && [ -n "$(find "$data/" -mindepth 1 -maxdepth 1 ! -name lost+found)" ]; then
    fail "$data has the data of an earlier node; nothing was changed. Stop that node, and move its data away."
  fi
fi

[ -d "$to" ] || install -d -m 755 "$to"
[ -d "$data" ] || install -d -m 750 -o raftcache -g raftcache "$data"
# For a Unix socket. systemd would create it only after the check below.
[ -d /run/raftcache ] || install -d -m 755 -o raftcache -g raftcache /run/raftcache
staged="$(mktemp -d "$to/.install-XXXXXX")"
# Without its node.toml, this run's files would only stop the installation of another cluster.
clean_up() {
  if ! is_installed node.toml; then
    for file in $linked; do rm -f "$to/$file"; done
  fi
  rm -rf "$staged"
}
linked=''
trap clean_up EXIT
trap 'exit 1' HUP INT TERM
chmod 755 "$staged"
for file in $files; do
  stage "$file"
  # Unlike mv, ln fails if the name is taken.
  ln "$staged/$file" "$to/$file"
  linked="$linked $file"
done
if ! is_installed node.toml; then
  stage node.toml
  # As the service's user, who must be able to read the files.
  if ! findings="$(runuser -u raftcache -- raftcache doctor --config "$staged/node.toml" 2>&1)"; then
    echo "$findings" | grep -v '^  ok ' >&2
    fail "the node would not start here. Correct the machine or this node's node.toml, and repeat the command."
  fi
  # The other nodes may not run yet.
  echo "$findings" | awk '$1 != "->" { shows = $1 == "WARNING" && $2 != "peers" } shows' >&2
  if exists "$to/node.toml"; then
    cmp -s "$to/node.toml" "$to/node.toml.packaged" || ln "$to/node.toml" "$to/node.toml.packaged"
    rm "$to/node.toml"
  fi
  ln "$staged/node.toml" "$to/node.toml"
fi
systemctl enable --now raftcache
echo "The node is started."
