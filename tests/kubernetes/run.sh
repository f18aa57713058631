#!/usr/bin/env bash
# Runs the chart on a real Kubernetes of one node: tests/kubernetes/run.sh BINARY [SCENARIO...]
#
# Kubernetes gets its own root directory and namespaces, no route to the outside, and cgroups below those of the
# caller. The logs stay in run/kubernetes.
set -euo pipefail
binary="$(realpath "${1:?usage: tests/kubernetes/run.sh BINARY [SCENARIO...]}")"
shift
cd "$(dirname "$0")/../.."

skip() {
  echo "skipped: $1; see tests/kubernetes/README.md"
  exit 0
}
programs=(openssl ip iptables dnsmasq etcd containerd ctr runc helm kubectl kubelet kube-{apiserver,controller-manager,scheduler,proxy})
for program in docker cc unshare /usr/bin/python3 /usr/lib/cni/ptp "${programs[@]}"; do
  command -v "$program" > /dev/null || skip "$program is not installed"
done
[[ $EUID -eq 0 && -d /sys/fs/cgroup/memory ]] || skip "the test needs root and cgroup v1"

name="raftcache-kubernetes-$$"
root="$(mktemp -d)"
cgroups=()
clean() {
  for cgroup in "${cgroups[@]}"; do find "$cgroup" -depth -type d -delete || true; done
  rm -rf --one-file-system "$root"
  docker image rm "$name":{node,pause} > /dev/null
}
trap clean EXIT
rm -rf run/kubernetes
mkdir -p run/kubernetes

cp "$binary" "$root/raftcache"
make --no-print-directory image IMAGE="$name:node" BINARY="$root/raftcache"
echo 'int pause(void); int main(void) { for (;;) pause(); }' | cc -static -x c -o "$root/pause" -
tar -C "$root" -c pause | docker import --change 'ENTRYPOINT ["/pause"]' - "$name:pause" > /dev/null
docker save --output "$root/images.tar" "$name":{node,pause}

while IFS=: read -r _ controllers path; do
  controllers="${controllers#name=}"
  parent="/sys/fs/cgroup/${controllers:-unified}$path"
  [[ -d "$parent" ]] || continue
  mkdir "$parent/$name"
  cgroups+=("$parent/$name")
  if [[ "$controllers" == cpuset ]]; then cp "$parent"/cpuset.{cpus,mems} "$parent/$name"; fi
  # By default, all pods together would get the processor time of one process on a busy machine.
  if [[ -f "$parent/$name/cpu.shares" ]]; then echo 8192 > "$parent/$name/cpu.shares"; fi
done < /proc/self/cgroup

(
  for cgroup in "${cgroups[@]}"; do echo "$BASHPID" > "$cgroup/cgroup.procs"; done
  ROOT="$root" IMAGES="$name" PROGRAMS="${programs[*]}" \
    exec unshare --mount --net --uts --ipc --cgroup --pid --kill-child tests/kubernetes/enter.sh "$@"
)
