"""Debian hosts in namespaces. Each has its own address, processes and files, and the package installed by dpkg.

Their /etc, /usr and /var are overlays of this machine's, which stay unchanged. `stand_ins/` replaces ssh and systemd.
"""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from namespaces import NAMESPACES
from programs import Unavailable, spawned

STAND_INS = Path(__file__).resolve().parent / "stand_ins"
ADDRESSES = ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
NAMES = ["one.test", "two.test", "three.test"]
# A host that no cluster begins with.
SPARE, SPARE_NAME = "10.77.0.4", "four.test"
COMMAND_S = 180
BOOT = """
set -e
for dir in etc usr var; do
  mkdir "$dir" "$dir.work"
  mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$PWD/$dir,workdir=$PWD/$dir.work" "/$dir"
done
install "$2/systemctl" /usr/local/bin
cp "$3" /var/raftcache.deb
cat ../hosts > /etc/hosts
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /tmp
hostname "$1"
echo booted
exec sleep infinity
"""


class Network:
    """The hosts, and the operator's machine, which is this process's."""

    def __init__(self, directory):
        self.directory = directory
        path = f"{STAND_INS}:{directory}/bin:{os.environ['PATH']}"
        self.env = {"PATH": path, "TEST_HOSTS": str(directory)}

    def shell(self, script, code=0):
        """Runs at the operator's machine, and returns both outputs."""
        done = subprocess.run(["sh", "-ec", script], cwd=self.directory, env=self.env, stdin=subprocess.DEVNULL, text=True,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=COMMAND_S, check=False)
        assert done.returncode == code, f"{script}: exit code {done.returncode}\n{done.stdout}"
        return done.stdout

    def at(self, host, script):
        command = [STAND_INS / "ssh", "-T", host, f"set -e; {script}"]
        return subprocess.run(command, env=self.env, stdout=subprocess.PIPE, text=True, timeout=COMMAND_S, check=True).stdout

    def boot(self, stack, number, package):
        address, name, disk = [*ADDRESSES, SPARE][number], [*NAMES, SPARE_NAME][number], self.directory / f"disk{number}"
        disk.mkdir()
        unshare = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        host = stack.enter_context(spawned([*unshare, "sh", "-c", BOOT, "boot", name, STAND_INS, package], cwd=disk, stdout=subprocess.PIPE))
        if host.stdout.readline() != b"booted\n":
            raise Unavailable("the hosts need overlay mounts")
        for alias in address, name:
            (self.directory / f"{alias}.pid").write_text(str(host.pid))
        self.shell(f"ip link add host{number} master lan up type veth peer name eth0 netns {host.pid}")
        stack.callback(self.shell, f"ip link delete host{number}")
        self.at(address, f"ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0")
        self.at(address, "dpkg --no-triggers --force-unsafe-io --install /var/raftcache.deb")


@contextmanager
def network(directory, package):
    NAMESPACES.require()
    if Path("/etc/raftcache").exists():
        raise Unavailable("the hosts would inherit this machine's /etc/raftcache")
    made = Network(directory)
    lines = [f"{address} {name}\n" for address, name in zip([*ADDRESSES, SPARE], [*NAMES, SPARE_NAME], strict=True)]
    (directory / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))
    with ExitStack() as stack:
        made.shell("ip link add lan up type bridge; ip address add 10.77.0.100/24 dev lan")
        stack.callback(made.shell, "ip link delete lan")
        made.shell("mount --bind hosts /etc/hosts")
        stack.callback(made.shell, "umount /etc/hosts")
        for number in range(len(ADDRESSES) + 1):
            made.boot(stack, number, package)
        # The operator runs the packaged program too.
        (directory / "bin").symlink_to("disk0/usr/bin")
        try:
            yield made
        except Exception:
            for address in ADDRESSES:
                print(f"== {address}\n{made.at(address, 'tail -n 20 /var/log/raftcache.log || true')}", file=sys.stderr)
            raise
