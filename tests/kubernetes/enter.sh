#!/usr/bin/env bash
# Process 1 in the namespaces of run.sh: builds the root directory, and runs the scenarios in it.
set -euo pipefail
if [[ $$ -ne 1 ]]; then
  echo "run tests/kubernetes/run.sh instead" >&2
  exit 2
fi

repository="$PWD"
mount --bind "$ROOT" "$ROOT"
cd "$ROOT"
mkdir -p etc/alternatives tmp root var/{log,lib} usr dev proc sys run tools repository logs old
for directory in bin sbin lib lib64; do ln -s "usr/$directory" "$directory"; done
ln -s ../run var/run
echo 'root:x:0:0::/root:/bin/sh' > etc/passwd
echo 'root:x:0:' > etc/group
echo '127.0.0.1 localhost' > etc/hosts
for program in $PROGRAMS; do
  touch "tools/$program"
  mount --bind --read-only "$(command -v "$program")" "tools/$program"
done
for device in null zero full random urandom tty kmsg; do
  touch "dev/$device"
  mount --bind "/dev/$device" "dev/$device"
done
mount --bind --read-only /usr usr
mount --bind --read-only /etc/alternatives etc/alternatives
mount --bind --read-only "$repository" repository
mount --bind "$repository/run/kubernetes" logs
mount -t proc proc proc
mount -t sysfs --read-only sysfs sys
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs sys/fs/cgroup
cut -d: -f2 /proc/self/cgroup | grep . | while read -r controllers; do
  mkdir "sys/fs/cgroup/${controllers#name=}"
  mount -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/${controllers#name=}"
done
pivot_root . old
umount --lazy /old
hostname machine
ip link set lo up
cd /repository
env -i HOME=/root PATH=/tools:/usr/sbin:/usr/bin IMAGES="$IMAGES" \
  timeout --foreground 3600 python3 -Bu tests/kubernetes/scenarios.py "$@"
