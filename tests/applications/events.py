"""What happens to the servers while all applications work.

An event is a function of the servers and the traffic. It returns the tally of its own load, if it has one.
It takes a node away inside `traffic.losing(node)`, which allows closed connections for that node's clients only.
"""

import asyncio
import os
import time

import job_apps
import loads
from failover.wire import HOST
from pages import PageCache
from report import note
from servers import ADMIN_S
from tally import Tally

from benches.compare.raw_client import encode

SPANNING_CLIENTS = 8
# The keys of the other events take about two thirds of it.
MAXMEMORY = "16MiB"
IDLE_KEYS, LOCK_TTL_S = 20, 600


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


def overflow(servers, _traffic):
    """Pages replace all that may be evicted, while jobs of rq and Celery wait for a worker, and locks of redis-py are held."""
    url, tally = f"redis://{HOST}:{entry(servers)[0]}", Tally("idle jobs and locks")
    pages, rq, celery = PageCache(url), job_apps.Rq(url, "idle-rq"), job_apps.Celery(url, "idle-celery")
    locks = [pages.client.lock(f"lock:{number}", timeout=LOCK_TTL_S) for number in range(IDLE_KEYS)]
    for lock in locks:
        assert lock.acquire(blocking=False)
        rq.enqueue()
        celery.task.apply_async((os.devnull, lock.name), ignore_result=True)
        tally.acknowledged += 3
    note(pages.overflow())
    tally.lost = sum(not lock.owned() for lock in locks)
    tally.lost_jobs = 2 * IDLE_KEYS - len(rq.queue.jobs) - pages.client.llen("idle-celery")
    return tally


def rolling_restart(servers, traffic):
    for node in reversed(servers.nodes):
        with traffic.losing(node):
            servers.restart(node)


# In this order: the job queues would soon gather the slots by themselves, and after a move slots never gather.
# The events after `overflow` find the cache full, so their writes evict pages.
EVENTS = {
    "gathering": gathering,
    "slot-move": slot_move,
    "overflow": overflow,
    "burst": lambda servers, _: loads.sets(entry(servers), 100, 1000),
    "hot-value": lambda servers, _: loads.reads(entry(servers), 500, 1, 1_000_000, servers.near_and_far_keys()),
    "backup": lambda servers, _: servers.back_up(),
    "rolling-restart": rolling_restart,
}
# By default, Valkey has no size and evicts nothing.
WITHOUT_CONTROL = {"gathering", "slot-move", "overflow"}
