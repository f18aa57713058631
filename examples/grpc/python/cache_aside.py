import logging
from collections.abc import Callable
from contextlib import suppress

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
        return found.entry.value or found.entry.value_bytes.decode()
    try:
        value = load()
        try:
            cache.Fill(pb.FillRequest(key=key, token=found.token, value=value, ttl=pb.Ttl(seconds=60)), metadata=once())
        except grpc.RpcError as error:
            # That code means that the key changed during the load.
            if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
                logging.getLogger(__name__).warning("%s is not cached: %s", key, error)
        return value
    finally:
        # If nothing was stored, the next caller may load at once. If this fails, the token expires.
        with suppress(grpc.RpcError):
            cache.ReleaseFill(pb.ReleaseFillRequest(key=key, token=found.token))
