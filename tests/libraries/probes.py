"""Libraries that are tried once, without faults. A probe takes a target and a fresh key."""

import asyncio
import io
import logging
from functools import partial

import aiocache.lock
import bullmq
import cachelib
import cashews
import checks
import dramatiq
import flask
import flask_caching
import flask_limiter
import flask_session
import huey
import kombu
import limits
import redis
import redis_lock
import requests
import requests_cache
import rq
import sherlock
import throttled.exceptions
import urllib3
from checks import LIMIT, equal
from django.core.cache.backends.redis import RedisCache
from dramatiq.brokers.redis import RedisBroker

# Groups of `COMMAND DOCS` that raftcache lacks.
MISSING_GROUPS = {"hash", "list", "set", "sorted-set", "stream", "pubsub"}


def client(target):
    return redis.Redis.from_url(target.url())


def django_cache(target, key):
    cache = RedisCache(target.url(), {})
    cache.set_many({f"{{{key}}}a": 1, f"{{{key}}}b": [2]})
    equal(cache.get_many([f"{{{key}}}a", f"{{{key}}}b"]), {f"{{{key}}}a": 1, f"{{{key}}}b": [2]})
    equal([cache.add(key, 1), cache.add(key, 5), cache.incr(key), cache.delete(key)], [True, False, 2, True])


def django_set_many(target, key):
    cache, values = RedisCache(target.url(), {}), {f"{key}:{number}": number for number in range(20)}
    cache.set_many(values)
    equal(cache.get_many(values), values)


def cachelib_cache(target, key):
    cache = cachelib.RedisCache(client(target), key_prefix=key)
    cache.set_many({"a": 1, "b": [2]})
    equal([cache.get_many("a", "b"), cache.add("a", 5), cache.inc("n"), cache.inc("n")], [[1, [2]], False, 1, 2])
    cache.clear()
    equal(cache.get("a"), None)


def flask_app(view, **config):
    app = flask.Flask(__name__)
    app.config.update(config)
    app.add_url_rule("/", "page", view(app))
    return app.test_client()


def flask_cached_view(target, key):
    calls = iter("123")
    config = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": target.url(), "CACHE_KEY_PREFIX": key}
    browser = flask_app(lambda app: flask_caching.Cache(app).cached(60)(lambda: next(calls)), **config)
    equal([browser.get("/").text for _ in range(3)], ["1"] * 3)


def flask_sessions(target, _key):
    def count():
        flask.session["count"] = flask.session.get("count", 0) + 1
        return str(flask.session["count"])

    browser = flask_app(lambda _: count, SESSION_TYPE="redis", SESSION_REDIS=client(target))
    flask_session.Session(browser.application)
    equal([browser.get("/").text for _ in range(3)], ["1", "2", "3"])


def flask_limit(target, key):
    limiter = flask_limiter.Limiter(lambda: key, default_limits=["2/hour"], storage_uri=target.url())
    browser = flask_app(lambda _: lambda: "")
    limiter.init_app(browser.application)
    equal([browser.get("/").status_code for _ in range(3)], [200, 200, 429])


async def aiocache_lock(target, key):
    host, port = target.address.rsplit(":", 1)
    async with aiocache.RedisCache(endpoint=host, port=int(port)) as cache:
        async with aiocache.lock.RedLock(cache, key, lease=60):
            equal([await cache.increment(key), await cache.exists(f"{key}-lock")], [1, True])
        equal(await cache.exists(f"{key}-lock"), False)
        async with aiocache.lock.OptimisticLock(cache, key) as lock:
            await lock.cas("new")
        equal(await cache.get(key), "new")


async def cashews_lock(target, key):
    cache = cashews.Cache()
    cache.setup(target.url(), suppress=False)
    try:
        async with cache.lock(f"{key}:lock", expire=60):
            equal([await cache.incr(key, expire=60) for _ in range(2)], [1, 2])
            equal(await cache.is_locked(f"{key}:lock"), True)
        equal(await cache.is_locked(f"{key}:lock"), False)
    finally:
        await cache.close()


def two_locks(first, second):
    equal([first.acquire(blocking=False), second.acquire(blocking=False)], [True, False])
    first.release()
    equal(second.acquire(blocking=False), True)


def sherlock_lock(target, key):
    two_locks(*(sherlock.RedisLock(key, client=client(target)) for _ in range(2)))


def python_redis_lock(target, key):
    logging.getLogger("redis_lock").setLevel(logging.ERROR)
    two_locks(*(redis_lock.Lock(client(target), f"{{{key}}}", expire=60) for _ in range(2)))


class Origin(requests.adapters.HTTPAdapter):
    """Answers every request without a network."""

    def send(self, request, **_):
        raw = urllib3.HTTPResponse(io.BytesIO(b"page"), status=200, preload_content=False, request_url=request.url)
        return self.build_response(request, raw)


def cached_requests(target, key):
    session = requests_cache.CachedSession(backend=requests_cache.RedisCache(key, connection=client(target)))
    session.mount("http://", Origin())
    equal([session.get("http://origin.invalid/").from_cache for _ in range(2)], [False, True])


def moving_window(target, key):
    limiter = limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(target.url()))
    equal([limiter.hit(limits.RateLimitItemPerHour(1), key) for _ in range(2)], [True, False])


def throttled_bucket(algorithm, target, key):
    equal(checks.throttle(target, algorithm).limit(key).state.remaining, LIMIT - 1)


def throttled_untagged(target, key):
    limiter = checks.throttle(target, "sliding_window")
    equal([limiter.limit(f"{key}:{number}").limited for number in range(20)], [False] * 20)


def rq_enqueue(target, key):
    queue = rq.Queue(key, connection=client(target))
    queue.enqueue("builtins.len", "job")
    equal(queue.count, 1)


def kombu_queue(target, key):
    with kombu.Connection(f"redis://{target.address}") as connection, connection.SimpleQueue(key) as queue:
        queue.put("job")
        equal(queue.qsize(), 1)


def dramatiq_enqueue(target, key):
    broker = RedisBroker(client=client(target), namespace=f"{{{key}}}")
    broker.enqueue(dramatiq.Message(queue_name="jobs", actor_name="job", args=(), kwargs={}, options={}))
    equal(broker.do_qsize("jobs"), 1)


def huey_enqueue(target, key):
    queue = huey.RedisHuey(key, url=target.url())
    queue.task(name="job")(lambda: None)()
    equal(queue.pending_count(), 1)


async def bullmq_add(target, key):
    queue = bullmq.Queue(f"{{{key}}}", {"connection": target.url()})
    try:
        equal((await queue.add("job", {})).id, "1")
    finally:
        await queue.close()


def blocking(probe):
    return lambda target, key: asyncio.run(probe(target, key))


# By "package: use", as in docs/reference/libraries.md: the probe, and the first command that raftcache refuses.
# CROSSSLOT stands for a probe that needs a cluster of one shard.
PROBES = {
    "Django: RedisCache": (django_cache, None),
    "Django: set_many without a hash tag": (django_set_many, "CROSSSLOT"),
    "cachelib: RedisCache": (cachelib_cache, None),
    "Flask-Caching: cached view": (flask_cached_view, None),
    "Flask-Session: sessions": (flask_sessions, None),
    "Flask-Limiter: fixed window": (flask_limit, None),
    "aiocache: cache and locks": (blocking(aiocache_lock), None),
    "cashews: counter and lock": (blocking(cashews_lock), None),
    "sherlock: RedisLock": (sherlock_lock, None),
    "throttled-py: sliding window without a hash tag": (throttled_untagged, "CROSSSLOT"),
    "throttled-py: token bucket": (partial(throttled_bucket, "token_bucket"), "HMGET"),
    "throttled-py: leaking bucket": (partial(throttled_bucket, "leaking_bucket"), "HMGET"),
    "limits: moving window": (moving_window, "LINDEX"),
    "python-redis-lock: Lock": (python_redis_lock, "LPUSH"),
    "requests-cache: CachedSession": (cached_requests, "HGET"),
    "rq: enqueue": (rq_enqueue, "SADD"),
    "kombu: SimpleQueue": (kombu_queue, "LLEN"),
    "dramatiq: enqueue": (dramatiq_enqueue, "ZADD"),
    "huey: enqueue": (huey_enqueue, "LPUSH"),
    "bullmq: add": (blocking(bullmq_add), "HGET"),
}


def first_missing_command(target, call):
    """Runs `call` on a Redis that nothing else uses, and finds the command with MONITOR, also inside scripts."""
    with client(target).monitor() as monitor:
        call()
        client(target).echo("end of probe")
        names = []
        while (command := monitor.next_command()["command"]) != "ECHO end of probe":
            names.append(command.split()[0].lower())
    docs = raw_command(target, "COMMAND", "DOCS", *set(names))
    groups = {name: doc[doc.index("group") + 1] for name, doc in zip(docs[::2], docs[1::2], strict=True)}
    return next((name.upper() for name in names if groups[name] in MISSING_GROUPS), None)


def raw_command(target, *args):
    with redis.Redis.from_url(target.url(), protocol=2, decode_responses=True) as connection:
        connection.response_callbacks.clear()
        return connection.execute_command(*args)


def refusal(call):
    try:
        call()
    except redis.ResponseError as error:
        return error
    except throttled.exceptions.StoreUnavailableError as error:
        return error.__cause__
    raise AssertionError("the library works now: update PROBES and docs/reference/libraries.md")


def run(name, target, key):
    probe, missing = PROBES[name]
    call = partial(probe, target, key)
    if target.shards is None:
        equal(first_missing_command(target, call), None if missing == "CROSSSLOT" else missing)
    elif missing is None or (missing == "CROSSSLOT" and target.shards == 1):
        call()
    elif missing == "CROSSSLOT":
        error = refusal(call)
        assert isinstance(error, redis.exceptions.ClusterCrossSlotError) or missing in str(error), repr(error)
    else:
        text = str(refusal(call)).lower()
        # Redis's error for an unknown command in a script does not name it. A run with --redis checks the name.
        assert f"'{missing.lower()}'" in text or "unknown redis command called from script" in text, text
        equal(raw_command(target, "COMMAND", "INFO", missing), [None])
