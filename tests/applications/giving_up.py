"""Clients give up on a SET at a failed node, repeat it elsewhere, and delete the key. The key must not return."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

import faults
import redis
from failover.deployments import DATA, SENTINEL, eventually
from failover.wire import HOST, Connection, ErrorReply
from namespaces import NAMESPACES
from report import note
from tally import Tally

from benches.local_cluster import PATIENCE_S

CLIENTS = 8
# As in docs/reference/redis.md#fail-over-with-sentinel.
TIMEOUT_S = 0.5
LENGTHS_S = (0.2, 1.2, 2, 4, 11, 60)
# By docs/guarantees.md, a write may run late if the link returns sooner.
LINK_WINDOW_S = 3
# No event shows that a write will never run. So the keys are read this long after the node has recovered.
WATCH_S = 1
SERIAL = itertools.count()


class BySentinel(ExitStack):
    """redis-py, as the guide sets it up."""

    name = "Sentinel"

    def __init__(self, servers, _node, _healed):
        super().__init__()
        sentinel = redis.Sentinel([(HOST, node.port[SENTINEL]) for node in servers.nodes], socket_timeout=TIMEOUT_S)
        self.client = self.enter_context(sentinel.master_for(servers.master_name))
        eventually(self.client.ping, redis.RedisError)

    def ask(self, line):
        self.client.execute_command(*line.split())


class Plain(ExitStack):
    """After a failure it takes the next healthy node, as behind a load balancer. It gives up only on its first connection."""

    name = "plain"

    def __init__(self, servers, node, healed):
        super().__init__()
        self.ports = (servers.port_of(other) for other in itertools.cycle(servers.nodes) if other != node or healed.is_set())
        self.connection = self.enter_context(Connection(servers.port_of(node), PATIENCE_S))
        self.connection.ask("PING")
        self.connection.socket.settimeout(TIMEOUT_S)

    def ask(self, line):
        try:
            self.connection = self.connection or self.enter_context(Connection(next(self.ports), PATIENCE_S))
            self.connection.ask(line)
        except (OSError, ErrorReply):
            self.close()
            self.connection = None
            raise


def set_and_delete(client, key, tally):
    def attempt(line):
        try:
            client.ask(line)
        except (OSError, ErrorReply, redis.RedisError) as error:
            # So a replica of Valkey sends the client on.
            if not str(error).startswith("READONLY"):
                tally.fail(error)
            raise

    for line in (f"SET {key} valid", f"DEL {key}"):
        started = time.monotonic()
        eventually(lambda line=line: attempt(line), (OSError, ErrorReply, redis.RedisError))
        tally.waited(time.monotonic() - started)
        tally.acknowledged += 1


def one_fault(stage, kind, fault, length_s):
    """Hits the master. Without a length, the fault lasts until all keys are deleted."""
    servers, healed = stage.servers, threading.Event()
    node, keys = servers.master(), [f"session:{next(SERIAL)}" for _ in range(CLIENTS * stage.scale)]
    tally = Tally(f"{len(keys)} x {kind.name}" + (f", {length_s:g} s" if length_s else ""), may_close=True, may_time_out=True)
    stage.tallies.append(tally)
    with ExitStack() as stack, ThreadPoolExecutor(len(keys)) as pool:
        clients = [stack.enter_context(kind(servers, node, healed)) for _ in keys]
        with fault(servers, node):
            sessions = [pool.submit(set_and_delete, client, key, tally) for client, key in zip(clients, keys, strict=True)]
            if length_s:
                time.sleep(length_s)
            else:
                wait(sessions)
        healed.set()
        for session in sessions:
            session.result()
    assert tally.closed or (length_s and length_s < 2 * TIMEOUT_S), "no client has given up"
    faults.await_recovery(servers, node)
    time.sleep(WATCH_S)
    with Connection(servers.master().port[DATA], PATIENCE_S) as connection:
        tally.returned = sum(connection.ask(f"EXISTS {key}") for key in keys)
    return tally


def paused_node(stage):
    one_fault(stage, Plain, faults.paused, None)


def paused_master(stage):
    for length_s in stage.lengths_s or LENGTHS_S:
        one_fault(stage, BySentinel, faults.paused, length_s)


def unplugged_node(stage):
    NAMESPACES.require()
    for length_s in stage.lengths_s or LENGTHS_S:
        tally = one_fault(stage, Plain, faults.cut_off, length_s)
        tally.may_return = length_s < LINK_WINDOW_S
        if tally.returned and tally.may_return:
            note(f"after {length_s:g} s, keys have returned within the stated window of {LINK_WINDOW_S} s")


SCENARIOS = {"paused-node": paused_node, "paused-master": paused_master, "unplugged-node": unplugged_node}
