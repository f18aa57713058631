"""A page cache that outgrows `maxmemory`, beside whatever else the server holds."""

import itertools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import redis

from benches.local_cluster import PATIENCE_S

PAGE = os.urandom(32 << 10)
TTL_S = 3600
WRITERS = 8
# At this pace a page stays for minutes. So does a session or a job's result that a library stores as it would a page.
PAUSE_S = 0.25


class PageCache:
    """Every other page has a TTL, as in Django. The others have none, as in Rails."""

    def __init__(self, url: str) -> None:
        self.client = redis.Redis.from_url(url, socket_timeout=PATIENCE_S)
        self.numbers = itertools.count()
        self.capacity = self.client.info("memory")["maxmemory"] // len(PAGE)

    def write(self, _turn: int = 0) -> str:
        number = next(self.numbers)
        self.client.set(f"page:{number}", PAGE, ex=TTL_S if number % 2 else None)
        return f"page:{number}"

    def fill(self) -> list[str]:
        """Writes as many pages as the cache can hold."""
        with ThreadPoolExecutor(WRITERS) as pool:
            return list(pool.map(self.write, range(self.capacity)))

    def overflow(self) -> str:
        """Writes twice as many, so that plain LRU would evict every older key. Returns the figures."""
        older = [self.write() for _ in range(4 * WRITERS)]
        newer = self.fill() + self.fill()
        stayed, evicted = self.client.exists(*older), self.client.info("stats")["evicted_keys"]
        assert stayed == 0 and evicted >= len(older), f"{stayed} of {len(older)} old pages have stayed; {evicted} keys were evicted"
        cached = self.client.exists(*newer)
        assert cached >= self.capacity // 4, f"the cache holds only {cached} pages of {self.capacity}"
        return f"{len(newer) - cached} of {len(newer)} new pages were evicted, and all older ones"

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Fills the cache, and keeps it evicting during the body."""
        stop = threading.Event()

        def write_paced() -> None:
            while not stop.wait(PAUSE_S):
                self.write()

        self.fill()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write_paced)
            try:
                yield
            finally:
                stop.set()
            writer.result()
