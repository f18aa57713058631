"""Fills and turns by valkey-benchmark, whose clients all connect to one node."""

from ..bench import Bench
from ..clusters import Cluster, Primary, Raftcache
from ..peer_generator import Load, PeerGenerator
from ..protocols import resp

FILL_CLIENTS = 10
FILL_DEPTH = 100


class PlainLoad:
    def __init__(self, bench: Bench) -> None:
        self.generator = PeerGenerator(bench.options.keys, bench.options.seconds, is_plain=True)

    def fill(self, cluster: Cluster, command: tuple[str, ...]) -> None:
        """Runs a command that creates its key, for each key."""
        port = cluster.resp_ports()[0]
        keys = self.generator.keys
        # The generator may end with commands in flight. Its sequence of keys wraps around.
        count = keys + 2 * FILL_CLIENTS * FILL_DEPTH
        before = resp(port, "DBSIZE")
        self.generator.run(cluster, Load(command, clients=FILL_CLIENTS, depth=FILL_DEPTH, flags=("--sequential",), count=count))
        if (created := resp(port, "DBSIZE") - before) != keys:
            raise RuntimeError(f"{cluster.name}: the fill created {created} of {keys} keys")

    def rate(self, cluster: Cluster, load: Load, *, is_spread: bool = False) -> float:
        """Fails unless the clients' node then leads all shards, or with `is_spread` only its share."""
        report = self.generator.run(cluster, load)
        if report["missed"] or not report["operations_per_second"]:
            raise RuntimeError(f"{cluster.name}: reads missed, or nothing was answered: {report}")
        if isinstance(cluster, Primary):
            # Replicas that lag would take CPU time from the next side.
            cluster.wait(cluster.has_replicated)
        elif isinstance(cluster, Raftcache):
            if is_spread and cluster.led()[cluster.entry] != cluster.shards // cluster.size:
                raise RuntimeError("the leaders are no longer spread")
            if not is_spread and not cluster.has_gathered_leaders():
                cluster.gather_leaders()
                raise RuntimeError("a leader left the clients' node")
        return float(report["operations_per_second"])
