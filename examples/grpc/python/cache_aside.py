from collections.abc import Callable

import cache_pb2 as pb
import grpc
from cache_pb2_grpc import CacheServiceStub
from connect import once


def cached(cache: CacheServiceStub, key: str, load: Callable[[], str]) -> str:
    """Returns the value of the key. If it is missing, one caller loads it, and the others wait."""
    request = pb.GetOrFillRequest(key=key, wait=pb.Ttl(seconds=10), token_ttl=pb.Ttl(seconds=5))
    while (found := cache.GetOrFill(request)).state == pb.GetOrFillResponse.BUSY:
        pass
    if found.state == pb.GetOrFillResponse.HIT:
        return found.entry.value
    try:
        value = load()
    except Exception:
        cache.ReleaseFill(pb.ReleaseFillRequest(key=key, token=found.token))
        raise
    try:
        cache.Fill(pb.FillRequest(key=key, token=found.token, value=value, ttl=pb.Ttl(seconds=60)), metadata=once())
    except grpc.RpcError as error:
        # The key changed during the load, so the cache does not store this value.
        if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
            raise
    return value
