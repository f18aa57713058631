"""Three nodes with durability `wal`, their kills, and the checks of their state after the load."""

import json
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benches.local_cluster import LISTENERS, LocalCluster, Node, unused_ports
from tests.soak.levels import Check
from tests.soak.samples import metric_sums
from tests.soak.tally import Tally

# Above the ports of tests/support/src/ports.rs, so that Cargo's tests do not take those of a killed node.
PORT_MIN = 30_500
# Long enough for a machine that also builds.
RECOVERY_S = 180
# The shares of the time between two kills for which a node stays down. After the longest, some replicas may need a snapshot.
DOWN_SHARES = (0, 0.05, 0.2)
CLIENT_GAUGES = ("blocked_clients", "pubsub_subscribers", "pubsub_channels", "requests_in_flight")
# Found only by text: a panic, which may bypass the logger, and the refusal that a leader gets from a differing replica.
# A replica that is already stopping sends this refusal, but neither logs nor counts the mismatch.
FATAL_MESSAGES = ("panic", "differs from its leader")


def is_fatal(log_line: str) -> bool:
    """True for a panic or a differing replica. `digest_mismatches_total` restarts with its node, but the log stays."""
    try:
        event = json.loads(log_line)
    except json.JSONDecodeError:
        event = None
    has_mismatch = isinstance(event, dict) and "mismatch" in event
    return has_mismatch or any(message in log_line for message in FATAL_MESSAGES)


class SoakCluster(LocalCluster):
    def __init__(self, binary: Path, directory: Path, size_mib: int, kill_every_s: float) -> None:
        ports = (port for port in unused_ports() if port >= PORT_MIN)
        nodes = [Node(number, ports, directory, LISTENERS) for number in (1, 2, 3)]
        # Without a number of shards, the slots would gather, and no script would span shards.
        flags = ["--expected-nodes=3", "--shards=6", "--durability=wal", f"--maxmemory={size_mib}MiB", "--log-format=json"]
        # The load leaves its growing collections to eviction.
        flags.append("--maxmemory-policy=allkeys-lru")
        super().__init__(binary, nodes, flags, isolated=True)
        self.defaults = {}
        # Never killed, because a restart hides a leak.
        self.spared = nodes[0]
        self.kill_every_s = kill_every_s
        self.kills = 0
        self.restart_at_s = 0.0

    def start_missing(self) -> None:
        for node in self.nodes:
            if not node.process:
                self.launch(node)

    def wait_ready(self) -> None:
        for node in self.nodes:
            self.wait(f"node {node.number} to be ready", partial(self.is_ready, node), RECOVERY_S)

    @staticmethod
    def is_ready(node: Node) -> bool:
        return node.request("/ready") is not None

    def kill_or_restart_if_due(self, tally: Tally) -> None:
        self.assert_alive()
        if len(self.processes) == len(self.nodes) and tally.now_s() >= (self.kills + 0.5) * self.kill_every_s:
            self.wait_ready()
            victim = self.nodes[1 + self.kills % 2]
            tally.log(f"killing node {victim.number}")
            victim.kill()
            self.restart_at_s = tally.now_s() + DOWN_SHARES[self.kills % len(DOWN_SHARES)] * self.kill_every_s
            self.kills += 1
        if len(self.processes) < len(self.nodes) and tally.now_s() >= self.restart_at_s:
            tally.log("restarting the node")
            self.start_missing()

    def unequal_groups(self) -> list[object]:
        """INV-3, in the shards and the controller."""
        status = json.loads(self.spared.request("/admin/cluster/status"))
        unequal = []
        for group in [status["controller"], *status["shards"]]:
            states = [(replica["applied_index"], replica["digest"]) for replica in group["replicas"] if replica["digest"]]
            if len(states) != len(self.nodes) or len(set(states)) != 1:
                unequal.append(group)
        return unequal

    def alarms_and_losses(self) -> list[object]:
        status = json.loads(self.spared.request("/admin/cluster/status"))
        return [*status["alarms"], *(shard for shard in status["shards"] if shard["generation"] != 1)]

    def remains_of_clients(self) -> list[object]:
        remains: list[object] = []
        for node in self.nodes:
            sums = metric_sums(node)
            gauges = {name: sums[name] for name in CLIENT_GAUGES}
            gauges |= {series: value for series, value in node.metrics("active_connections").items() if '"resp"' in series}
            remains += [(node.number, name, value) for name, value in gauges.items() if value]
        return remains

    def eventually_none(self, what: str, find: Callable[[], list[object]]) -> Check:
        found: list[object] = []

        def is_empty() -> bool:
            found[:] = find()
            return not found

        try:
            self.wait(what, is_empty, RECOVERY_S)
        except AssertionError as error:
            return Check(False, f"{error}; found {found}")
        return Check(True, what)

    def final_checks(self) -> list[Check]:
        """All clients must have left."""
        checks = [
            self.eventually_none("equal digests in every group", self.unequal_groups),
            self.eventually_none("no alarm and no lost majority", self.alarms_and_losses),
            self.eventually_none("no connection, wait or subscription of a client", self.remains_of_clients),
        ]
        command = [self.binary, "check", f"--addr={self.addresses('grpc')}", "--timeout-ms=60000"]
        verified = subprocess.run(command, env={}, capture_output=True, text=True, check=False)
        detail = f": {verified.stdout}{verified.stderr}" if verified.returncode else ""
        checks.append(Check(verified.returncode == 0, f"raftcache check{detail}"))
        lines = [line for node in self.nodes for line in node.log.read_text(errors="replace").splitlines()]
        fatal = [line for line in lines if is_fatal(line)]
        checks.append(Check(not fatal, "\n".join([f"{len(fatal)} panics or differing replicas in the logs", *fatal[:3]])))
        self.assert_alive()
        return checks
