"""Three servers of Debian's ZooKeeper. They flush each write, which is their default."""

import re
import shutil
import socket
from pathlib import Path

from .. import machine
from ..clusters import Cluster
from ..protocols import TIMEOUT_S

JAR = Path("/usr/share/java/zookeeper.jar")
JAVA = ("java", "-cp", JAR)


def _serves(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection, connection.makefile("rb") as reply:
        connection.sendall(b"srvr")
        return re.search(rb"Mode: (leader|follower)", reply.read()) is not None


class ZooKeeper(Cluster):  # type: ignore[misc]  # The base class has no types.
    name = "ZooKeeper"

    def __init__(self, parent: Path) -> None:
        if not JAR.exists() or not shutil.which("java"):
            raise machine.LeftOut("ZooKeeper is not installed (apt-get install libzookeeper-java default-jre-headless)")
        super().__init__(parent)
        self.ports: list[int] = machine.free_ports(self.size)
        # Each has a port for replication and one for elections.
        self.servers = [":".join(map(str, ["127.0.0.1", *machine.free_ports(2)])) for _ in range(self.size)]

    def command(self, node: int) -> list[object]:
        data = self.directory / f"data{node}"
        data.mkdir(exist_ok=True)
        (data / "myid").write_text(str(node + 1))
        settings = {
            "tickTime": 2000, "initLimit": 10, "syncLimit": 5, "dataDir": data, "admin.enableServer": "false",
            "clientPortAddress": "127.0.0.1", "clientPort": self.ports[node],
            **{f"server.{number}": server for number, server in enumerate(self.servers, 1)},
        }
        (data / "zoo.cfg").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return [*JAVA, "org.apache.zookeeper.server.quorum.QuorumPeerMain", data / "zoo.cfg"]

    def ready(self) -> bool:
        return all(map(_serves, self.ports))

    def describe(self) -> str:
        version = re.findall(r"\d+\.\d+\.\d+", machine.output(*JAVA, "org.apache.zookeeper.version.VersionInfoMain"))[0]
        return f"ZooKeeper {version}: flushed to {machine.file_system(self.parent)}, a write waits for 2 of 3 servers"
