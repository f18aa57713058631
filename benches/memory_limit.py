"""Three containers with a memory limit and no size setting take five times their capacity in writes. Needs Docker on Linux.

Values have 100 bytes to 2 MB, and do not compress. When the cache is full, node 3 is killed, and returns after a minute.
Fails if a node ends, a write is refused, the replicas differ, or the cache holds less than 90 % of `maxmemory`.
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from compare.protocols import resp
from local_cluster import LISTENERS, READY_S, LocalCluster, Node, output, unused_ports
from raw_client import OK, RawClient, command

MIB = 1 << 20
DOWN_S = 60
PIPELINE = 64
# Bytes of a value, and its weight.
SIZES = {100: 4000, 1_000: 3000, 10_000: 1000, 100_000: 100, 2_000_000: 2}
NOISE = random.Random(1).randbytes(4 * MIB)


class Container(Node):
    def kill(self) -> None:
        if self.process:
            subprocess.run(["docker", "rm", "--force", "--volumes", name_of(self)], capture_output=True, check=False)
        super().kill()


def name_of(node: Node) -> str:
    return f"{node.data.parent.name}-{node.number}"


class Containers(LocalCluster):
    """`binary` is the image."""

    limit_mib = 0

    def program(self, node: Node) -> list[str | Path]:
        node.data.mkdir(exist_ok=True)
        flags = [f"--name={name_of(node)}", f"--user={os.getuid()}", f"--volume={node.data}:{node.data}"]
        flags += [f"--{flag}={self.limit_mib}m" for flag in ("memory", "memory-swap")]
        return [shutil.which("docker") or "docker", "run", "--pull=never", "--network=host", *flags, self.binary]


def peak_mib(node: Node) -> int:
    pid = output("docker", "inspect", "--format={{.State.Pid}}", name_of(node)).strip()
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


def has_equal_replicas(cluster: LocalCluster) -> bool:
    statuses = [json.loads(node.request("/status"))["status"] for node in cluster.nodes]
    digests = [sorted(replica["digest"] for replica in status["replicas"]) for status in statuses]
    return digests.count(digests[0]) == len(digests)


@contextmanager
def containers(image: str, limit_mib: int, durability: str) -> Iterator[Containers]:
    """Three ready nodes with default settings."""
    directory, ports = Path(tempfile.mkdtemp(prefix="raftcache-limit-")), unused_ports()
    nodes: list[Node] = [Container(number, ports, directory, LISTENERS) for number in (1, 2, 3)]
    cluster = Containers(image, nodes, [f"--durability={durability}"], isolated=True)
    cluster.limit_mib, cluster.defaults = limit_mib, {}
    print(f"after a failure, logs and data stay in {directory}")
    try:
        for node in nodes:
            cluster.launch(node)
        for node in nodes:
            cluster.wait(f"node {node.number}", partial(node.request, "/ready"), READY_S)
        yield cluster
    finally:
        cluster.stop()
    shutil.rmtree(directory)


def check(cluster: Containers) -> bool:
    entry, _, returning = cluster.nodes
    capacity = int(resp(entry.port["resp"], "CONFIG GET maxmemory")[1])
    client, chance, replies = RawClient(entry.port["resp"]), random.Random(1), Counter[bytes]()

    def write(phase: str, capacities: float, seconds: int = 0) -> float:
        written, began = 0, time.monotonic()
        while written < capacities * capacity or time.monotonic() < began + seconds:
            sizes = [chance.randint(size // 2, size) for size in chance.choices(list(SIZES), list(SIZES.values()), k=PIPELINE)]
            client.socket.sendall(b"".join(command(b"SET", b"%d" % chance.getrandbits(60), NOISE[size : 2 * size]) for size in sizes))
            replies.update(client.replies.readline() for _ in sizes)
            written += sum(sizes)
            cluster.assert_alive()
        held = sum(entry.metrics("shard_bytes").values())
        peaks = [peak_mib(node) for node in cluster.nodes if node.process]
        print(f"{phase}: {written // MIB} MiB in {time.monotonic() - began:.0f} s; holds {held / MIB:.0f} MiB; peaks {peaks} MiB", flush=True)
        return held

    print(f"maxmemory is {capacity // MIB} MiB")
    write("fill", 1.5)
    returning.kill()
    write("node 3 is down", 1.5, DOWN_S)
    cluster.launch(returning)
    write("node 3 returns", 2, DOWN_S // 3)
    cluster.wait("equal replicas", partial(has_equal_replicas, cluster), 2 * READY_S)
    held = write("equal replicas", 0)
    print(f"replies: {replies.most_common(5)}")
    return list(replies) == [OK] and held >= 0.9 * capacity


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", default="raftcache:local", help="from `make image`")
    parser.add_argument("--limit-mib", type=int, default=1024)
    parser.add_argument("--durability", choices=("wal", "memory"), default="wal")
    options = parser.parse_args()
    with containers(options.image, options.limit_mib, options.durability) as cluster:
        if not check(cluster):
            sys.exit(1)


if __name__ == "__main__":
    main()
