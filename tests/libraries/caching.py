"""redis-py's client-side cache: how long it serves a value after a newer write was acknowledged."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import redis
from checks import Skip
from redis.cache import CacheConfig

STALENESS_MAX_S = 2
KEYS, WRITES = 8, 3
PAUSE_S = 0.02


def client_cache(target, keys: Iterator[str]) -> str:
    """One client counts on keys of several shards, while another reads them through its cache."""
    cached = redis.Redis.from_url(target.url(), protocol=3, cache_config=CacheConfig())
    writer = redis.Redis.from_url(target.url())
    if target.shards is None and [int(part) for part in writer.info()["redis_version"].split(".")] < [7, 4]:
        raise Skip("redis-py caches only with Redis 7.4 or later")
    # By key and value, when the write that replaced the value was acknowledged.
    replaced_at: dict[tuple[str, int], float] = {}
    stalest_s, reads, hits = 0.0, 0, 0

    def write(names: list[str]) -> None:
        for name in names * WRITES:
            old = writer.incr(name) - 1
            replaced_at[name, old] = time.monotonic()
            time.sleep(PAUSE_S)

    def entries() -> list[object]:
        return list(cached.get_cache().collection.values())

    def read(name: str) -> int:
        nonlocal stalest_s, reads, hits
        before, began = entries(), time.monotonic()
        value = int(cached.get(name))
        stalest_s = max(stalest_s, began - replaced_at.get((name, value), began))
        assert stalest_s <= STALENESS_MAX_S, f"{name} was {value}, {stalest_s:.3f} s after a newer write"
        # A miss stores a new entry.
        hits += bool(entries()) and set(map(id, entries())) <= set(map(id, before))
        reads += 1
        return value

    with ThreadPoolExecutor(1) as pool:
        for key in keys:
            names = [f"{key}-{number}" for number in range(KEYS)]
            writer.mset(dict.fromkeys(names, 0))
            writing = pool.submit(write, names)
            while min(map(read, names)) < WRITES and not (writing.done() and writing.exception()):
                time.sleep(PAUSE_S)
            writing.result()
            cached.delete(*names)
            assert cached.get(names[0]) is None, "the cache hides the client's own write"
    assert hits > 0, "no read came from the cache"
    return f", {hits} of {reads} reads from the cache, stale for at most {stalest_s:.3f} s"


CHECKS = {"redis: CacheConfig": client_cache}
