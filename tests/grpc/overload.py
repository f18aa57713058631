"""The library's five attempts outlast a full queue."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import cache_pb2 as pb
from cache_pb2_grpc import CacheServiceStub
from programs import REPOSITORY

CALLERS, CALLS = 100, 1000


def test_keyed_writes_outlast_a_full_queue(new_cluster):
    cluster = new_cluster({"admission.requests_max": 4})
    config = (REPOSITORY / "proto/service_config.json").read_text()
    with cluster.channel(options=[("grpc.service_config", config)]) as channel, ThreadPoolExecutor(CALLERS) as pool:
        cache = CacheServiceStub(channel)

        def add(_):
            return cache.Increment(pb.IncrementRequest(key="n", delta=1), metadata=[("idempotency-key", str(uuid.uuid4()))]).value

        assert sorted(pool.map(add, range(CALLS))) == list(range(1, CALLS + 1))
    refused = [node.metrics("requests_refused_total") for node in cluster.nodes]
    assert sum(count for series in refused for name, count in series.items() if 'limit="requests"' in name) > 0
