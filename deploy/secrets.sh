#!/bin/sh
# Creates what docker-compose.tls.yml needs and DIR lacks: a CA, a certificate for the nodes, and a password.
#
#     deploy/secrets.sh IMAGE DIR
#
# The containers run as a user that the host does not know, so the copies in DIR/mounted are readable for all.
# DIR itself has mode 0700 and keeps the other users of the host out. A bind mount does not pass through it.
set -eu

if [ $# -ne 2 ]; then
  echo "usage: deploy/secrets.sh IMAGE DIR" >&2
  exit 2
fi
image="$1"
mkdir -p "$(dirname "$2")"
umask 077
mkdir -p "$2"
cd "$2"
if [ -n "$(find . -prune \( -perm -010 -o -perm -001 \))" ]; then
  echo "other users may enter $PWD, and could read the keys: chmod 700 it, or choose another directory" >&2
  exit 2
fi

if [ ! -e node.crt ]; then
  case "$(docker info --format '{{.SecurityOptions}}')" in
    *rootless*) user=0:0 ;;
    *) user="$(id -u):$(id -g)" ;;
  esac
  # An advertised IPv6 address has brackets.
  host="$(echo "${RAFTCACHE_HOST:-127.0.0.1}" | tr -d '[]')"
  docker run --rm --network none --user "$user" --volume "$PWD:/tls:z" --workdir /tls "$image" \
    cert create --dir . --host "node1,node2,node3,node4,$host"
fi
if [ ! -s password ]; then
  od -An -N16 -tx1 /dev/urandom | tr -d ' \n' > password
fi

install -d -m 755 mounted
for file in ca.crt node.key node.crt password; do
  # A running node never reads half a file.
  install -m 644 "$file" "mounted/$file.new"
  mv "mounted/$file.new" "mounted/$file"
done
