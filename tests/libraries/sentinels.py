"""Clients that find their node through Sentinel, and go on after it is killed."""

import time

import redis
from checks import PAUSE_S, equal, sidekiq_rounds

from benches.local_cluster import PATIENCE_S

FAILOVER_S = 3


def redis_py(cluster, keys):
    client = redis.Sentinel([("127.0.0.1", node.port["resp"]) for node in cluster.nodes]).master_for("mymaster")
    written = []
    for key in keys:
        deadline = time.monotonic() + PATIENCE_S
        # Enough keys to need every shard.
        written += [f"{key}:{number}" for number in range(40)]
        while True:
            try:
                client.mset(dict.fromkeys(written[-40:], 1))
                break
            except redis.ConnectionError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(PAUSE_S)
        equal(client.exists(*written), len(written))


def sidekiq(cluster, keys):
    sidekiq_rounds(keys, SENTINELS=cluster.addresses("resp"))


def master(cluster):
    """The node that all nodes name, or None."""
    ports = set()
    for node in cluster.nodes:
        with redis.Redis("127.0.0.1", node.port["resp"]) as client:
            ports.add(client.sentinel_masters().get("mymaster", {}).get("port"))
    return next((node for node in cluster.nodes if ports == {node.port["resp"]}), None)


def run(name, cluster, fresh_key):
    seconds = []

    def keys():
        yield fresh_key()
        equal(master(cluster), node)
        node.kill()
        killed = time.monotonic()
        yield fresh_key()
        seconds.append(time.monotonic() - killed)

    for stopped in cluster.nodes:
        if not stopped.process:
            cluster.launch(stopped)
    cluster.wait_ready()
    # A node that has just become ready may still take over.
    seen = []

    def is_settled():
        seen.append((master(cluster), time.monotonic()))
        if seen[0][0] != seen[-1][0]:
            del seen[:-1]
        return seen[0][0] and seen[-1][1] - seen[0][1] > 1

    cluster.wait("all nodes to name one master for a second", is_settled)
    node = seen[0][0]
    USES[name](cluster, keys())
    assert seconds[0] < FAILOVER_S, f"it went on after {seconds[0]:.1f} s"
    return f": went on after {seconds[0]:.1f} s"


USES = {"redis: Sentinel": redis_py, "Sidekiq: Sentinel": sidekiq}
