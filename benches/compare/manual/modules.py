"""JSON documents and Bloom filters, beside raftcache's own strings and hashes in the same turns."""

from functools import partial

from ..clusters import Raftcache
from ..fill import run_on_keys
from ..module_speed import DOCUMENT, FILTER_CAPACITY, READS, WRITES
from ..peer_generator import GET, SET, Load
from ..protocols import resp
from ..resident import NO_EVICTION, settled_bytes
from .plain_load import PlainLoad
from .recorder import Recorder

HSET = ("hset", "hash:__rand_int__", "token", "__rand_int__")
HGET = ("hget", "hash:__rand_int__", "token")
DOCUMENT_MEMORY = f"a JSON document of {len(DOCUMENT):,} bytes, in bytes"
# The title of each, whether it uses `per-shard`, and the commands in flight.
VARIANTS = [("1 in flight", False, 1), ("16 in flight", False, 16), ("16 in flight, `per-shard`", True, 16)]
# The first command of a kind is its baseline.
KINDS: dict[str, list[tuple[str, ...]]] = {
    "writes": [SET, HSET, *(tuple(text.split()) for text in WRITES.values())],
    "reads": [GET, HGET, *(tuple(text.split()) for text in READS.values())],
}


def title(command: tuple[str, ...]) -> str:
    name = next(word for word in command if word != "-t")
    return f"`{name.upper()}`"


def rates(recorder: Recorder) -> None:
    bench = recorder.bench
    keys = bench.options.keys
    plain = PlainLoad(bench)
    default: Raftcache = bench.raftcache(settings=NO_EVICTION)
    per_shard: Raftcache = bench.raftcache(settings=[*NO_EVICTION, "resp.cross_shard=per-shard"])
    [idle] = settled_bytes(default)
    for cluster in (default, per_shard):
        cluster.gather_leaders()
        run_on_keys(cluster.resp_ports(), b"JSON.SET", b"cart:%012d", keys, [b"$", DOCUMENT])
    recorder.record(DOCUMENT_MEMORY, lambda: {"raftcache": [(settled_bytes(default)[0] - idle) / keys]})
    for cluster in (default, per_shard):
        plain.fill(cluster, SET)
        # A second placeholder would advance the sequence of keys.
        plain.fill(cluster, (*HSET[:-1], "0" * 12))
        resp(cluster.resp_ports()[cluster.entry], f"BF.RESERVE seen 0.01 {FILTER_CAPACITY}")
    for kind, commands in KINDS.items():
        for variant, is_per_shard, depth in VARIANTS:
            if kind == "reads" and is_per_shard:
                continue
            cluster = per_shard if is_per_shard else default
            sides = {title(command): partial(plain.rate, cluster, Load(command, depth=depth)) for command in commands}
            recorder.compare(f"{kind}, {variant}", sides)
