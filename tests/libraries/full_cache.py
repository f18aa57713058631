"""Jobs that wait, locks that are held and limits that are reached, while pages overflow the cache.

A use takes a target, a fresh key and `overflow`, which returns once the pages have replaced all that may be evicted.
Nothing touches the use's keys meanwhile.
"""

import asyncio
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import arq
import bullmq
import dramatiq.rate_limits.backends
import limits
import pottery
import redis
import redis_lock
import redlock
import sherlock
from checks import HERE, LIMIT, LOCK_TTL_S, equal, php_framework, require, throttle
from django.core.cache.backends.redis import RedisCache
from job_apps import APPS, BullMq, Celery
from queues import running_worker
from sizes import prints_each_number

from benches.local_cluster import PATIENCE_S

JOBS = 10
Overflow = Callable[[], None]


def backlog(library: str, target, key: str, overflow: Overflow) -> None:
    """The worker starts only after the overflow."""
    tokens, producer = [f"{key}-{number}" for number in range(JOBS)], APPS[library](target.url(), key)
    with tempfile.NamedTemporaryFile() as ledger:
        results = [producer.enqueue(ledger.name, token) for token in tokens]
        overflow()
        with running_worker(library, target.url(), key):
            equal([result() for result in results], [token.upper() for token in tokens])
        equal(Counter(Path(ledger.name).read_text().split()), Counter(tokens))


def celery_chord(target, key: str, overflow: Overflow) -> None:
    callback = Celery(target.url(), key).send_chord(JOBS, 10)
    overflow()
    with running_worker("celery", target.url(), key):
        equal(callback.get(PATIENCE_S), JOBS * 10)


def bullmq_active(target, key: str, overflow: Overflow) -> None:
    """The job completes only if its worker still has its lock."""
    app = BullMq(target.url(), key)
    result = app.enqueue()
    worker = bullmq.Worker(key, None, app.options | {"lockDuration": LOCK_TTL_S * 1000})
    job = app.run(worker.getNextJob(key))
    overflow()
    app.run(job.moveToCompleted("done", key))
    equal(result(), "done")
    app.run(worker.close())


def arq_backlog(target, key: str, overflow: Overflow) -> None:
    runs = []

    async def job(_context, number: int) -> None:
        runs.append(number)

    with asyncio.Runner() as runner:
        pool = runner.run(arq.create_pool(arq.connections.RedisSettings.from_dsn(target.url()), default_queue_name=key))
        for number in range(JOBS):
            runner.run(pool.enqueue_job("job", number))
        overflow()
        worker = arq.Worker([arq.func(job, name="job")], queue_name=key, redis_pool=pool, burst=True, handle_signals=False)
        runner.run(worker.main())
        runner.run(pool.aclose())
    equal(sorted(runs), list(range(JOBS)))


def sidekiq_backlog(target, key: str, overflow: Overflow) -> None:
    require("ruby with Sidekiq", ["ruby", "-rsidekiq", "-e", ""])
    command = ("ruby", HERE / "sidekiq.rb", target.url(), key)
    prints_each_number(JOBS, *command, JOBS)
    overflow()
    prints_each_number(JOBS, *command, 0)


def laravel_backlog(target, key: str, overflow: Overflow) -> None:
    def before_and_after() -> Iterator[str]:
        yield key
        overflow()
        yield key

    php_framework("laravel_backlog", "Illuminate/Queue", target, before_and_after())


def held_lock(make: Callable[[redis.Redis, str], object], target, key: str, overflow: Overflow) -> None:
    client = redis.Redis.from_url(target.url())
    first, second = make(client, key), make(client, key)
    equal(first.acquire(blocking=False), True)
    overflow()
    assert not second.acquire(blocking=False), "the lock has a second owner"
    first.release()
    equal(second.acquire(blocking=False), True)


def redlock_py(target, key: str, overflow: Overflow) -> None:
    lock = partial(redlock.Redlock([target.url()], retry_count=1).lock, key, LOCK_TTL_S * 1000)
    assert lock()
    overflow()
    assert not lock(), "the lock has a second owner"


def dramatiq_mutex(target, key: str, overflow: Overflow) -> None:
    """From its second holder on, a plain SET writes the mutex."""
    backend = dramatiq.rate_limits.backends.RedisBackend(url=target.url())
    mutex = dramatiq.rate_limits.ConcurrentRateLimiter(backend, key, limit=1)
    with mutex.acquire():
        pass
    with mutex.acquire():
        overflow()
        with mutex.acquire(raise_on_failure=False) as is_held:
            assert not is_held, "the lock has a second owner"


def django_add(target, key: str, overflow: Overflow) -> None:
    cache, count = RedisCache(target.url(), {}), f"{key}:count"
    cache.set(count, 0, LOCK_TTL_S)
    equal([cache.add(key, "owner", LOCK_TTL_S), cache.incr(count)], [True, 1])
    overflow()
    equal([cache.add(key, "second owner", LOCK_TTL_S), cache.incr(count)], [False, 2])


def reached_limit(hit: Callable[[], bool], overflow: Overflow) -> None:
    equal([hit() for _ in range(LIMIT)], [True] * LIMIT)
    overflow()
    assert not hit(), "the limit has started again"


def limits_window(target, key: str, overflow: Overflow) -> None:
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(target.url()))
    reached_limit(partial(limiter.hit, limits.RateLimitItemPerHour(LIMIT), key), overflow)


def throttled_gcra(target, key: str, overflow: Overflow) -> None:
    limiter = throttle(target, "gcra")
    reached_limit(lambda: not limiter.limit(key).limited, overflow)


LOCKS = {
    "redis": lambda client, key: client.lock(key, timeout=LOCK_TTL_S),
    "pottery": lambda client, key: pottery.Redlock(key=key, masters={client}, auto_release_time=LOCK_TTL_S),
    "python-redis-lock": lambda client, key: redis_lock.Lock(client, key, expire=LOCK_TTL_S),
    "sherlock": lambda client, key: sherlock.RedisLock(key, client=client, expire=LOCK_TTL_S),
}
# By "package: use", as in docs/reference/libraries.md.
USES = {
    **{f"{library}: waiting jobs": partial(backlog, library) for library in APPS},
    "celery: waiting chord": celery_chord,
    "bullmq: active job": bullmq_active,
    "arq: waiting jobs": arq_backlog,
    "Sidekiq: waiting jobs": sidekiq_backlog,
    "Laravel: waiting jobs and held lock": laravel_backlog,
    **{f"{library}: held lock": partial(held_lock, make) for library, make in LOCKS.items()},
    "redlock-py: held lock": redlock_py,
    "dramatiq: held lock": dramatiq_mutex,
    "Django: held lock and counter": django_add,
    "limits: reached limit": limits_window,
    "throttled-py: reached limit": throttled_gcra,
}
