"""Libraries that must give exact results while leaders are killed.

A check takes a target and an iterator of fresh keys. It does one round of work for each key, and asserts the result.
"""

import asyncio
import os
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from itertools import chain
from pathlib import Path

import django.conf
import django.core.cache.backends.redis
import dogpile.cache
import httpx
import limits
import pottery
import redis
import redis.asyncio
import redis_lock
import redlock
import slowapi
import throttled
from django_redis.cache import RedisCache
from slowapi.errors import RateLimitExceeded
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from benches.local_cluster import PATIENCE_S

HERE = Path(__file__).parent
THREADS = 4
# Paces the clients. Far below an election timeout, so that every check sends commands during every failover.
PAUSE_S = 0.15
# No lock expires during the test: one that is not released makes the next caller give up.
LOCK_TTL_S = 600
# Each round of a rate limiter has THREADS * STEPS requests. LIMIT is no multiple of THREADS, so threads race for the last.
STEPS, LIMIT = 5, 10

django.conf.settings.configure()


class Skip(Exception):
    """The check needs something that this machine lacks."""


def equal(found, expected):
    assert found == expected, f"found {found!r}, expected {expected!r}"


def race(step, steps=1):
    """The results of `steps` calls of `step(thread)` in each thread. The threads begin each call together."""
    barrier = threading.Barrier(THREADS)

    def call(thread):
        barrier.wait(PATIENCE_S)
        return step(thread)

    results = []
    with ThreadPoolExecutor(THREADS) as pool:
        for _ in range(steps):
            results += pool.map(call, range(THREADS))
            time.sleep(PAUSE_S)
    return results


def exclusion(target, keys, hold):
    """Threads read and rewrite a counter within `hold(name)`, which must keep them apart."""
    client, inside = redis.Redis.from_url(target.url()), threading.Lock()

    def add_one(key, _thread):
        with hold(f"{key}:lock"):
            assert inside.acquire(blocking=False), "two threads hold the lock"
            try:
                count = int(client.get(key) or 0) + 1
                time.sleep(PAUSE_S)
                client.set(key, count)
            finally:
                inside.release()
        return count

    for key in keys:
        equal(sorted(race(partial(add_one, key))), list(range(1, THREADS + 1)))


def admission(keys, hit):
    """Threads call `hit(key)`, which must be true exactly LIMIT times."""
    for key in keys:
        equal(sum(race(lambda _, key=key: hit(key), STEPS)), LIMIT)


def redis_py_lock(target, keys):
    client = redis.Redis.from_url(target.url())

    @contextmanager
    def hold(name):
        with client.lock(name, timeout=LOCK_TTL_S, sleep=PAUSE_S, blocking_timeout=PATIENCE_S) as lock:
            lock.extend(LOCK_TTL_S)
            assert client.ttl(name) > LOCK_TTL_S, "extend added no time"
            lock.reacquire()
            assert client.ttl(name) <= LOCK_TTL_S, "reacquire did not reset the time"
            yield

    exclusion(target, keys, hold)


def redis_lock_async(target, keys):
    async def add_one(client, key):
        async with client.lock(f"{key}:lock", timeout=LOCK_TTL_S, sleep=PAUSE_S, blocking_timeout=PATIENCE_S):
            count = int(await client.get(key) or 0) + 1
            await asyncio.sleep(PAUSE_S)
            await client.set(key, count)
        return count

    async def rounds():
        async with redis.asyncio.Redis.from_url(target.url()) as client:
            for key in keys:
                counts = await asyncio.gather(*(add_one(client, key) for _ in range(THREADS)))
                equal(sorted(counts), list(range(1, THREADS + 1)))

    asyncio.run(rounds())


def redlock_py(target, keys):
    manager = redlock.Redlock([target.url()], retry_count=PATIENCE_S / PAUSE_S, retry_delay=PAUSE_S)

    @contextmanager
    def hold(name):
        lock = manager.lock(name, LOCK_TTL_S * 1000)
        assert lock, "the lock was never released"
        try:
            yield
        finally:
            manager.unlock(lock)

    exclusion(target, keys, hold)


def pottery_redlock(target, keys):
    masters = {redis.Redis.from_url(target.url())}
    options = {"auto_release_time": LOCK_TTL_S, "context_manager_timeout": PATIENCE_S, "raise_on_redis_errors": True}
    exclusion(target, keys, lambda name: pottery.Redlock(key=name, masters=masters, **options))


def python_redis_lock(target, keys):
    client = redis.Redis.from_url(target.url())
    exclusion(target, keys, lambda name: redis_lock.Lock(client, name, expire=LOCK_TTL_S))


def django_set_many(target, keys):
    cache = django.core.cache.backends.redis.RedisCache(target.url(), {})
    for key in keys:
        values = {f"{key}:{number}": number for number in range(20)}
        cache.set_many(values)
        equal(cache.get_many(values), values)
        time.sleep(PAUSE_S)


def django_lock(target, keys):
    cache = RedisCache(target.url(1), {})
    exclusion(target, keys, lambda name: cache.lock(name, timeout=LOCK_TTL_S, sleep=PAUSE_S, blocking_timeout=PATIENCE_S))


def django_incr(target, keys):
    cache = RedisCache(target.url(1), {})
    databases = [redis.Redis.from_url(target.url(number)) for number in (0, 1)]

    def count(key):
        for _ in range(100):
            yield cache.incr(key)
            time.sleep(PAUSE_S / 8)

    for key in keys:
        cache.set(key, 0)
        equal(sorted(chain.from_iterable(race(lambda _, key=key: list(count(key))))), list(range(1, 401)))
        equal(cache.get(key), 400)
        equal([database.get(str(cache.make_key(key))) for database in databases], [None, b"400"])


def dogpile_lock(target, keys):
    arguments = {"url": target.url(), "distributed_lock": True, "thread_local_lock": False}
    arguments |= {"lock_timeout": LOCK_TTL_S, "lock_sleep": PAUSE_S, "lock_blocking_timeout": PATIENCE_S}
    # A region for each thread, as if they were processes: only the server's lock keeps them apart.
    regions = [dogpile.cache.make_region().configure("dogpile.cache.redis", arguments=arguments) for _ in range(THREADS)]

    def get(key, creators, thread):
        def create():
            creators.append(thread)
            time.sleep(PAUSE_S)
            return thread

        return regions[thread].get_or_create(key, create)

    for key in keys:
        creators = []
        values = race(partial(get, key, creators))
        equal(len(creators), 1)
        equal(values, creators * THREADS)


def limits_window(strategy, target, keys):
    limiter = strategy(limits.storage.storage_from_string(target.url()))
    admission(keys, partial(limiter.hit, limits.RateLimitItemPerHour(LIMIT)))


def slowapi_route(target, keys):
    limiter = slowapi.Limiter(key_func=lambda request: request.headers["user"], storage_uri=target.url())

    # Not a coroutine, so that Starlette runs the requests in parallel threads.
    @limiter.limit(f"{LIMIT}/hour")
    def page(request):
        return Response()

    app = Starlette(routes=[Route("/", page)], exception_handlers={RateLimitExceeded: slowapi._rate_limit_exceeded_handler})
    app.state.limiter = limiter

    async def rounds():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as client:
            for key in keys:
                codes = []
                for _ in range(STEPS):
                    replies = await asyncio.gather(*(client.get("/", headers={"user": key}) for _ in range(THREADS)))
                    codes += [reply.status_code for reply in replies]
                    await asyncio.sleep(PAUSE_S)
                equal(sorted(codes), [200] * LIMIT + [429] * (THREADS * STEPS - LIMIT))

    asyncio.run(rounds())


def throttle(target, algorithm):
    # The windows are aligned to the wall clock. A long one does not end during the test.
    quota = throttled.per_duration(timedelta(days=1000), LIMIT)
    return throttled.Throttled(using=algorithm, quota=quota, store=throttled.RedisStore(server=target.url()))


def throttled_strings(algorithm, target, keys):
    limiter = throttle(target, algorithm)
    admission(keys, lambda key: not limiter.limit(key).limited)


def require(what, command, env=None):
    if not shutil.which(command[0]) or subprocess.run(command, env=env, capture_output=True, check=False).returncode:
        raise Skip(f"{what} is not installed")


def php_sessions(target, keys):
    require("php with phpredis", ["php", "--ri", "redis"])
    settings = {
        "session.save_handler": "redis",
        "session.save_path": f"tcp://{target.address}",
        "redis.session.locking_enabled": 1,
        "redis.session.lock_expire": LOCK_TTL_S,
        "redis.session.lock_wait_time": int(PAUSE_S * 1e6),
        "redis.session.lock_retries": int(PATIENCE_S / PAUSE_S),
    }
    php = ["php", *(f"-d{name}={value}" for name, value in settings.items()), HERE / "session.php"]

    def request(key, _thread=None):
        done = subprocess.run([*php, key], capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
        assert done.returncode == 0 and not done.stderr, done.stdout + done.stderr
        return int(done.stdout)

    for key in keys:
        equal([request(key) for _ in range(3)], [1, 2, 3])
        equal(sorted(race(partial(request, key))), list(range(4, 4 + THREADS)))


def rounds_of_program(command, keys, env=None):
    """The program reads a key from each line, and answers "ok"."""
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        for key in keys:
            print(key, file=program.stdin, flush=True)
            equal(program.stdout.readline().strip(), "ok")
    equal(program.returncode, 0)


def paced(keys):
    for key in keys:
        yield key
        time.sleep(PAUSE_S)


def php_framework(name, package, target, keys):
    require(f"php with {package}", ["php", "-r", f"require '{package}/autoload.php'; new Redis();"])
    rounds_of_program(["php", HERE / "frameworks.php", name, *target.address.split(":")], paced(keys))


def sidekiq_rounds(keys, **variables):
    require("Sidekiq", ["sidekiq", "--version"])
    command = ["sidekiq", "--require", HERE.resolve() / "sidekiq_worker.rb", "--concurrency", "2"]
    rounds_of_program(command, keys, os.environ | variables)


def sidekiq(target, keys):
    sidekiq_rounds(paced(keys), REDIS_URL=f"redis://{target.address}")


def node_redis(mode, target, keys):
    # For a Node.js that is not Debian's, beside Debian's node-redis.
    env = os.environ | {"NODE_PATH": os.pathsep.join(filter(None, [os.getenv("NODE_PATH"), "/usr/share/nodejs"]))}
    require("node with node-redis", ["node", "--eval", "require.resolve('redis')"], env)
    address = target.address if mode in ("plain", "modules") else target.cluster_address
    if not address:
        raise Skip("no --redis-cluster")
    rounds_of_program(["node", HERE / "node-redis.js", mode, f"redis://{address}"], keys, env)


# By "package: use", as in docs/reference/libraries.md.
CHECKS = {
    "redis: Lock": redis_py_lock,
    "redis: asyncio Lock": redis_lock_async,
    "redlock-py: lock": redlock_py,
    "pottery: Redlock": pottery_redlock,
    "python-redis-lock: Lock": python_redis_lock,
    "Django: set_many": django_set_many,
    "django-redis: lock": django_lock,
    "django-redis: incr": django_incr,
    "dogpile.cache: distributed lock": dogpile_lock,
    "limits: fixed window": partial(limits_window, limits.strategies.FixedWindowRateLimiter),
    "limits: sliding window counter": partial(limits_window, limits.strategies.SlidingWindowCounterRateLimiter),
    "limits: moving window": partial(limits_window, limits.strategies.MovingWindowRateLimiter),
    "slowapi: route limit": slowapi_route,
    "throttled-py: fixed window": partial(throttled_strings, "fixed_window"),
    "throttled-py: sliding window": partial(throttled_strings, "sliding_window"),
    "throttled-py: GCRA": partial(throttled_strings, "gcra"),
    "phpredis: sessions with locking": php_sessions,
    "Laravel: queue and cache": partial(php_framework, "laravel", "Illuminate/Queue"),
    "Symfony: tag-aware cache": partial(php_framework, "symfony", "Symfony/Component/Cache"),
    "Symfony: Messenger": partial(php_framework, "messenger", "Symfony/Component/Messenger/Bridge/Redis"),
    "Sidekiq: jobs and heartbeat": sidekiq,
    "node-redis: createClient": partial(node_redis, "plain"),
    "node-redis: createCluster": partial(node_redis, "cluster"),
}
