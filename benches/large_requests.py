"""Measures small requests beside large ones, on three nodes with six shards.

One client writes and reads a value of 64 MiB, and another runs transactions of 100,000 steps. A third sends 200 small
requests a second to the other shards, first alone. They use many connections, and their latency counts from when they
were due. Each client takes the nodes in turn.
Fails on a wrong reply, an election, or a p99 of 50 ms.

Usage: python3 benches/large_requests.py target/release/raftcache
"""

import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from itertools import cycle
from statistics import median, quantiles

from compare.fill import bulk
from local_cluster import running
from raw_client import OK, RawClient, command

RUN_S = 40
ALONE_S = 10
STEPS = 100_000
PACE_S = 0.005
# A small request waits for an earlier one only if that takes 200 ms.
SENDERS = 40
P99_MAX_MS = 50


def repeat(ports: list[int], exchanges: list[tuple[bytes, bytes]], seconds: float = RUN_S, pace_s: float = 0, began: float = 0) -> list[float]:
    """Returns the milliseconds of each exchange."""
    clients, began = [RawClient(port) for port in ports], began or time.monotonic()
    times: list[float] = []
    for client, exchange in cycle([(client, exchange) for client in clients for exchange in exchanges]):
        due = began + pace_s * len(times) if pace_s else time.monotonic()
        if time.monotonic() > began + seconds:
            break
        time.sleep(max(due - time.monotonic(), 0))
        client.expect(*exchange)
        times.append(1000 * (time.monotonic() - due))
    return times


def set_and_get(key: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    return [(command(b"SET", key, value), OK), (command(b"GET", key), bulk(value))]


def small_requests(ports: list[int], keys: list[bytes], seconds: float) -> list[float]:
    began = time.monotonic() + 1

    def send(sender: int) -> list[float]:
        port, key = sender % len(ports), sender % len(keys)
        exchanges = [exchange for each in keys[key:] + keys[:key] for exchange in set_and_get(each, b"value")]
        return repeat(ports[port:] + ports[:port], exchanges, seconds - 1, SENDERS * PACE_S, began + sender * PACE_S)

    with ThreadPoolExecutor(SENDERS) as threads:
        return [ms for times in threads.map(send, range(SENDERS)) for ms in times]


def values(ports: list[int], key: bytes) -> list[float]:
    return repeat(ports, set_and_get(key, os.urandom(64 << 20)))


def transactions(ports: list[int], tag: bytes) -> list[float]:
    steps = b"".join(command(b"SET", b"{%b}%d" % (tag, step), b"value") for step in range(STEPS))
    replies = OK + b"+QUEUED\r\n" * STEPS + b"*%d\r\n" % STEPS + OK * STEPS
    return repeat(ports, [(command(b"MULTI") + steps + command(b"EXEC"), replies)])


def main(binary: str) -> None:
    with running(binary) as cluster, ProcessPoolExecutor(2) as pool:
        first, second, *others = map(str.encode, cluster.key_of_each_shard())
        ports, terms = cluster.ports["resp"], cluster.nodes[0].metrics("shard_term")
        alone = small_requests(ports, others, ALONE_S)
        print(f"small alone: {len(alone)} requests, p50 {median(alone):.1f} ms, p99 {quantiles(alone, n=100)[-1]:.1f} ms", flush=True)
        large, long = pool.submit(values, ports, first), pool.submit(transactions, ports, second)
        small = small_requests(ports, others, RUN_S)
        rows = {"SET of 64 MiB": large.result()[::2], "GET of 64 MiB": large.result()[1::2], "transaction": long.result(), "small": small}
        for name, times in rows.items():
            print(f"{name}: {len(times)} requests, p50 {median(times):.1f} ms, longest {max(times):.0f} ms")
        p99 = quantiles(small, n=100)[-1]
        elections = sum(cluster.nodes[0].metrics("shard_term").values()) - sum(terms.values())
        print(f"small: p99 {p99:.1f} ms; {elections:.0f} new terms")
    sys.exit(elections > 0 or p99 >= P99_MAX_MS)


if __name__ == "__main__":
    main(sys.argv[1])
