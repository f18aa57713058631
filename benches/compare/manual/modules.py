"""JSON documents and Bloom filters, beside raftcache's own strings and hashes in the same turns."""

from functools import partial

from .. import module_speed
from ..clusters import Raftcache
from ..module_speed import DOCUMENT, READS, WRITES, Command
from ..peer_generator import GET, SET
from ..resident import NO_EVICTION, settled_bytes
from .plain_load import PlainLoad
from .recorder import Recorder
from .results import Row

HSET = ("hset", "hash:__rand_int__", "token", "__rand_int__")
HGET = ("hget", "hash:__rand_int__", "token")
DOCUMENT_MEMORY = f"a JSON document of {len(DOCUMENT):,} bytes, in bytes"
# The title of each, whether it uses `per-shard`, and the commands in flight.
VARIANTS = [("1 in flight", False, 1), ("16 in flight", False, 16), ("16 in flight, `per-shard`", True, 16)]
# The first command of a kind is its baseline.
KINDS: dict[str, list[Command]] = {
    "writes": [SET, HSET, *WRITES.values()],
    "reads": [GET, HGET, *READS.values()],
}


def title(command: Command) -> str:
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
        module_speed.fill_documents(cluster, keys)
    recorder.record(DOCUMENT_MEMORY, lambda: {"raftcache": [module_speed.document_bytes(default, idle, keys)]})
    for cluster in (default, per_shard):
        plain.fill(cluster, SET)
        # A second placeholder would advance the sequence of keys.
        plain.fill(cluster, (*HSET[:-1], "0" * 12))
        module_speed.reserve_filter(cluster)

    def measure(cluster: Raftcache, commands: list[Command], depth: int) -> Row:
        turns = module_speed.turns(bench, cluster, commands, depth, plain.rate)
        return dict(zip(map(title, commands), turns, strict=True))

    for kind, commands in KINDS.items():
        for variant, is_per_shard, depth in VARIANTS:
            if kind == "reads" and is_per_shard:
                continue
            cluster = per_shard if is_per_shard else default
            recorder.record(f"{kind}, {variant}", partial(measure, cluster, commands, depth))
