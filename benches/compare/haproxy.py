"""HAProxy on loopback, in front of a cluster."""

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from . import machine
from .clusters import Cluster, Raftcache
from .protocols import resp

# Debian installs it outside the PATH of other users than root.
PROGRAM = shutil.which("haproxy") or "/usr/sbin/haproxy"
SHIPPED = machine.ROOT / "deploy/haproxy.cfg"
# The ports in that file: its own, and those of `make start-cluster`.
SHIPPED_BIND = 6380
SHIPPED_NODES = {"resp_sentinel": (27101, 27102, 27103), "http": (8081, 8083, 8085)}
PLAIN = """defaults
    mode tcp
    timeout connect 5s
    timeout client 1h
    timeout server 1h
listen redis
    bind 127.0.0.1:{port}
    balance roundrobin
"""


def version() -> str:
    return str(machine.output(PROGRAM, "-v").split()[2].partition("-")[0])


class Haproxy(Cluster):  # type: ignore[misc]  # clusters.py has no types.
    name = "HAProxy"
    size = 1

    def __init__(self, parent: Path, port: int, configuration: str) -> None:
        super().__init__(parent)
        self.port, self.configuration = port, configuration

    @classmethod
    def spreading(cls, parent: Path, ports: Sequence[int]) -> "Haproxy":
        """Gives new connections to these ports in turn."""
        (port,) = machine.free_ports(1)
        servers = "".join(f"    server node{target} 127.0.0.1:{target}\n" for target in ports)
        return cls(parent, port, PLAIN.format(port=port) + servers)

    @classmethod
    def to_master(cls, cluster: Raftcache) -> "Haproxy":
        """The shipped file, with the ports of a cluster that `has_sentinels`."""
        (port,) = machine.free_ports(1)
        ports = {SHIPPED_BIND: port}
        for listener, shipped in SHIPPED_NODES.items():
            ports.update(zip(shipped, cluster.ports[listener], strict=True))
        text = re.sub(r"#.*", "", SHIPPED.read_text())
        address = re.compile(r"(127\.0\.0\.1:|\bport )(\d+)")
        if {int(found[2]) for found in address.finditer(text)} != set(ports):
            raise RuntimeError(f"{SHIPPED} has other ports than {__file__} replaces")
        return cls(cluster.parent, port, address.sub(lambda found: f"{found[1]}{ports[int(found[2])]}", text))

    def command(self, node: int) -> list[object]:
        file = self.directory / "haproxy.cfg"
        file.write_text(self.configuration)
        return [PROGRAM, "-db", "-f", file]

    def ready(self) -> bool:
        return bool(resp(self.port, "PING") == "PONG")

    def describe(self) -> str:
        return f"{self.name} {version()}"
