"""JSON documents and Bloom filters, beside raftcache's own SET and GET in the same turns."""

import json
from collections.abc import Iterator

from . import pairs, resident
from .bench import Bench
from .clusters import Raftcache
from .figures import figure, line, rate
from .fill import run_on_keys
from .pairs import Line
from .peer_generator import GET, SET, Load
from .protocols import resp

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
WRITES = {
    "JSON.SET of a field": 'json.set cart:__rand_int__ $.token "__rand_int__"',
    "BF.ADD of new items to one filter": "bf.add seen __rand_int__:__rand_int__",
}
READS = {
    "JSON.GET of a field": "json.get cart:__rand_int__ $.token",
    "BF.EXISTS in that filter": "bf.exists seen __rand_int__:__rand_int__",
}


def _fill_documents(ours: Raftcache, count: int) -> Line:
    [idle] = resident.settled_bytes(ours)
    run_on_keys(ours.resp_ports(), b"JSON.SET", b"cart:%012d", count, [b"$", DOCUMENT])
    [full] = resident.settled_bytes(ours)
    sides = figure(ours.name, [(full - idle) / count]), figure("its text", [len(DOCUMENT)])
    return dict(line(f"resident memory of a node for each of {count:,} documents", "B", *sides, "<= 3x"))


def rates(bench: Bench) -> Iterator[Line]:
    generator = pairs.generator(bench, is_plain=True)
    ours = bench.raftcache(settings=resident.NO_EVICTION)
    ours.gather_leaders()
    bench.systems.add(f"the clients' node leads every shard; one filter for {FILTER_CAPACITY:,} items at 1 %")
    yield _fill_documents(ours, bench.options.keys)
    generator.fill({ours})
    resp(ours.resp_ports()[ours.entry], f"BF.RESERVE seen 0.01 {FILTER_CAPACITY}")
    for depth in DEPTHS:
        for name, baseline, loads in (("SET", SET, WRITES), ("GET", GET, READS)):
            commands = [baseline, *(tuple(text.split()) for text in loads.values())]
            plain, *others = bench.alternate(*((ours, Load(command, depth=depth)) for command in commands), run=generator.run)
            for work, runs in zip(loads, others, strict=True):
                measured = line(f"{work}, {depth} in flight", "op/s", rate(ours.name, runs), rate(name, plain), ">= 0.7x")
                yield pairs.paired(measured, *([run["operations_per_second"] for run in side] for side in (runs, plain)))
