"""Subscribers of redis-py at every node. On one connection, each must get every message once and in order."""

import itertools
import threading
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import partial

import faults
import redis
from clients.counters import Bystander
from failover.wire import HOST
from loads import inspector
from tally import Tally

from benches.local_cluster import PATIENCE_S

POLL_S = 0.1
HEALTHY_S = 3
# Longer than a node keeps the messages for a silent peer.
HANG_S = 6
DELETED_KEYS, EXPIRING_KEYS, TTL_MS = 30_000, 100, 500
MSET_KEYS = 1000
DELETED, EXPIRED = "__keyevent@0__:del", "__keyevent@0__:expired"


class Publisher(Bystander):
    """Numbers the messages of its own channel. It never retries, so it doubles none."""

    library, pause_s, begun = "PUBLISH", 0.05, 0

    @property
    def channel(self):
        return f"node{self.nodes[0].number}"

    def publish(self):
        self.call(f"PUBLISH {self.channel} {self.begun}")

    def add(self, token):
        self.begun += 1
        self.publish()
        super().add(token)


class ScriptPublisher(Publisher):
    """All share one counter and its channel, so the numbers are the order of the writes."""

    library, pause_s, channel = "script", 0.01, "writes"

    def publish(self):
        self.call(f"EVAL redis.call('PUBLISH',KEYS[1],redis.call('INCR',KEYS[1])) 1 {self.channel}")


class Subscriber(threading.Thread):
    """The library hides a closed connection, and subscribes again. Only the new confirmation shows that."""

    def __init__(self, port, channels, tally, begun):
        super().__init__(daemon=True)
        self.port, self.channels, self.tally, self.begun = port, channels, tally, begun
        # For each connection and channel: the number of messages begun before the confirmation, and the payloads since.
        self.subscriptions = defaultdict(list)
        self.failure, self.stopping = None, threading.Event()

    def run(self):
        try:
            with redis.Redis(HOST, self.port, decode_responses=True) as client, client.pubsub() as pubsub:
                pubsub.subscribe(*self.channels)
                while not self.stopping.is_set():
                    if message := pubsub.get_message(timeout=POLL_S):
                        self.record(message["type"], message["channel"], message["data"])
        except redis.RedisError as error:
            self.failure = error

    def record(self, kind, channel, payload):
        if kind == "subscribe":
            self.subscriptions[channel].append((self.begun()[channel], []))
        else:
            self.payloads(channel).append(payload)

    def payloads(self, channel):
        """Those of the latest connection."""
        return self.subscriptions[channel][-1][1]

    def closings(self):
        return max(map(len, self.subscriptions.values()), default=1) - 1

    def await_state(self, failure, condition, deadline):
        while not condition(self):
            if self.failure or time.monotonic() > deadline:
                self.tally.fail(failure)
                return
            time.sleep(POLL_S)

    def stop(self):
        self.stopping.set()
        self.join(2 * PATIENCE_S)
        if self.failure:
            self.tally.fail(self.failure)
        if self.closings():
            self.tally.fail("connection closed by the server", self.closings())


def await_all(subscribers, failure, condition):
    deadline = time.monotonic() + PATIENCE_S
    for subscriber in subscribers:
        subscriber.await_state(failure, condition, deadline)


@contextmanager
def subscribed(stage, nodes, channel_lists, begun=Counter):
    """Each node gets a subscriber for each list of channels. Those of a node share a tally."""
    subscribers = []
    for node in nodes:
        tally = Tally(f"{len(channel_lists)} x SUBSCRIBE, node {node.number}")
        stage.tallies.append(tally)
        subscribers += [Subscriber(stage.servers.port_of(node), channels, tally, begun) for channels in channel_lists]
    for subscriber in subscribers:
        subscriber.start()
    try:
        await_all(subscribers, "SUBSCRIBE is not confirmed", lambda one: len(one.subscriptions) == len(one.channels))
        yield subscribers
    finally:
        for subscriber in subscribers:
            subscriber.stop()


def count_numbers(tally, begun, numbers):
    """The numbers above `begun` were published after the confirmation. Those after the last one may still be under way."""
    tally.acknowledged += len(numbers)
    tally.lost += len(set(range(begun + 1, max(numbers, default=0))).difference(numbers))
    tally.doubled += len(numbers) - len(set(numbers))
    if overtaken := sum(later < earlier for earlier, later in itertools.pairwise(numbers)):
        tally.fail("a message is out of order", overtaken)


@contextmanager
def numbered_messages(stage, publishing_nodes):
    """Yields the traffic of the publishers, and the subscribers. After the body, each subscriber must get new messages."""
    kinds = (Publisher, ScriptPublisher, ScriptPublisher)
    publishers = [stage.start(kind, node) for node in publishing_nodes for kind in kinds]
    channels = sorted({publisher.channel for publisher in publishers})

    def begun():
        return {channel: sum(one.begun for one in publishers if one.channel == channel) for channel in channels}

    def has_passed(marks, subscriber):
        return all(int(last) > mark for channel, mark in marks.items() for last in subscriber.payloads(channel)[-1:] or [0])

    with subscribed(stage, stage.servers.nodes, [channels] * stage.scale, begun) as subscribers, stage.traffic(*publishers) as traffic:
        yield traffic, subscribers
        await_all(subscribers, "no new message arrives", partial(has_passed, begun()))
    for subscriber in subscribers:
        for before, payloads in itertools.chain(*subscriber.subscriptions.values()):
            count_numbers(subscriber.tally, before, list(map(int, payloads)))


def healthy(stage):
    with numbered_messages(stage, stage.servers.writable) as (traffic, _):
        traffic.compare_waits()
        time.sleep(HEALTHY_S)


def hang(is_leader, stage):
    """The last node hangs, and may cost any subscriber its connection. Valkey has no failover here, so only a follower compares with it."""
    servers, node = stage.servers, stage.servers.nodes[-1]
    servers.lead_all(node if is_leader else servers.nodes[0])
    # No writer uses the node that hangs.
    stage.nodes = [other for other in stage.nodes if other != node]
    with numbered_messages(stage, [other for other in servers.writable if other != node]) as (traffic, subscribers):
        if not is_leader:
            traffic.compare_waits()
        for subscriber in subscribers:
            subscriber.tally.may_close = True
        with faults.paused(servers, node):
            time.sleep(max(stage.lengths_s, default=HANG_S))
        faults.await_recovery(servers, node)


def large_delete(stage):
    """One subscriber of each node gets the deletions too. The others want only the few keys that expire meanwhile."""
    nodes = stage.servers.writable
    # The deleted keys are in one shard, as after the slots have gathered.
    due = {DELETED: [f"own:{{deleted}}:{at:032}" for at in range(DELETED_KEYS)], EXPIRED: [f"own:{at}" for at in range(EXPIRING_KEYS)]}

    def events(subscriber, channel):
        """Without the keys of the bystanders."""
        return Counter(key for _, keys in subscriber.subscriptions[channel] for key in keys[:] if key.startswith("own:"))

    def has_ended(subscriber):
        return subscriber.closings() or all(len(events(subscriber, channel)) == len(due[channel]) for channel in subscriber.channels)

    for node in nodes:
        with inspector(stage.servers.port_of(node)) as server:
            server.config_set("notify-keyspace-events", "Egx")
    with inspector(stage.ports[0]) as server:
        for at in range(0, DELETED_KEYS, MSET_KEYS):
            server.mset(dict.fromkeys(due[DELETED][at : at + MSET_KEYS], 1))
        with subscribed(stage, nodes, [[DELETED, EXPIRED], *[[EXPIRED]] * stage.scale]) as subscribers, stage.traffic() as traffic:
            traffic.compare_waits()
            pipeline = server.pipeline(transaction=False)
            for key in due[EXPIRED]:
                pipeline.set(key, 1, px=TTL_MS)
            assert pipeline.delete(*due[DELETED]).execute()[-1] == DELETED_KEYS
            await_all(subscribers, "events are missing", has_ended)
    for subscriber in subscribers:
        for channel in subscriber.channels:
            counts = events(subscriber, channel)
            subscriber.tally.acknowledged += counts.total()
            for key in due[channel]:
                subscriber.tally.compare(True, counts[key])


SCENARIOS = {
    "subscribers": healthy,
    "hung-follower": partial(hang, False),
    "hung-leader": partial(hang, True),
    "large-delete": large_delete,
}
