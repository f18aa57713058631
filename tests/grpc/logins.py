"""TLS and users."""

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub

from benches.local_cluster import PATIENCE_S


def test_a_user_reaches_only_its_keys(secure_cluster):
    secure_cluster.add_user("logins", "secret", "~logins:*", "+@read", "+@write")
    with secure_cluster.channel(secure_cluster.entry, user="logins", password="secret") as channel:
        cache = CacheServiceStub(channel)
        assert cache.Set(pb.SetRequest(key="logins:own", value="1"), timeout=PATIENCE_S).applied
        with pytest.raises(grpc.RpcError) as denied:
            cache.Set(pb.SetRequest(key="other", value="1"), timeout=PATIENCE_S)
    assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
