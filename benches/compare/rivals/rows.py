"""The rows: each one's load, rival and targets."""

from dataclasses import dataclass
from enum import Enum

SIX, ONE = "six", "one"
# Of a default cluster, before the turns of a row whose requests span shards.
GATHER_S = 3


class Rival(Enum):
    ZOOKEEPER = "ZooKeeper"
    ETCD = "etcd"
    VALKEY = "Valkey"


@dataclass(frozen=True)
class Calls:
    """A load of `raftcache bench`."""

    via: str
    op: str


@dataclass(frozen=True)
class Row:
    work: str
    rival: Rival
    # A string names a shape of shape_load.
    load: Calls | str
    clients: int
    # The least ratios of six and of one. Six has none of its own if the requests span shards.
    targets: tuple[float | None, float | None] = (None, None)
    spans_shards: bool = False
    round_trip_ms: float = 0

    @property
    def title(self) -> str:
        clients = "a lone client" if self.clients == 1 else f"{self.clients} {'callers' if isinstance(self.load, Calls) else 'clients'}"
        return f"{self.work}, {clients}" + (f", {self.round_trip_ms:g} ms between nodes" if self.round_trip_ms else "")

    def target(self, cluster: str) -> str:
        if cluster == SIX and self.spans_shards:
            return f"that of one, after {GATHER_S} s"
        return str(self.targets[cluster == ONE] or "-")


GRPC_SET = Calls("unary", "set")
WRITES = {
    "zookeeper": Row("gRPC `Set`", Rival.ZOOKEEPER, GRPC_SET, 64, (1.3, 2.0)),
    "grpc": Row("gRPC `Set`", Rival.ETCD, GRPC_SET, 64, (2.4, 3.5)),
    "grpc-1ms": Row("gRPC `Set`", Rival.ETCD, GRPC_SET, 64, (2.0, 2.7), round_trip_ms=1),
    "set": Row("`SET`", Rival.VALKEY, "own-set", 50, (1.1, 2.0)),
    "pipeline": Row("16 `SET`s in a pipeline, in order", Rival.VALKEY, "sets", 50, (None, 1.8), spans_shards=True),
    "hset": Row("50 `HSET`s with `EXPIRE`", Rival.VALKEY, "hset-expire", 8, (None, 1.5), spans_shards=True),
    "multi": Row("`MULTI` of four writes", Rival.VALKEY, "multi", 50, (None, 1.3), spans_shards=True),
    "scripts": Row("BullMQ's scripts", Rival.VALKEY, "job", 16, (None, 1.1), spans_shards=True),
}
GUARDS = {
    "grpc-get": Row("gRPC `Get`", Rival.ETCD, Calls("unary", "get"), 64),
    "lone-set": Row("`SET`", Rival.VALKEY, "set", 1),
    "lone-get": Row("`GET`", Rival.VALKEY, "get", 1),
}
# Measured only if --rows names them.
EXTRAS = {
    "http": Row("HTTP `PUT`", Rival.ETCD, Calls("http", "set"), 64),
    "http-get": Row("HTTP `GET`", Rival.ETCD, Calls("http", "get"), 64),
}
ROWS = WRITES | GUARDS | EXTRAS
GROUPS = {"writes": list(WRITES), "guards": list(GUARDS)}
