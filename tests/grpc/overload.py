"""Retried calls and new watches outlast a full queue."""

import uuid

import cache_pb2 as pb
import pytest
from cache_pb2_grpc import CacheServiceStub
from programs import REPOSITORY

from benches.local_cluster import PATIENCE_S

CALLS = 300
CONFIG = [("grpc.service_config", (REPOSITORY / "proto/service_config.json").read_text())]


def test_keyed_writes_outlast_a_full_queue(new_cluster):
    cluster = new_cluster({"forward.queue_operations_max": 6})
    leader, _ = cluster.leaders()[cluster.owners(["n"])[0]]
    follower = next(node for node in cluster.nodes if node.number != leader)
    with cluster.channel(follower, options=CONFIG) as channel:
        increment, request = CacheServiceStub(channel).Increment, pb.IncrementRequest(key="n", delta=1)
        calls = [increment.future(request, metadata=[("idempotency-key", str(uuid.uuid4()))]) for _ in range(CALLS)]
        assert sorted(call.result().value for call in calls) == list(range(1, CALLS + 1))
    refused = [node.metrics("requests_refused_total") for node in cluster.nodes]
    assert sum(count for series in refused for name, count in series.items() if 'limit="forward"' in name) > 0


@pytest.mark.parametrize("options", [CONFIG, []], ids=["service config", "no retries"])
def test_a_burst_of_watches_starts(new_cluster, options):
    cluster = new_cluster({"admission.requests_max": 16, "clients.pipeline_in_flight_max": 16, "resp.pipeline_commands_max": 16})
    with cluster.channel(cluster.entry, options=options) as channel:
        cache = CacheServiceStub(channel)
        cache.Health(pb.HealthRequest(), timeout=PATIENCE_S)
        cluster.pause(cluster.entry)
        watches = [cache.Watch(pb.WatchRequest(prefix="a"), timeout=PATIENCE_S) for _ in range(CALLS)]
        cluster.resume(cluster.entry)
        assert all(next(watch).HasField("started") for watch in watches)
    assert sum(count for name, count in cluster.entry.metrics("requests_refused_total").items() if 'limit="requests"' in name) > 0
