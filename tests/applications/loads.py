"""Bursts from raw sockets. Each function sends one, checks the data afterwards, and returns a tally."""

import asyncio
import random
import time
import zlib
from collections import Counter

import redis
from failover.wire import HOST
from tally import Tally

from benches.compare.raw_client import connected, encode
from benches.local_cluster import PATIENCE_S

# Stands for the client's number in a pipeline that is encoded once. It has that number's length.
CLIENT = b"@@@@@"
GO_REDIS_RETRIES = 3
GO_REDIS_RETRIED = (b"-TRYAGAIN ", b"-CLUSTERDOWN ", b"-LOADING ")


def own(template, number):
    return template.replace(CLIENT, b"%05d" % number)


def inspector(port):
    return redis.Redis(HOST, port, socket_timeout=PATIENCE_S)


def at_once(tally, ports, count, work):
    """Runs `work(client, number)` on `count` connections. The result of one that fails is None."""
    # Only ends a run that hangs.
    limit_s = 4 * PATIENCE_S + count

    async def one(client, number):
        started = time.monotonic()
        try:
            return await asyncio.wait_for(work(client, number), limit_s)
        except OSError as error:
            tally.fail(error)
        finally:
            tally.waited(time.monotonic() - started)

    async def run(clients):
        return await asyncio.gather(*map(one, clients, range(count)))

    with connected(ports, count) as clients:
        return asyncio.run(run(clients))


async def send_once(client, commands, count):
    return await client.exchange(commands, count)


async def send_as_go_redis(client, commands, count):
    """go-redis 9 judges a pipeline by its first reply, and sends all of it again after a backoff."""
    replies = await client.exchange(commands, count)
    for attempt in range(1, GO_REDIS_RETRIES + 1):
        if not replies.startswith(GO_REDIS_RETRIED):
            break
        await asyncio.sleep(0.008 * (1 + random.random() * 2**attempt))
        replies = await client.exchange(commands, count)
    return replies


def write(tally, ports, clients, commands, send=send_once):
    """Yields each client's number, and for each of its commands whether it was acknowledged."""
    template = b"".join(commands)
    results = at_once(tally, ports, clients, lambda client, number: send(client, own(template, number), len(commands)))
    for number, replies in enumerate(results):
        lines = (replies or b"").splitlines()
        for text, count in Counter(line for line in lines if line.startswith(b"-")).items():
            tally.fail(text[1:].decode(), count)
        acknowledged = [not line.startswith(b"-") for line in lines] or [False] * len(commands)
        tally.acknowledged += sum(acknowledged)
        yield number, acknowledged


def write_ones(tally, ports, clients, keys, commands, send):
    """Each command leaves 1 in its key."""
    with inspector(ports[0]) as server:
        for number, acknowledged in write(tally, ports, clients, commands, send):
            for is_acknowledged, value in zip(acknowledged, server.mget(own(b" ".join(keys), number).split()), strict=True):
                tally.compare(is_acknowledged, int(value or 0))
    return tally


def sets(ports, clients, length):
    keys = [b"set:%s:%d" % (CLIENT, at) for at in range(length)]
    commands = [encode(b"SET", key, b"1") for key in keys]
    return write_ones(Tally(f"{clients} x {length} SET"), ports, clients, keys, commands, send_once)


def increments(ports, clients, length):
    keys = [b"count:%s:%d" % (CLIENT, at) for at in range(length)]
    commands = [encode(b"INCR", key) for key in keys]
    return write_ones(Tally(f"{clients} x {length} INCR"), ports, clients, keys, commands, send_as_go_redis)


def pushes(ports, clients, length, value_bytes):
    """A hole in a list counts as a lost write, even if its command was refused."""
    tally, key = Tally(f"{clients} x {length} RPUSH"), b"list:" + CLIENT
    values = [b"%0*d" % (value_bytes, at) for at in range(length)]
    with inspector(ports[0]) as server:
        for number, acknowledged in write(tally, ports, clients, [encode(b"RPUSH", key, value) for value in values]):
            stored = server.lrange(own(key, number), 0, -1)
            if stored == values:
                continue
            counts, last = Counter(stored), max(stored, default=b"")
            for is_acknowledged, value in zip(acknowledged, values, strict=True):
                tally.compare(is_acknowledged or value < last, counts[value])
            if stored != sorted(stored):
                tally.fail("a list is out of order")
    return tally


def reads(ports, clients, length, value_bytes, tags):
    """For each hash tag in turn, all clients read one value."""
    tally = Tally(f"{clients} x {length} GET")
    for tag in tags:
        # Long, so that the sockets' buffers cannot hold a long pipeline.
        key = f"{{{tag}}}".ljust(64, "x").encode()
        read_value(tally, ports, clients, length, key, random.randbytes(value_bytes))
    return tally


def count_read(tally, reply, expected):
    """Both are results of `RawClient.checksum`."""
    if reply == expected:
        tally.acknowledged += 1
    elif isinstance(reply, bytes) and reply.startswith(b"-"):
        tally.fail(reply[1:].decode())
    else:
        tally.lost += 1


def read_value(tally, ports, clients, length, key, value):
    commands, expected = encode(b"GET", key) * length, zlib.crc32(value)
    with inspector(ports[0]) as server:
        server.set(key, value)

    async def read(client, _number):
        await client.send(commands)
        for _ in range(length):
            count_read(tally, await client.checksum(), expected)

    at_once(tally, ports, clients, read)
