import os
from collections.abc import Iterator
from contextlib import contextmanager

import cache_pb2 as pb
from cache_pb2_grpc import CacheServiceStub
from connect import once


@contextmanager
def locked(cache: CacheServiceStub, key: str) -> Iterator[pb.Watch]:
    """Waits for the lock, and holds it for at most 10 s. Yields its fence: the key and the token."""
    request = pb.LockRequest(key=key, owner=os.urandom(16), ttl=pb.Ttl(seconds=10), wait=pb.Ttl(seconds=3600))
    while not (lock := cache.Lock(request, metadata=once())).held:
        pass
    try:
        yield pb.Watch(key=key, version=lock.token)
    finally:
        cache.Unlock(pb.UnlockRequest(key=key, owner=request.owner, token=lock.token), metadata=once())


def set_fenced(cache: CacheServiceStub, fence: pb.Watch, key: str, value: str) -> bool:
    """Returns false, and writes nothing, if the lock has expired or changed hands."""
    write = pb.BatchOperation(set=pb.SetRequest(key=key, value=value))
    batch = pb.BatchRequest(atomic=True, watches=[fence], operations=[write])
    return not cache.Batch(batch, metadata=once()).aborted
