"""Events in which a node fails while it leads every shard. Each takes the servers, the traffic and the length of the fault."""

import time
from functools import partial

import faults
from clients.counters import BulkWriter, PhpRedis, RedisPy
from clients.values import Setter
from report import note
from servers import BY_SENTINEL, CLUSTER
from traffic import Traffic

# Longer than a request's deadline without a quorum, and than the default timeouts of redis-py and go-redis.
LENGTH_S = 8
# The link returns as the node closes its connections, and after the kernel has slowed its retransmissions.
LENGTHS_S = {"own-cut-off": (2.5, LENGTH_S, 20)}
# On an idle machine, a sick node delays the clients of the others by at most this.
WAIT_MAX_S = 3
# A starved master has so long to hand over, and then stays starved for so long.
ONSET_S, STARVED_S = 8, 16


def with_lengths(names, chosen_s):
    return [(name, length_s) for name in names for length_s in chosen_s or LENGTHS_S.get(name, [LENGTH_S])]


def other_node(fault, servers, traffic, length_s):
    """Neither plain nor Sentinel clients use the node, so they must go on during the fault. It is the own node of cluster clients."""
    master = servers.master()
    node = next(node for node in reversed(servers.nodes) if node != master)
    servers.lead_all(node)
    own = [writer for writer in traffic.writers if writer.client.mode == CLUSTER]
    with traffic.failing(own):
        with fault(servers, node):
            time.sleep(length_s)
            traffic.await_progress(but=own)
        faults.await_recovery(servers, node)


def other_disk(fault, servers, traffic, length_s):
    """A leader commits without its own disk until its buffers are full, so one client writes much."""
    with BulkWriter(servers) as client:
        client.start()
        with Traffic([client], traffic.tallies):
            other_node(fault, servers, traffic, length_s)


def own_node(fault, servers, traffic, length_s):
    """Hits the master of the Sentinel clients, and the node of the plain ones."""
    for node in dict.fromkeys([servers.master(), servers.nodes[0]]):
        servers.lead_all(node)
        own = [writer for writer in traffic.writers if node in writer.client.nodes]
        with traffic.failing(own), traffic.losing(node):
            with fault(servers, node):
                time.sleep(length_s)
            faults.await_recovery(servers, node)


def starved_master(stage):
    """A scenario. A node needs some seconds to find that it starves. After them, Sentinel clients must be served as on the control."""
    servers, node = stage.servers, stage.servers.master()
    servers.lead_all(node)
    kinds = (RedisPy, PhpRedis, *[partial(Setter, size_bytes=100)] * stage.scale)
    clients = [stage.start(kind, mode=BY_SENTINEL) for kind in kinds]
    with Traffic(clients, stage.tallies) as traffic, traffic.failing(traffic.writers):
        traffic.compare_waits(after_s=ONSET_S)
        with faults.starved(servers, node):
            time.sleep(ONSET_S + max(stage.lengths_s, default=STARVED_S))
    note(f"the longest wait, with the first {ONSET_S} s: {max(writer.whole_wait_s for writer in traffic.writers):.2f} s")


# In this order: Sentinel clients may stay with a former master, which would then be their own node.
EVENTS = {
    **{f"other-{name}": partial(other_node, fault) for name, fault in (faults.OF_HOST | faults.OF_SPACE).items()},
    **{f"other-{name}": partial(other_disk, fault) for name, fault in faults.OF_FLUSHES.items()},
    **{f"own-{name}": partial(own_node, faults.OF_HOST[name]) for name in ("killed", "paused", "cut-off")},
}
# The control has no log, and does not fail over. So its master loses writes in a kill, and runs abandoned ones after a cut.
WITHOUT_CONTROL = {"own-killed", "own-cut-off", *(f"other-{name}" for name in faults.OF_SPACE | faults.OF_FLUSHES)}
NEED_OWN_DISKS = {f"other-{name}" for name in faults.OF_SPACE}
