from collections.abc import Callable

import cache_pb2 as pb
from cache_pb2_grpc import CacheServiceStub
from connect import once


def update(cache: CacheServiceStub, key: str, change: Callable[[str], str]) -> str:
    """Stores and returns change(value), and starts again if another caller wrote in between."""
    while True:
        old = cache.Get(pb.GetRequest(key=key))
        unchanged = pb.Condition(if_version=old.version) if old.found else pb.Condition(if_absent=True)
        value = change(old.value or old.value_bytes.decode())
        if cache.Set(pb.SetRequest(key=key, value=value, condition=unchanged, keep_ttl=True), metadata=once()).applied:
            return value
