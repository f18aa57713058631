"""Memory and CPU time of each codec, for JSON documents of 2 to 16 KiB and for random bytes.

Usage: python3 benches/compression_cost.py BINARY

Fails if the documents take more than 0.4 of their memory with zstd.
"""

import json
import os
import random
import socket
import sys
import time
import uuid
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from collection_costs import SETTLE_S, resident_mib
from local_cluster import LocalCluster, running

VALUES = 20_000
DEPTH = 8
ZSTD_MEMORY_MAX = 0.4


def documents() -> Iterator[bytes]:
    """Lists of orders, with random ids, times, prices and words."""
    rng = random.Random(1)
    words = ["".join(rng.choices("abcdefghiklmnoprstuvw", k=rng.randint(3, 9))) for _ in range(2_000)]

    def order() -> dict[str, object]:
        return {
            "id": str(uuid.UUID(int=rng.getrandbits(128))),
            "created_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(1_750_000_000 + rng.randrange(10**7))),
            "status": rng.choice(["pending", "paid", "shipped", "delivered"]),
            "customer": {"id": rng.randrange(10**6), "email": f"{rng.choice(words)}@example.org", "verified": rng.random() < 0.8},
            "items": [
                {"title": " ".join(rng.choices(words, k=2)), "quantity": rng.randint(1, 5), "price": rng.randrange(10_000) / 100}
                for _ in range(rng.randint(1, 3))
            ],
            "currency": rng.choice(["EUR", "USD"]),
        }

    while True:
        document = json.dumps([order() for _ in range(rng.randint(6, 56))], separators=(",", ":")).encode()
        if 2 << 10 <= len(document) <= 16 << 10:
            yield document


def replies(cluster: LocalCluster, commands: Iterable[tuple[bytes, ...]]) -> Iterator[bytes]:
    rest = iter(commands)
    with socket.create_connection(("127.0.0.1", cluster.ports["resp"][0]), timeout=30) as connection, connection.makefile("rb") as stream:
        while pipeline := list(islice(rest, DEPTH)):
            encoded = (b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words) for words in pipeline)
            connection.sendall(b"".join(encoded))
            for _ in pipeline:
                line = stream.readline()
                if not line or line.startswith((b"-", b"$-")):
                    raise RuntimeError(line)
                yield stream.read(int(line[1:]) + 2)[:-2] if line.startswith(b"$") else line[1:-2]


def cpu_s(cluster: LocalCluster) -> float:
    stats = (Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split() for process in cluster.processes)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def cpu_us_each(cluster: LocalCluster, commands: Iterable[tuple[bytes, ...]], expected: list[bytes]) -> float:
    before = cpu_s(cluster)
    if any(reply != wanted for reply, wanted in zip(replies(cluster, commands), expected, strict=True)):
        raise RuntimeError("a reply is wrong")
    return (cpu_s(cluster) - before) * 1e6 / len(expected)


def measure(binary: str, codec: str, values: list[bytes]) -> tuple[int, float, float, float]:
    """Returns the logical size, the growth of memory, and the CPU time of a write and of a read."""
    keys = [b"document:%d" % number for number in range(len(values))]
    with running(binary, (f"cache.compression={codec}", "cluster.shards=3", "cluster.shard_size_max=128MiB")) as cluster:
        before = sum(resident_mib(process.pid) for process in cluster.processes)
        write_us = cpu_us_each(cluster, ((b"SET", *pair) for pair in zip(keys, values, strict=True)), [b"OK"] * len(keys))
        read_us = cpu_us_each(cluster, ((b"GET", key) for key in keys), values)
        logical = sum(map(int, replies(cluster, ((b"MEMORY", b"USAGE", key) for key in keys))))
        time.sleep(SETTLE_S)
        return logical, sum(resident_mib(process.pid) for process in cluster.processes) - before, write_us, read_us


def main(binary: str) -> None:
    texts, shares = list(islice(documents(), VALUES)), {}
    print("| data | codec | logical size | memory | CPU per write | CPU per read |\n|" + " --- |" * 6)
    for name, values in (("JSON", texts), ("random", [os.urandom(len(text)) for text in texts])):
        results = {codec: measure(binary, codec, values) for codec in ("off", "lz4", "zstd")}
        plain_logical, plain_memory, _, _ = results["off"]
        for codec, (logical, memory, write_us, read_us) in results.items():
            shares[name, codec] = share = memory / plain_memory
            print(f"| {name} | `{codec}` | {logical / plain_logical:.2f} | {share:.2f} | {write_us:.0f} µs | {read_us:.0f} µs |")
    if shares["JSON", "zstd"] > ZSTD_MEMORY_MAX:
        sys.exit(f"with zstd, the documents take more than {ZSTD_MEMORY_MAX} of their memory")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
