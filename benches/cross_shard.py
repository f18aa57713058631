"""What transactions, scripts and multi-key commands cost over several shards. Takes about three minutes.

Usage: python3 benches/cross_shard.py target/release/raftcache. Needs redis-cli and redis-benchmark.
"""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from local_cluster import PATIENCE_S, LocalCluster, Node, output, running
from raw_client import OK, RawClient, command

ROUNDS = 3
TURN_S = 1.5
# Otherwise leaders would move to the clients' node during some rows, and in only one of two compared clusters.
FIXED_LEADERS = "cluster.spread_by_load=false"
# The shape of a queue library's script: ten calls on seven keys, one of them undeclared.
QUEUE_SCRIPT = """
local id = redis.call('INCR', KEYS[1])
local job = ARGV[1] .. id
redis.call('HEXISTS', KEYS[2], 'paused')
redis.call('HSET', job, 'name', 'mail', 'data', string.rep('x', 100))
redis.call('LPUSH', KEYS[3], id)
redis.call('ZADD', KEYS[4], 0, 'marker')
redis.call('RPOPLPUSH', KEYS[3], KEYS[5])
redis.call('HGETALL', job)
redis.call('LREM', KEYS[5], -1, id)
redis.call('HINCRBY', KEYS[6], 'completed', 1)
return redis.call('DEL', job)"""
TEN_KEYS = ["key:__rand_int__"] * 10
MSET = ["MSET", *(word for key in TEN_KEYS for word in (key, "value"))]
# In this order, MGET finds its keys.
COMPARED = {
    "MSET of 10 keys": MSET,
    "MGET of 10 keys": ["MGET", *TEN_KEYS],
    "DEL of 10 keys": ["DEL", *TEN_KEYS],
    "HSET in pipelines of 10": ["-P", "10", "HSET", "hash:__rand_int__", "field", "value"],
}

# A request, and its reply.
Exchange = tuple[bytes, bytes]
# A node, and the arguments of redis-benchmark.
Load = tuple[Node, Sequence[str]]


def coordinator_and_other(cluster: LocalCluster) -> tuple[Node, Node]:
    """The leader of the lowest shard, and the node that clients use."""
    for node in cluster.nodes:
        cluster.wait(f"node {node.number} to be ready", partial(node.request, "/ready"))
    leader = json.loads(cluster.nodes[0].request("/admin/cluster/status"))["shards"][0]["leader"]
    return cluster.nodes[leader - 1], cluster.nodes[leader % len(cluster.nodes)]


def write(key: str) -> Exchange:
    return command(b"SET", key.encode(), b"value"), OK


def transaction(keys: Sequence[str]) -> Exchange:
    request = b"".join([command(b"MULTI"), *(write(key)[0] for key in keys), command(b"EXEC")])
    return request, OK + b"+QUEUED\r\n" * len(keys) + b"*%d\r\n" % len(keys) + OK * len(keys)


def latency_ms(node: Node, exchanges: Sequence[Exchange]) -> tuple[float, float]:
    """p50 and p99 of one client."""
    client, times, ends = RawClient(node.port["resp"]), [], time.monotonic() + 2 * TURN_S
    while time.monotonic() < ends:
        for exchange in exchanges:
            began = time.monotonic()
            client.expect(*exchange)
            times.append(1000 * (time.monotonic() - began))
    return statistics.median(times), statistics.quantiles(times, n=100)[98]


def benchmark(load: Load, clients: int, requests: int) -> list[str]:
    node, args = load
    return ["redis-benchmark", "-p", str(node.port["resp"]), "-c", str(clients), "-n", str(requests), "-r", "10000", "--csv", *args]


def rate(load: Load, requests: int) -> float:
    return float(output(*benchmark(load, 64, requests)).splitlines()[-1].split('","')[1])


def rates(*loads: Load) -> list[float]:
    """The median of each load, over alternating rounds."""
    counts = [max(640, int(TURN_S * rate(load, 1920))) for load in loads]
    rounds = [[rate(load, count) for load, count in zip(loads, counts, strict=True)] for _ in range(ROUNDS)]
    return [statistics.median(side) for side in zip(*rounds, strict=True)]


@contextmanager
def constant_batches(node: Node, keys: Sequence[str]) -> Iterator[None]:
    mset = ["MSET", *(word for key in keys for word in (key, "value"))]
    with subprocess.Popen(benchmark((node, mset), 4, 10**7), stdout=subprocess.DEVNULL) as process:
        try:
            yield
            assert process.poll() is None, "the load has ended early"
        finally:
            process.kill()


def queue_load(node: Node, keys: Sequence[str], tag: str = "") -> Load:
    sha = output("redis-cli", "-p", node.port["resp"], "SCRIPT", "LOAD", QUEUE_SCRIPT).strip()
    return node, ["EVALSHA", sha, str(len(keys)), *(f"{tag}{{{key}}}:queue" for key in keys), f"{tag}job:"]


def longest_wait_s(node: Node, exchange: Exchange, ends: float) -> float:
    """The longest time between two successes of a client."""
    client, last, longest = RawClient(node.port["resp"]), time.monotonic(), 0.0
    while last < ends:
        try:
            client.expect(*exchange)
        except RuntimeError:
            if time.monotonic() > ends + PATIENCE_S:
                raise
            client = RawClient(node.port["resp"])
            continue
        last, longest = time.monotonic(), max(longest, time.monotonic() - last)
    return longest


def kill_coordinator_s(cluster: LocalCluster, exchanges: Sequence[Exchange]) -> float:
    (coordinator, node), ends = coordinator_and_other(cluster), time.monotonic() + 3
    with ThreadPoolExecutor(len(exchanges)) as pool:
        waits = [pool.submit(longest_wait_s, node, exchange, ends) for exchange in exchanges]
        # A restarted node does not vote at once.
        time.sleep(2.5)
        coordinator.kill()
    cluster.launch(coordinator)
    return max(wait.result() for wait in waits)


def measure_latency(node: Node, keys: list[str]) -> None:
    writes = [write(key) for key in keys]
    alone, alone_p99 = latency_ms(node, writes)
    two, _ = latency_ms(node, [transaction([keys[at - 1], key]) for at, key in enumerate(keys)])
    six, _ = latency_ms(node, [transaction(keys)])
    print(f"SET: p50 {alone:.2f} ms, p99 {alone_p99:.2f} ms")
    print(f"transaction over two shards: p50 {two:.2f} ms, {two / alone:.1f} times a SET")
    print(f"transaction over six shards: p50 {six:.2f} ms, {six / alone:.1f} times a SET")
    with constant_batches(node, keys):
        p50, p99 = latency_ms(node, writes)
    print(f"SET of a key of constant batches: p50 {p50:.2f} ms, p99 {p99:.2f} ms, {p99 / six:.1f} times that transaction")


def main(binary: str) -> None:
    with running(binary, [FIXED_LEADERS]) as cluster:
        keys, (_, node) = cluster.key_of_each_shard(), coordinator_and_other(cluster)
        measure_latency(node, keys)
        tagged, spread = rates(queue_load(node, keys, f"{{{keys[0]}}}"), queue_load(node, keys))
        print(f"queue script: {spread:.0f}/s, {spread / tagged:.2f} of {tagged:.0f}/s with a hash tag")
        with running(binary, [FIXED_LEADERS, "resp.cross_shard=per-shard"]) as other:
            for name, args in COMPARED.items():
                split, atomic = rates((coordinator_and_other(other)[1], args), (node, args))
                print(f"{name}: {atomic:.0f}/s, {atomic / split:.2f} of {split:.0f}/s with per-shard")
        for name, exchanges in {"SET": [write(key) for key in keys], "transaction": [transaction(keys)] * len(keys)}.items():
            waits = sorted(kill_coordinator_s(cluster, exchanges) for _ in range(ROUNDS))
            print(f"coordinator killed: the longest wait of a {name} was", ", ".join(f"{wait:.2f} s" for wait in waits))
    with running(binary, [FIXED_LEADERS, "cluster.expected_nodes=5"], count=5) as cluster:
        [remote] = rates(queue_load(coordinator_and_other(cluster)[1], cluster.key_of_each_shard()))
        print(f"queue script on five nodes: {remote:.0f}/s")


if __name__ == "__main__":
    main(sys.argv[1])
