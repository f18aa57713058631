"""Libraries that are tried once, without faults. A probe takes a target and a fresh key."""

import asyncio
import io
from functools import partial

import aiocache.lock
import cachelib
import cashews
import checks
import flask
import flask_caching
import flask_limiter
import flask_session
import redis
import requests
import requests_cache
import sherlock
import urllib3
from checks import LIMIT, equal
from django.core.cache.backends.redis import RedisCache


def client(target):
    return redis.Redis.from_url(target.url())


def django_cache(target, key):
    cache = RedisCache(target.url(), {})
    equal([cache.add(key, 1), cache.add(key, 5), cache.incr(key), cache.delete(key)], [True, False, 2, True])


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


class Origin(requests.adapters.HTTPAdapter):
    """Answers every request without a network."""

    def send(self, request, **_):
        raw = urllib3.HTTPResponse(io.BytesIO(b"page"), status=200, preload_content=False, request_url=request.url)
        return self.build_response(request, raw)


def cached_requests(target, key):
    session = requests_cache.CachedSession(backend=requests_cache.RedisCache(key, connection=client(target)))
    session.mount("http://", Origin())
    equal([session.get("http://origin.invalid/").from_cache for _ in range(2)], [False, True])


def throttled_bucket(algorithm, target, key):
    equal(checks.throttle(target, algorithm).limit(key).state.remaining, LIMIT - 1)


def blocking(probe):
    return lambda target, key: asyncio.run(probe(target, key))


# By "package: use", as in docs/reference/libraries.md.
PROBES = {
    "Django: RedisCache": django_cache,
    "cachelib: RedisCache": cachelib_cache,
    "Flask-Caching: cached view": flask_cached_view,
    "Flask-Session: sessions": flask_sessions,
    "Flask-Limiter: fixed window": flask_limit,
    "aiocache: cache and locks": blocking(aiocache_lock),
    "cashews: counter and lock": blocking(cashews_lock),
    "sherlock: RedisLock": sherlock_lock,
    "throttled-py: token bucket": partial(throttled_bucket, "token_bucket"),
    "throttled-py: leaking bucket": partial(throttled_bucket, "leaking_bucket"),
    "requests-cache: CachedSession": cached_requests,
}
