"""Sends requests that are small on the wire and large in effect to full caches in containers. Needs Docker on Linux.

For each memory limit, three containers with default settings are filled. Each request is then sent alone, and by twelve
clients at once, to all nodes in turn. At the end, all nodes are killed and replay their logs.
Fails if a node ends, a request that is too large has an effect, or the replicas differ.

Usage: make image && python3 benches/greedy_requests.py
"""

import argparse
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from compare.protocols import resp
from local_cluster import READY_S
from memory_limit import (
    MIB,
    NOISE,
    Containers,
    containers,
    has_equal_replicas,
    peak_mib,
)
from raw_client import RawClient, command

CLIENTS = 12
STEPS = 60
MEMBERS = 20_000
FILLER_BYTES = 100_000
PADDING = "for i = 1, ARGV[1] do redis.call('SETRANGE', KEYS[1] .. i, ARGV[2], 'x') end"
VALUES = "local v = string.rep('x', 1000000) for i = 1, 5000 do redis.call('SET', KEYS[1] .. i, v) end"
TABLE = "local t = {} for i = 1, 100000 do t[i] = string.rep('x', 1000000) .. i end"
SET = b"{set}members"

# Gives a client's commands, for the prefix of its keys.
Request = Callable[[str], list[str | list[str]]]


def multi(lines: list[str]) -> list[str | list[str]]:
    return ["MULTI", *lines, "EXEC"]


def too_large(length: int) -> dict[str, Request]:
    """Each must be refused whole. `length` is that of the longest string."""
    # Within the limit on work, which is 16 times that of a request.
    steps = range(15)
    return {
        "SETBIT in MULTI": lambda key: multi([f"SETBIT {{{key}}}{n} {8 * length} 1" for n in steps]),
        "SETRANGE in MULTI over shards": lambda key: multi([f"SETRANGE {key}{n} {length} x" for n in range(1, STEPS)]),
        "SETRANGE in a script": lambda key: [["EVAL", PADDING, "1", f"{{{key}}}", str(STEPS), str(length)]],
        "SETRANGE in a script over shards": lambda key: [["EVAL", PADDING, "1", key, str(STEPS), str(length)]],
        "SET in a script over shards": lambda key: [["EVAL", VALUES, "1", key]],
        "a table of long strings": lambda key: [["EVAL", TABLE, "1", key]],
    }


def large(length: int) -> dict[str, Request]:
    """These may succeed."""
    members = SET.decode()
    return {
        "SETRANGE": lambda key: [f"SETRANGE {key} {length} x"],
        "SETBIT in a pipeline": lambda key: [f"SETBIT {key}{n} {8 * length} 1" for n in range(3)],
        "BITOP": lambda key: [f"SETBIT {{{key}}} {8 * length} 1", f"BITOP NOT {{{key}}}not {{{key}}}"],
        "SUNIONSTORE in MULTI": lambda key: multi([f"SUNIONSTORE {{set}}{key}{n} {members}" for n in range(STEPS)]),
        "ZUNION": lambda _: [f"ZUNION {STEPS} {' '.join([members] * STEPS)}"],
        "SRANDMEMBER": lambda _: [f"SRANDMEMBER {members} -1000000000"],
    }


def read_reply(client: RawClient) -> bytes:
    """Skips a reply, and returns its first line."""
    first, left = b"", 1
    while left > 0:
        line = client.replies.readline()
        if not line:
            raise ConnectionError("the node has closed the connection")
        first, left = first or line, left - 1
        if line.startswith(b"*"):
            left += max(int(line[1:]), 0)
        elif line.startswith(b"$") and int(line[1:]) >= 0:
            client.replies.read(int(line[1:]) + 2)
    return first.strip()


def send(port: int, lines: list[str | list[str]]) -> bytes:
    """Returns the first line of the last reply."""
    client = RawClient(port)
    with client.socket, client.replies:
        client.socket.settimeout(5 * READY_S)
        words = [line.split() if isinstance(line, str) else line for line in lines]
        client.socket.sendall(b"".join(command(*map(str.encode, line)) for line in words))
        return [read_reply(client) for _ in lines][-1]


def fill(port: int, capacity: int) -> None:
    client = RawClient(port)
    for first in range(0, capacity * 5 // 4 // FILLER_BYTES, 16):
        client.socket.sendall(b"".join(command(b"SET", b"filler%d" % (first + n), NOISE[:FILLER_BYTES]) for n in range(16)))
        for _ in range(16):
            read_reply(client)


def check(cluster: Containers) -> bool:
    ports, is_sound = cluster.ports["resp"], True
    capacity = int(resp(ports[0], "CONFIG GET maxmemory")[1])
    # A node takes requests of 2/15 of its data, and values up to 64 MiB.
    length = min(capacity // MIB * 2 // 15, 64) * MIB - 4096
    # The large values are kept by default, and later requests would be refused before they allocate.
    resp(ports[0], "CONFIG SET maxmemory-policy allkeys-lru")
    fill(ports[0], capacity)
    print(f"container of {cluster.limit_mib} MiB: maxmemory is {capacity // MIB} MiB; peaks {[peak_mib(node) for node in cluster.nodes]} MiB")
    refused = too_large(length)
    for number, (name, request) in enumerate((refused | large(length)).items()):
        for clients in (1, CLIENTS):
            if name not in refused:
                # The last requests may have evicted it.
                send(ports[0], [["SADD", SET.decode(), *(f"{n:.<100}" for n in range(MEMBERS))]])
            began, keys = time.monotonic(), [f"r{number}c{clients}-{client}-" for client in range(clients)]
            with ThreadPoolExecutor(clients) as threads:
                replies = list(threads.map(send, ports * CLIENTS, map(request, keys)))
            cluster.assert_alive()
            seconds, peaks = time.monotonic() - began, [peak_mib(node) for node in cluster.nodes]
            print(f"{name}, {clients} at once: {seconds:.1f} s; peaks {peaks} MiB; {Counter(reply[:70] for reply in replies).most_common(3)}", flush=True)
            if name in refused:
                has_no_key = send(ports[0], [["EXISTS", *(f"{prefix}1" for key in keys for prefix in (key, f"{{{key}}}"))]]) == b":0"
                is_sound &= has_no_key and all(reply.startswith(b"-") for reply in replies)
    cluster.kill(0, 1, 2)
    cluster.start_again(0, 1, 2)
    for node in cluster.nodes:
        cluster.wait(f"node {node.number}", partial(node.request, "/ready"), 5 * READY_S)
    cluster.wait("equal replicas", partial(has_equal_replicas, cluster), 5 * READY_S)
    print(f"after a restart: peaks {[peak_mib(node) for node in cluster.nodes]} MiB")
    return is_sound


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", default="raftcache:local", help="from `make image`")
    parser.add_argument("--limit-mib", type=int, nargs="+", default=[256, 512, 2048])
    options = parser.parse_args()
    for limit_mib in options.limit_mib:
        with containers(options.image, limit_mib, "wal") as cluster:
            if not check(cluster):
                raise SystemExit("a request that is too large has succeeded, or has left a key")


if __name__ == "__main__":
    main()
