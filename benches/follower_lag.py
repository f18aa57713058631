"""A source of 6 shards and a follower of 4, 80 ms apart: the lag under load, then faults, a lost majority and a promotion.

Usage: python3 benches/follower_lag.py target/release/raftcache. Needs curl with HTTP/2.
"""

import json
import random
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from statistics import quantiles
from threading import Event
from typing import Any

from delay_proxy import DelayProxy, delayed
from local_cluster import READY_S, LocalCluster, bench, output, running

ROUND_TRIP_S = 0.08
LOAD = ("--op=set", "--callers=816", "--depth=16")
LOAD_S = 30
LAG_P99_MAX_S = 1.0
PROBES = [f"probe:{number}" for number in range(24)]
PROBE_PAUSE_S = 0.01
DOWN_S = 3
CUT_S = 20
SLOTS = 16_384
# By type: a command that adds, one that removes, and one that reads all.
COMMANDS = {
    "string": ("APPEND {key} {value}", "SET {key} {value}", "GET {key}"),
    "list": ("RPUSH {key} {value}", "LPOP {key}", "LRANGE {key} 0 -1"),
    "hash": ("HSET {key} {member} {value}", "HDEL {key} {member}", "HGETALL {key}"),
    "set": ("SADD {key} {value}", "SPOP {key}", "SMEMBERS {key}"),
    "zset": ("ZADD {key} {member} {value}", "ZPOPMIN {key}", "ZRANGE {key} 0 -1 WITHSCORES"),
}

Ask = Callable[[Sequence[str]], list[Any]]
Contents = dict[str, tuple[str, object, str]]
"""By key: the type, the value and the deadline."""


class ErrorReply(Exception):
    pass


@contextmanager
def connected(cluster: LocalCluster) -> Iterator[Ask]:
    """Yields a function that pipelines Redis commands to the first node. That node is never killed."""
    with socket.create_connection(("127.0.0.1", cluster.ports["resp"][0]), READY_S) as connection, connection.makefile("rb") as replies:

        def read() -> object:
            line = replies.readline().decode()
            kind, text = line[0], line[1:-2]
            if kind == "$":
                return None if text == "-1" else replies.read(int(text) + 2)[:-2].decode("latin-1")
            if kind == "*":
                return [read() for _ in range(int(text))]
            return ErrorReply(text) if kind == "-" else text

        def ask(commands: Sequence[str]) -> list[Any]:
            answers = []
            for first in range(0, len(commands), 100):
                pipeline = commands[first : first + 100]
                connection.sendall("".join(f"{command}\r\n" for command in pipeline).encode())
                answers += [read() for _ in pipeline]
            for answer in answers:
                if isinstance(answer, ErrorReply):
                    raise answer
            return answers

        yield ask


def wait_for_page(port: int, path: str, is_done: Callable[[Any], bool]) -> None:
    deadline = time.monotonic() + READY_S
    while True:
        try:
            with closing(HTTPConnection("127.0.0.1", port, timeout=READY_S)) as http:
                http.request("GET", path)
                response = http.getresponse()
                last = response.read().decode()
                if response.status == 200 and is_done(json.loads(last)):
                    return
        except ConnectionError as error:
            last = str(error)
        if time.monotonic() > deadline:
            raise TimeoutError(f"{path}: {last}")
        time.sleep(0.2)


def catch_up(follower: LocalCluster) -> None:
    # The reported lag leaves out the delay of the link.
    since = time.monotonic() + ROUND_TRIP_S
    wait_for_page(
        follower.ports["http"][0],
        "/admin/follow",
        lambda page: page["lag_ms"] is not None and page["lag_ms"] / 1000 < time.monotonic() - since,
    )


def restart(cluster: LocalCluster, *indexes: int) -> None:
    cluster.kill(*indexes)
    time.sleep(DOWN_S)
    cluster.start_again(*indexes)
    for port in reversed(cluster.ports["http"]):
        wait_for_page(port, "/ready", lambda _: True)


def lags_s(source: LocalCluster, follower: LocalCluster) -> list[float]:
    """For each probe, the time from the source's acknowledgement to the end of the first read that sees it on the follower."""
    pending: dict[str, deque[tuple[int, float]]] = {key: deque() for key in PROBES}
    lags, end = [], time.monotonic() + LOAD_S

    def write() -> None:
        with connected(source) as ask:
            for number in count(1):
                if time.monotonic() > end:
                    return
                key = PROBES[number % len(PROBES)]
                ask([f"SET {key} {number}"])
                pending[key].append((number, time.monotonic()))
                time.sleep(PROBE_PAUSE_S)

    with ThreadPoolExecutor(1) as pool, connected(follower) as ask:
        writing = pool.submit(write)
        while not writing.done() or any(pending.values()):
            assert time.monotonic() < end + READY_S, "a probe never arrived"
            for waiting, seen in zip(pending.values(), ask([f"GET {key}" for key in PROBES]), strict=True):
                while waiting and waiting[0][0] <= int(seen or 0):
                    lags.append(time.monotonic() - waiting.popleft()[1])
            time.sleep(PROBE_PAUSE_S)
        writing.result()
    return lags


def lag_is_low(binary: str, source: LocalCluster, follower: LocalCluster, rate_max: float) -> bool:
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(bench, binary, source, *LOAD, f"--rate={rate_max / 3:.0f}", seconds=LOAD_S)
        lags, rate = lags_s(source, follower), float(load.result()["operations_per_second"])
    percentiles = quantiles(lags, n=100, method="inclusive")
    print(f"{rate:,.0f} writes/s, {rate / rate_max:.2f} of the maximum")
    print(f"lag of {len(lags)} probes: p50 {percentiles[49]:.3f} s, p99 {percentiles[98]:.3f} s, maximum {max(lags):.3f} s")
    return percentiles[98] < LAG_P99_MAX_S and rate > 0.95 * rate_max / 3


def change_keys(source: LocalCluster, stop: Event) -> None:
    dice, answered, failed = random.Random(1), 0, 0

    def command() -> str:
        kind, number = dice.choice(list(COMMANDS)), dice.randrange(200)
        templates = [*COMMANDS[kind][:2], f"EXPIRE {{key}} {dice.randrange(3_600, 86_400)}", "PERSIST {key}", "DEL {key}"]
        # Wide elements give a collection its large form.
        value = str(dice.getrandbits(32)).zfill(2_000 if number % 10 == 0 else 1)
        return dice.choices(templates, [40, 10, 3, 1, 1])[0].format(key=f"{kind}:{number}", member=dice.randrange(50), value=value)

    with connected(source) as ask:
        while not stop.wait(PROBE_PAUSE_S):
            try:
                answered += len(ask([command() for _ in range(50)]))
            except ErrorReply:
                failed += 1
    print(f"during the faults: {answered:,} writes, and {failed} pipelines with an error")


def inject_faults(binary: str, source: LocalCluster, follower: LocalCluster, link: DelayProxy) -> None:
    stop = Event()
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(change_keys, source, stop)
        try:
            for cluster in (source, follower):
                restart(cluster, 1)
                output(binary, "shard", "add", 1, f"--addr={cluster.addresses('grpc')}")
            link.is_cut = True
            bench(binary, source, *LOAD, "--value-bytes=512", seconds=CUT_S)
            link.is_cut = False
            for cluster in (source, follower):
                restart(cluster, 2)
        finally:
            stop.set()
        writing.result()


def contents(cluster: LocalCluster) -> Contents:
    with connected(cluster) as ask:
        [keys] = ask(["KEYS *"])
        kinds = ask([f"TYPE {key}" for key in keys])
        values = ask([COMMANDS[kind][2].format(key=key) for key, kind in zip(keys, kinds, strict=True)])
        deadlines = ask([f"PEXPIRETIME {key}" for key in keys])
    found: Contents = {}
    for key, kind, value, deadline in zip(keys, kinds, values, deadlines, strict=True):
        if kind == "hash":
            value = dict(zip(value[::2], value[1::2], strict=True))
        found[key] = (kind, set(value) if kind == "set" else value, deadline)
    return found


def is_copy(expected: Contents, follower: LocalCluster, when: str) -> bool:
    copy = contents(follower)
    wrong = sorted(key for key in expected.keys() | copy.keys() if expected.get(key) != copy.get(key))
    print(f"{when}: {len(wrong)} of {len(expected):,} keys differ in type, value or deadline")
    for key in wrong[:3]:
        print(f"  {key}: ...{str(expected.get(key))[-80:]} became ...{str(copy.get(key))[-80:]}")
    return not wrong


def fencing_token(cluster: LocalCluster, key: bytes, owner: bytes) -> int:
    """Only gRPC has locks. The messages are `LockRequest`, with a TTL of 120 s, and `LockResponse`."""
    request = b"\x0a%c%b\x1a%c%b\x22\x02\x08\x78" % (len(key), key, len(owner), owner)
    curl = ["curl", "-sS", "--noproxy", "*", "--http2-prior-knowledge", "-H", "content-type: application/grpc", "--data-binary", "@-"]
    curl.append(f"http://127.0.0.1:{cluster.ports['grpc'][0]}/cache.CacheService/Lock")
    reply = subprocess.check_output(curl, input=len(request).to_bytes(5) + request, timeout=READY_S)[5:]
    assert reply.startswith(b"\x08\x01\x10"), f"the lock was not granted: {reply!r}"
    last = next(at for at in count(3) if reply[at] < 0x80)
    return sum((byte & 0x7F) << 7 * at for at, byte in enumerate(reply[3 : last + 1]))


def fencing_tokens(cluster: LocalCluster, owner: bytes) -> list[int]:
    return [fencing_token(cluster, b"lock:%d" % number, owner) for number in range(32)]


def main(binary: str) -> None:
    with (
        running(binary, ["cluster.shards=6"]) as source,
        running(binary, ["cluster.shards=4"]) as follower,
        delayed(source.ports["grpc"], ROUND_TRIP_S) as link,
    ):
        rate_max = bench(binary, source, *LOAD, seconds=5)["operations_per_second"]
        at_follower = f"--addr={follower.addresses('grpc')}"
        output(binary, "follow", "start", f"--from={','.join(link.addresses)}", at_follower)
        catch_up(follower)
        checks = {"lag": lag_is_low(binary, source, follower, rate_max)}

        inject_faults(binary, source, follower, link)
        written, tokens = contents(source), fencing_tokens(source, b"source")
        assert {kind for kind, _, deadline in written.values() if deadline != "-1"} == COMMANDS.keys(), "a type has no deadline"
        catch_up(follower)
        checks["faults"] = is_copy(written, follower, "after faults and a cut link")

        restart(source, 1, 2)
        assert not contents(source), "the source kept keys"
        tokens += fencing_tokens(source, b"source")
        wait_for_page(follower.ports["http"][0], "/admin/follow", lambda page: sum(one["halted_slots"] for one in page["shards"]) == SLOTS)
        checks["lost majority"] = is_copy(written, follower, "after the source lost a majority")

        output(binary, "follow", "promote", "--yes", at_follower)
        lowest = min(fencing_tokens(follower, b"promoted"))
        print(f"fencing tokens: at most {max(tokens)} before the promotion, at least {lowest} after it")
        checks["fencing tokens"] = lowest > max(tokens)
    if failed := [name for name, holds in checks.items() if not holds]:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main(sys.argv[1])
