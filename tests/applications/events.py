"""What happens to the servers while all applications work.

An event is a function of the servers and the traffic. It returns the tally of its own load, if it has one.
It takes a node away inside `traffic.losing(node)`, which allows closed connections for that node's clients only.
"""

import asyncio
import time

import loads
from servers import ADMIN_S
from tally import Tally

from benches.compare.raw_client import encode

SPANNING_CLIENTS = 8


def entry(servers):
    return [servers.port_of(servers.nodes[0])]


def gathering(servers, _traffic):
    """Writes over several shards, until one shard has all slots."""
    assert len(servers.slot_owners()) > 1, "the slots have gathered too early"
    tally, deadline = Tally(f"{SPANNING_CLIENTS} x MSET"), time.monotonic() + ADMIN_S

    async def span(client, number):
        command = encode(b"MSET", *(b"span:%d:%d" % (number, at) for at in range(8)))
        for _ in range(10):
            reply, _ = await asyncio.gather(client.exchange(command, 1), asyncio.sleep(0.05))
            if reply == b"+OK\r\n":
                tally.acknowledged += 1
            else:
                tally.fail(reply[1:].decode())

    while not servers.is_gathered():
        assert time.monotonic() < deadline, f"the slots do not gather: {tally}"
        loads.at_once(tally, entry(servers), SPANNING_CLIENTS, span)
    return tally


def slot_move(servers, _traffic):
    before = servers.slot_owners()
    servers.admin("shard", "add")
    servers.shards += 1
    assert servers.slot_owners() > before, "no slot has moved"


def rolling_restart(servers, traffic):
    for node in reversed(servers.nodes):
        with traffic.losing(node):
            servers.restart(node)


# In this order: the job queues would soon gather the slots by themselves, and after a move slots never gather.
EVENTS = {
    "gathering": gathering,
    "slot-move": slot_move,
    "burst": lambda servers, _: loads.sets(entry(servers), 100, 1000),
    "hot-value": lambda servers, _: loads.reads(entry(servers), 500, 1, 1_000_000, servers.near_and_far_keys()),
    "backup": lambda servers, _: servers.back_up(),
    "rolling-restart": rolling_restart,
}
NEED_SHARDS = {"gathering", "slot-move"}
