"""The test's own network and mount namespaces, in which a node can lose its link or its free space.

Each node runs under its own group id, by which nftables knows its connections.
"""

import ctypes
import shutil
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from programs import Unavailable

CLONE_NEWNET, CLONE_NEWNS = 0x4000_0000, 0x2_0000
DISK_BYTES = 16 << 30
FIRST_GROUP = 61_000
# States in /proc/net/tcp.
FIN_WAIT1, CLOSE_WAIT = "04", "08"


class Namespaces:
    is_own = False

    def isolate(self):
        """Holds for the threads and processes that start afterwards. Does nothing where the system does not allow it."""
        probe = ["unshare", "--net", "--mount", "setpriv", f"--regid={FIRST_GROUP}", "--keep-groups", "nft", "add table ip probe"]
        if not all(map(shutil.which, ("unshare", "ip"))) or subprocess.run(probe, capture_output=True, check=False).returncode:
            return
        self.is_own = ctypes.CDLL(None).unshare(CLONE_NEWNET | CLONE_NEWNS) == 0
        if self.is_own:
            subprocess.run(["mount", "--make-rprivate", "/"], check=True)
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    def require(self):
        if not self.is_own:
            raise Unavailable("own namespaces need root, iproute2 and nftables")

    def nft(self, *commands):
        self.require()
        subprocess.run(["nft", "; ".join(commands)], check=True)

    def attach(self, node):
        """Marks the connections from and to `node`. Returns the prefix of its command line."""
        if not self.is_own:
            return []
        chain, group = f"ip test node{node.number}", FIRST_GROUP + node.number
        mark = f"ct mark set ct mark or {1 << node.number}"
        self.nft(
            "add table ip test",
            f"add chain {chain} {{ type filter hook output priority 0; }}",
            f"flush chain {chain}",
            f"add rule {chain} meta skgid {group} {mark}",
            f"add rule {chain} tcp dport {{ {', '.join(map(str, node.port.values()))} }} {mark}",
        )
        return [shutil.which("setpriv"), f"--regid={group}", "--keep-groups"]

    @contextmanager
    def without(self, node):
        """Drops all packets of `node`. The kernel goes on sending them again."""
        # At the input, because a sender would notice a drop at the output.
        chain = "ip test cut"
        self.nft(f"add chain {chain} {{ type filter hook input priority 0; }}", f"add rule {chain} ct mark and {1 << node.number} != 0 drop")
        try:
            yield
        finally:
            self.nft(f"flush chain {chain}")

    @contextmanager
    def own_disk(self, node):
        """Puts the node's data on a tmpfs, whose size can change."""
        self.require()
        node.data.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "tmpfs", node.data], check=True)
        try:
            yield
        finally:
            subprocess.run(["umount", "--lazy", node.data], check=True)

    def resize(self, node, size_bytes):
        self.require()
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", node.data], capture_output=True, check=True)


def tcp_sockets():
    return [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]


def local_ports(pid):
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        # The process may have closed it meanwhile.
        with suppress(FileNotFoundError):
            files.add(str(descriptor.readlink()))
    return {int(row[1][-4:], 16) for row in tcp_sockets() if f"socket:[{row[9]}]" in files}


def abandoned_connections(ports):
    """Those that a client has closed, while its kernel still sends or the server has not closed its end."""
    ends = {f"{port:04X}" for port in ports}
    rows = (row[1:4] for row in tcp_sockets())
    return sum({FIN_WAIT1: remote, CLOSE_WAIT: local}.get(state, "")[-4:] in ends for local, remote, state in rows)


NAMESPACES = Namespaces()
