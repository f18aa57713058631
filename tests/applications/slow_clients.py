"""Clients move large values over slow links. They must finish, and bystanders of any size must not wait for them."""

import asyncio
import random
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import loads
from clients.counters import NodeRedis, PhpRedis
from clients.values import Getter, NewcomerGetter, Setter
from tally import Tally

from benches.compare.raw_client import RawClient, encode

# Longer than `clients.stall_timeout`.
LENGTH_S = 25
# The links stay slow while the bystanders end their last requests. Then they are fast, so that the values need no minutes.
LINGER_S = 2
# The clients begin during this share of the time. If all began at once, any server would spend seconds on filling their sockets.
RAMP_SHARE = 0.2
READ_BYTES = 10_000_000
# With those of the bystanders, so many values nearly fill a node of 512 MiB.
SMALL_NODE_VALUES = 10
# A node has one budget for commands of up to 4 MiB, and another for larger ones.
SENT_BYTES = (3_000_000, 10_000_000)
SEGMENT_BYTES = 1 << 14
BYSTANDER_BYTES = (100, 100_000, 1_000_000)


class SlowLink(RawClient):
    """Moves `rate` bytes a second until the time `fast_at`. It never pauses for long."""

    def __init__(self, client, rate, fast_at):
        super().__init__(client.socket)
        self.rate, self.fast_at = rate, fast_at

    def is_slow(self):
        return time.monotonic() < self.fast_at

    async def send(self, commands):
        left = memoryview(commands)
        while len(left) > SEGMENT_BYTES and self.is_slow():
            await super().send(left[:SEGMENT_BYTES])
            left = left[SEGMENT_BYTES:]
            await asyncio.sleep(SEGMENT_BYTES / self.rate)
        await super().send(left)

    async def _receive(self):
        chunk = await super()._receive()
        if self.is_slow():
            await asyncio.sleep(len(chunk) / self.rate)
        return chunk


def beside_bystanders(stage, tally, clients, rate, requests, more_bystanders=()):
    """Each client repeats one of `requests`, which are functions of its link."""
    sized = [partial(kind, size_bytes=size_bytes) for size_bytes in BYSTANDER_BYTES for kind in (Getter, Setter)]
    bystanders = [stage.start(kind, node) for node in stage.nodes for kind in (PhpRedis, NodeRedis, *sized)]
    bystanders += [stage.start(kind, stage.nodes[0]) for kind in more_bystanders]
    length_s = max(stage.lengths_s, default=LENGTH_S)

    async def repeat(fast_at, client, number):
        link = SlowLink(client, rate, fast_at)
        # Clients take the ports in turn, and each port must get every request.
        request = requests[number // len(stage.ports) % len(requests)]
        await asyncio.sleep(RAMP_SHARE * length_s * number / clients)
        while link.is_slow():
            await request(link)

    with ThreadPoolExecutor(1) as pool, stage.traffic(*bystanders) as traffic:
        traffic.compare_waits()
        stage.tallies.append(tally)
        load = pool.submit(loads.at_once, tally, stage.ports, clients, partial(repeat, time.monotonic() + length_s + LINGER_S))
        time.sleep(length_s)
    load.result()


def read_slowly(stage, clients, rate, values, more_bystanders=()):
    clients *= stage.scale
    tally = Tally(f"{clients} x GET, {rate // 1000} KB/s")
    with loads.inspector(stage.ports[0]) as server:
        for key, value in values.items():
            server.set(key, value)

    async def read(key, expected, link):
        await link.send(encode(b"GET", key))
        loads.count_read(tally, await link.checksum(), expected)

    requests = [partial(read, key, zlib.crc32(value)) for key, value in values.items()]
    beside_bystanders(stage, tally, clients, rate, requests, more_bystanders)


def readers(clients, rate, stage):
    keys = [f"{{{tag}}}large".encode() for tag in stage.servers.near_and_far_keys()]
    read_slowly(stage, clients, rate, dict.fromkeys(keys, random.randbytes(READ_BYTES)))


def mixed_readers(clients, rate, stage):
    """The values are spread evenly, so that no shard evicts one."""
    count = SMALL_NODE_VALUES if "memory.process_max" in stage.servers.settings else clients
    tags = stage.servers.key_of_each_shard() if stage.servers.has_shards else ["near"]
    values = {f"{{{tags[at % len(tags)]}}}{at}".encode(): random.randbytes(READ_BYTES) for at in range(count)}
    read_slowly(stage, clients, rate, values, [partial(NewcomerGetter, size_bytes=READ_BYTES)])


def senders(clients, rate, stage):
    """They share a few keys, so that the data fits a small node."""
    clients *= stage.scale
    tally, tags = Tally(f"{clients} x SET, {rate // 1000} KB/s"), stage.servers.near_and_far_keys()
    values = {f"{{{tag}}}{size_bytes}".encode(): random.randbytes(size_bytes) for tag in tags for size_bytes in SENT_BYTES}
    written = set()

    async def write(key, command, link):
        reply = await link.exchange(command, 1)
        if reply == b"+OK\r\n":
            tally.acknowledged += 1
            written.add(key)
        else:
            tally.fail(reply[1:].decode())

    beside_bystanders(stage, tally, clients, rate, [partial(write, key, encode(b"SET", key, value)) for key, value in values.items()])
    with loads.inspector(stage.ports[0]) as server:
        tally.lost = sum(server.get(key) != values[key] for key in written)


SCENARIOS = {
    "slow-readers": partial(readers, 32, 400_000),
    "steady-readers": partial(readers, 16, 100_000),
    "mixed-readers": partial(mixed_readers, 32, 400_000),
    "slow-senders": partial(senders, 32, 100_000),
}
