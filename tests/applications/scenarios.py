"""Inputs at which Redis makes a client wait or reconnect. Each runs on new servers, beside a bystander."""

from contextlib import ExitStack

import giving_up
import killed_pops
import loads
import sick_nodes
import slow_clients
import subscribers
from clients.counters import Bystander
from clients.jobs import Celery, Rq
from report import note
from servers import PLAIN
from tally import Tally
from traffic import Traffic

from benches.compare.raw_client import encode

# Generous sizes of a small key with its value, and of a list's element without its bytes.
KEY_BYTES, ELEMENT_BYTES = 128, 16


class Stage(ExitStack):
    """The servers of a scenario, with the variant that the flags ask for."""

    def __init__(self, servers, options, tallies):
        super().__init__()
        self.servers, self.scale, self.tallies = servers, options.scale, tallies
        self.lengths_s = options.fault_seconds
        self.nodes = servers.writable if options.all_nodes else servers.writable[:1]
        self.ports = [servers.port_of(node) for node in self.nodes]

    def start(self, kind, node=None, mode=PLAIN):
        client = self.enter_context(kind(self.servers, mode, node))
        client.start()
        client.await_ready()
        return client

    def traffic(self, *workers):
        return Traffic([*workers, *(self.start(Bystander, node) for node in self.nodes)], self.tallies)

    def burst(self, load, clients, length, *args, stored_bytes=0):
        """Shortens the pipelines if their data would not fit, because eviction would look like loss."""
        clients *= self.scale
        room = int(self.servers.info("memory")["maxmemory"]) // 2
        if 0 < room < clients * length * stored_bytes:
            length = room // (clients * stored_bytes)
            note(f"pipelines of {length} commands, so that the data fits in {room >> 20} MiB, half of maxmemory")
        with self.traffic():
            self.tallies.append(load(self.ports, clients, length, *args))


def idle_workers(stage):
    count = max(stage.scale, len(stage.nodes))
    workers = [stage.start(kind, stage.nodes[at % len(stage.nodes)]) for at in range(count) for kind in (Celery, Rq)]
    with stage.traffic(*workers) as traffic:
        for node in stage.nodes:
            with traffic.losing(node):
                stage.servers.restart(node)


def dead_shard(stage):
    """The GET must fail, but go-redis must not take its error as a reason to repeat an INCR that has run."""
    servers, tally = stage.servers, Tally("GET dead, INCR live")
    key_at = servers.keys_by_leader()
    live, dead = key_at[1], key_at[3]
    commands = encode(b"GET", dead.encode()) + encode(b"INCR", live.encode())
    bystander = stage.start(Bystander, servers.entry)
    bystander.prefix = f"{{{live}}}"
    with Traffic([bystander], stage.tallies):
        stage.tallies.append(tally)
        servers.nodes[2].kill()
        [replies] = loads.at_once(tally, stage.ports, 1, lambda client, _: loads.send_as_go_redis(client, commands, 2))
    assert replies and replies.startswith(b"-"), f"expected an error for the dead shard, got {replies}"
    read, increment = replies.decode().splitlines()
    [count] = bystander.counts([live])
    note(f"the counter is {count} after the replies {read!r} and {increment!r}")
    if increment.startswith("-"):
        tally.fail(increment[1:])
    else:
        tally.acknowledged += 1
    tally.compare(tally.acknowledged > 0, count)


SCENARIOS = {
    "sets": lambda stage: stage.burst(loads.sets, 100, 1000, stored_bytes=KEY_BYTES),
    "pushes": lambda stage: stage.burst(loads.pushes, 100, 3000, 8, stored_bytes=ELEMENT_BYTES + 8),
    "large-pushes": lambda stage: stage.burst(loads.pushes, 32, 3000, 1000, stored_bytes=ELEMENT_BYTES + 1000),
    "increments": lambda stage: stage.burst(loads.increments, 100, 2000, stored_bytes=KEY_BYTES),
    "idle-workers": idle_workers,
    "large-value": lambda stage: stage.burst(loads.reads, 500, 1, 1_000_000, stage.servers.near_and_far_keys()),
    "long-pipeline": lambda stage: stage.burst(loads.reads, 1, 100_000, 1000, stage.servers.near_and_far_keys()),
    "dead-shard": dead_shard,
    "killed-pops": killed_pops.run,
}
# These must also hold in every variant.
VARIED = [name for name in SCENARIOS if name not in ("long-pipeline", "dead-shard", "killed-pops")]
# So must these, in which the control limits the waits of bystanders.
ISOLATION = slow_clients.SCENARIOS | subscribers.SCENARIOS | {"starved-master": sick_nodes.starved_master}
VARIED += ISOLATION
SCENARIOS |= ISOLATION | giving_up.SCENARIOS
NEED_SHARDS = {"dead-shard", "killed-pops", "hung-leader"}
# With three replicas on three nodes, no shard can be down alone.
SETTINGS = {"dead-shard": {"cluster.replicas": 1}}
