import time
from collections.abc import Iterator

import cache_pb2 as pb
import grpc
from cache_pb2_grpc import CacheServiceStub


def watch(cache: CacheServiceStub, prefix: str) -> Iterator[pb.WatchResponse]:
    """Yields the changes of all keys with the prefix. If its node fails or is busy, it resumes at another."""
    request = pb.WatchRequest(prefix=prefix, values=True)
    while True:
        try:
            for response in cache.Watch(request):
                request.cursor = response.cursor
                yield response
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED):
                raise
            time.sleep(0.1)
