"""Everyday uses with large requests. Libraries keep their own timeouts, and nodes their default limits.

A use takes a target, a fresh key, and a factor for its size.
"""

import asyncio
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import cycle

import bullmq
import redis
import rq
from checks import HERE, equal, require
from django.core.cache.backends.redis import RedisCache
from queues import running_worker

from benches.local_cluster import PATIENCE_S

KILL_EVERY_S = 20


def prints_each_number(count, *command):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=30 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    numbers = sorted(map(int, done.stdout.split()))
    assert numbers == list(range(count)), f"{len(numbers)} jobs of {count}"


def laravel(target, key, scale):
    require("php with Laravel", ["php", "-r", "require 'Illuminate/Queue/autoload.php'; new Redis();"])
    count = 2_000 * scale
    prints_each_number(count, "php", HERE / "laravel.php", *target.address.split(":"), f"{{{key}}}", count)


def sidekiq(target, key, scale):
    require("ruby with Sidekiq", ["ruby", "-rsidekiq", "-e", ""])
    count = 1_000 * scale
    prints_each_number(count, "ruby", HERE / "sidekiq.rb", target.url(), key, count)


def bullmq_removal(target, key, scale):
    """The last job's script removes all but 100 of the completed jobs."""
    name, options, count, runs = f"{{{key}}}", {"connection": target.url()}, 2_000 * scale, []

    async def process(job, _):
        runs.append(job.data)

    async def completed(queue, expected):
        async with asyncio.timeout(4 * PATIENCE_S * scale):
            while await queue.getJobCountByTypes("completed") != expected:
                equal(await queue.getJobCountByTypes("failed"), 0)
                await asyncio.sleep(0.1)

    async def run():
        queue, worker = bullmq.Queue(name, options), bullmq.Worker(name, process, options | {"concurrency": 16})
        try:
            for first in range(1, count, 100):
                await queue.addBulk([{"name": "job", "data": number} for number in range(first, first + 100)])
            await completed(queue, count)
            await queue.add("job", count + 1, {"removeOnComplete": 100, "attempts": 3})
            await completed(queue, 100)
        finally:
            await worker.close(force=True)
            await queue.close()

    asyncio.run(run())
    assert sorted(runs) == list(range(1, count + 2)), f"{len(runs)} runs of {count + 1} jobs"


def rq_many(target, key, scale):
    queue = rq.Queue(key, connection=redis.Redis.from_url(target.url()))
    jobs = queue.enqueue_many([rq.Queue.prepare_data("math.sqrt", (number,)) for number in range(350 * scale)])
    equal(queue.job_ids, [job.id for job in jobs])
    equal(queue.fetch_job(jobs[-1].id).args, (350 * scale - 1,))


def django_many(target, key, scale):
    cache = RedisCache(target.url(), {})
    values = {f"{key}:{number}": os.urandom(100) for number in range(600 * scale)}
    equal(cache.set_many(values), [])
    assert cache.get_many(values) == values


def celery_results(target, key, scale):
    with running_worker("celery", target.url(), key) as app:
        assert app.text.delay(800_000 * scale).get(4 * PATIENCE_S) == "x" * (800_000 * scale)
        equal(app.chord(100 * scale, 10_000), 1_000_000 * scale)


def wordpress_options(target, key, scale):
    client, options = redis.Redis.from_url(target.url()), os.urandom(1_100_000 * scale)
    client.set(key, "old options")
    client.set(key, options)
    assert client.get(key) == options


def members(target, key, scale):
    client, ids = redis.Redis.from_url(target.url()), {b"%036d" % number for number in range(60_000 * scale)}
    equal(client.sadd(key, *ids), len(ids))
    assert client.smembers(key) == ids


def far_bit(target, key, scale):
    client, offset = redis.Redis.from_url(target.url()), 10_000_000 * scale
    equal(client.setbit(key, offset, 1), 0)
    equal((client.getbit(key, offset), client.bitcount(key), client.strlen(key)), (1, 1, offset // 8 + 1))


def trim(target, key, scale):
    client, count = redis.Redis.from_url(target.url()), 550_000 * scale
    for first in range(0, count, 10_000):
        client.zadd(key, {number: number for number in range(first, first + 10_000)})
    client.zadd(key, {"kept": count})
    equal(client.zremrangebyscore(key, 0, count - 1), count)
    equal(client.zrange(key, 0, -1), [b"kept"])


def maxmemory(target, key, scale):
    """One value fits, and then a queue with 65 % of the cache as payload. With its overhead, that is 77 %."""
    client, value = redis.Redis.from_url(target.url()), os.urandom(300_000 * scale)
    client.config_set("maxmemory", f"{100 * scale}mb")
    client.set(key, value)
    assert client.getdel(key) == value
    for pushes in range(1, 650 * scale + 1):
        equal(client.rpush(key, *[value[:1_048]] * 100), 100 * pushes)


def run(name, target, fresh_key, scale, cluster=None):
    """With a cluster, kills the leader of every shard, and repeats the use until that is done. Empties the cache."""

    def use():
        redis.Redis.from_url(target.url()).flushall()
        USES[name](target, fresh_key(), scale)

    def repeat():
        use()
        while not killed.is_set():
            use()

    if not cluster:
        return use()
    killed = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        for kills, node in enumerate(cycle(cluster.nodes[1:]), 1):
            try:
                cluster.kill_leader(node)
            finally:
                killed.set()
            if wait([running], timeout=KILL_EVERY_S).done:
                running.result()
                return f": {kills} kills"


# As in docs/reference/libraries.md. The last one changes the size of the cache.
USES = {
    "size: Laravel": laravel,
    "size: Sidekiq": sidekiq,
    "size: BullMQ": bullmq_removal,
    "size: rq": rq_many,
    "size: Django": django_many,
    "size: Celery": celery_results,
    "size: WordPress": wordpress_options,
    "size: SMEMBERS": members,
    "size: SETBIT": far_bit,
    "size: ZREMRANGEBYSCORE": trim,
    "size: maxmemory": maxmemory,
}
