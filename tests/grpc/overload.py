"""The library's five attempts outlast a full queue."""

import uuid

import cache_pb2 as pb
from cache_pb2_grpc import CacheServiceStub
from programs import REPOSITORY

CALLS = 300


def test_keyed_writes_outlast_a_full_queue(new_cluster):
    cluster = new_cluster({"forward.queue_operations_max": 6})
    config = (REPOSITORY / "proto/service_config.json").read_text()
    leader, _ = cluster.leaders()[cluster.owners(["n"])[0]]
    follower = next(node for node in cluster.nodes if node.number != leader)
    with cluster.channel(follower, options=[("grpc.service_config", config)]) as channel:
        increment, request = CacheServiceStub(channel).Increment, pb.IncrementRequest(key="n", delta=1)
        calls = [increment.future(request, metadata=[("idempotency-key", str(uuid.uuid4()))]) for _ in range(CALLS)]
        assert sorted(call.result().value for call in calls) == list(range(1, CALLS + 1))
    refused = [node.metrics("requests_refused_total") for node in cluster.nodes]
    assert sum(count for series in refused for name, count in series.items() if 'limit="forward"' in name) > 0
