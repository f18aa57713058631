"""JSON documents and Bloom filters, beside raftcache's own SET and GET in the same turns."""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from . import pairs, resident
from .bench import Bench
from .clusters import Raftcache
from .figures import figure, line, rate
from .fill import run_on_keys
from .pairs import Line
from .peer_generator import GET, SET, Load
from .protocols import resp

Command = tuple[str, ...]
Result = TypeVar("Result")

CART = {
    "user": {"id": 48213, "name": "Ada Example", "email": "ada@example.com", "roles": ["buyer", "reviewer"]},
    "items": [
        {"sku": f"SKU-{1000 + number}", "title": f"Product number {number}", "count": 1 + number, "price": 9.95, "gift": False}
        for number in range(10)
    ],
    "currency": "EUR",
    "coupon": None,
    "updated": 1700000000,
    "token": "0" * 12,
}
DOCUMENT = json.dumps(CART, separators=(",", ":")).encode()
DEPTHS = (1, 16)
# Above the items of a run, so that each turn meets the same filter.
FILTER_CAPACITY = 10_000_000
WRITES: dict[str, Command] = {
    "JSON.SET of a field": ("json.set", "cart:__rand_int__", "$.token", '"__rand_int__"'),
    "BF.ADD of new items to one filter": ("bf.add", "seen", "__rand_int__:__rand_int__"),
}
READS: dict[str, Command] = {
    "JSON.GET of a field": ("json.get", "cart:__rand_int__", "$.token"),
    "BF.EXISTS in that filter": ("bf.exists", "seen", "__rand_int__:__rand_int__"),
}


def fill_documents(cluster: Raftcache, count: int) -> None:
    run_on_keys(cluster.resp_ports(), b"JSON.SET", b"cart:%012d", count, [b"$", DOCUMENT])


def document_bytes(cluster: Raftcache, idle_bytes: float, count: int) -> float:
    """Resident memory of a node for each document. The cluster must hold no other keys."""
    [full_bytes] = resident.settled_bytes(cluster)
    return (full_bytes - idle_bytes) / count


def reserve_filter(cluster: Raftcache) -> None:
    resp(cluster.resp_ports()[cluster.entry], f"BF.RESERVE seen 0.01 {FILTER_CAPACITY}")


def turns(
    bench: Bench, cluster: Raftcache, commands: Sequence[Command], depth: int, run: Callable[[Raftcache, Load], Result]
) -> list[list[Result]]:
    """Alternates the commands, and returns the results of each."""
    return list(bench.alternate(*((cluster, Load(command, depth=depth)) for command in commands), run=run))


def _document_memory(ours: Raftcache, count: int) -> Line:
    [idle] = resident.settled_bytes(ours)
    fill_documents(ours, count)
    sides = figure(ours.name, [document_bytes(ours, idle, count)]), figure("its text", [len(DOCUMENT)])
    return dict(line(f"resident memory of a node for each of {count:,} documents", "B", *sides, "<= 3x"))


def rates(bench: Bench) -> Iterator[Line]:
    generator = pairs.generator(bench, is_plain=True)
    ours = bench.raftcache(settings=resident.NO_EVICTION)
    ours.gather_leaders()
    bench.systems.add(f"the clients' node leads every shard; one filter for {FILTER_CAPACITY:,} items at 1 %")
    yield _document_memory(ours, bench.options.keys)
    generator.fill({ours})
    reserve_filter(ours)
    for depth in DEPTHS:
        for name, baseline, loads in (("SET", SET, WRITES), ("GET", GET, READS)):
            plain, *others = turns(bench, ours, [baseline, *loads.values()], depth, generator.run)
            for work, runs in zip(loads, others, strict=True):
                measured = line(f"{work}, {depth} in flight", "op/s", rate(ours.name, runs), rate(name, plain), ">= 0.7x")
                yield pairs.paired(measured, *([run["operations_per_second"] for run in side] for side in (runs, plain)))
