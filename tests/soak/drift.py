"""Values drift in size and type on a cache that is never full. Nothing may be evicted or refused, and the memory must follow the data."""

import itertools
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from benches.local_cluster import PATIENCE_S, Node
from tests.libraries.failover.wire import Connection, ErrorReply, info_fields
from tests.soak import levels
from tests.soak.client import Command, encode
from tests.soak.cluster import SoakCluster
from tests.soak.levels import Check
from tests.soak.samples import MIB, metric_sums, resources

FULL_SHARE = 0.85
# Of so many keys that were written together, one stays.
GROUP_KEYS = 16
PIPELINE_BYTES = 1 << 20
SETTLE_S = 60


@dataclass(frozen=True)
class Wave:
    """Fills the cache with one kind of value, and deletes most of it."""

    element_bytes: int
    # The command that writes these elements to a key.
    write: Callable[[str, list[str]], Command]
    elements_per_write: int = 1
    writes_per_key: int = 1


def strings(size: int) -> Wave:
    return Wave(size, lambda key, values: ("SET", key, *values))


def pairs(values: list[str], name: Callable[[str], str]) -> Iterator[str]:
    return itertools.chain.from_iterable((name(value), value) for value in values)


# The waves of a drift follow each other without a pause.
DRIFTS = {
    "sizes": [strings(size) for size in (12_000, 16_000, 20_000, 28_000)],
    "types": [
        strings(600),
        Wave(1_000, lambda key, values: ("HSET", key, *pairs(values, lambda value: value[:12])), 4, 16),
        Wave(200, lambda key, values: ("RPUSH", key, *values), 32, 16),
        Wave(400, lambda key, values: ("ZADD", key, *pairs(values, lambda value: value[:12])), 16, 16),
        Wave(2_500, lambda key, values: ("SADD", key, *values), 2, 16),
        Wave(5_000, lambda key, values: ("XADD", key, "*", "field", *values), 1, 8),
        Wave(40_000, lambda key, values: ("JSON.SET", key, "$", json.dumps(values))),
        strings(150_000),
    ],
}


class Writer:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.numbers = itertools.count()
        self.kept_keys = 0

    def send(self, commands: list[Command]) -> None:
        self.connection.socket.sendall(encode(*commands))
        for _ in commands:
            reply = self.connection.read()
            assert not isinstance(reply, ErrorReply), f"refused below maxmemory: {reply}"

    def data_bytes(self) -> int:
        return int(info_fields(self.connection.ask("INFO memory"))["used_memory"])

    def group(self, wave: Wave) -> tuple[list[str], list[Command]]:
        """Its keys take turns, so that they share the allocator's pages."""
        keys = [f"drift:{next(self.numbers)}" for _ in range(GROUP_KEYS)]
        commands = []
        for key in keys * wave.writes_per_key:
            values = [f"{next(self.numbers):012}".ljust(wave.element_bytes, "x") for _ in range(wave.elements_per_write)]
            commands.append(wave.write(key, values))
        return keys, commands

    def run(self, wave: Wave, full_bytes: float) -> None:
        group_bytes = GROUP_KEYS * wave.writes_per_key * wave.elements_per_write * wave.element_bytes
        doomed: list[str] = []
        while self.data_bytes() < full_bytes:
            groups = [self.group(wave) for _ in range(1 + PIPELINE_BYTES // group_bytes)]
            self.send([command for _, commands in groups for command in commands])
            doomed += [key for keys, _ in groups for key in keys[1:]]
            self.kept_keys += len(groups)
            assert self.kept_keys + len(doomed) == self.connection.ask("DBSIZE"), "keys were evicted below maxmemory"
        for first in range(0, len(doomed), 500):
            self.send([("DEL", key) for key in doomed[first : first + 500]])


def memory_mib(node: Node) -> float:
    assert node.process, f"node {node.number} does not run"
    return resources(node.process.pid, node.data)["memory_mib"]


def settled(node: Node, empty_mib: float, since: float) -> Check:
    """Waits for the check to pass, until `SETTLE_S` after the drift."""
    while True:
        sums = metric_sums(node)
        check = levels.follows_data(memory_mib(node) - empty_mib, sums["shard_bytes"] / MIB)
        waited_s = time.monotonic() - since
        if check.passed or waited_s >= SETTLE_S:
            parts = f"logs {sums['shard_log_bytes'] / MIB:.0f} MiB, fragmented {sums['memory_fragmented_bytes'] / MIB:.0f} MiB"
            return Check(check.passed, f"node {node.number} after {waited_s:.0f} s: {check.text}; {parts}")
        time.sleep(1)


def drift(cluster: SoakCluster, size_mib: int) -> Iterator[Check]:
    # The least that the manual asks for.
    cluster.settings["memory.process_max"] = f"{2 * size_mib + 128}MiB"
    cluster.start_missing()
    cluster.wait_ready()
    empty_mib = [memory_mib(node) for node in cluster.nodes]
    with Connection(cluster.spared.port["resp"], PATIENCE_S) as connection:
        writer = Writer(connection)
        for name, waves in DRIFTS.items():
            for wave in waves:
                writer.run(wave, FULL_SHARE * size_mib * MIB)
            ended = time.monotonic()
            for node, empty in zip(cluster.nodes, empty_mib, strict=True):
                check = settled(node, empty, ended)
                yield Check(check.passed, f"drift of {name}, {check.text}")
        keys = connection.ask("DBSIZE")
    evictions = sum(metric_sums(node).get("cache_evictions_total", 0) for node in cluster.nodes)
    yield Check(keys == writer.kept_keys and evictions == 0, f"{keys} of {writer.kept_keys} kept keys, {evictions:.0f} evictions")
    yield from cluster.final_checks()
