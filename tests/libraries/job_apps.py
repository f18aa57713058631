"""One job for each queue library, with its producer and its worker. The job appends its token to a file.

Usage, for a worker: job_apps.py LIBRARY URL NAME [MASTER | PREFIX]
With the name of a master, which Celery and rq take, URL is sentinel://HOST:PORT;sentinel://HOST:PORT...
BullMQ takes the prefix of its keys.
"""

import asyncio
import sys
import threading
from urllib.parse import urlsplit

from benches.local_cluster import PATIENCE_S


def job(ledger, token):
    with open(ledger, "a") as file:
        file.write(f"{token}\n")
    return token.upper()


def text(size):
    return "x" * size


def length(texts):
    return sum(map(len, texts))


def poll(wait_one_second):
    """With any server, redis-py gives up on a blocking command after its socket timeout of 5 s. A worker may start later."""
    for _ in range(PATIENCE_S):
        if (result := wait_one_second()) is not None:
            return result
    raise TimeoutError(f"no result within {PATIENCE_S} s")


# A worker imports only its own library. `enqueue` returns a function that waits for the job's result.
class Celery:
    def __init__(self, url, name, master=None):
        import celery

        self.app = celery.Celery(name, broker=url, backend=url, set_as_current=False)
        self.app.conf.task_default_queue = name
        if master:
            self.app.conf.broker_transport_options = {"master_name": master}
            self.app.conf.result_backend_transport_options = {"master_name": master}
        self.task = self.app.task(job, name="job", shared=False)
        self.text = self.app.task(text, name="text", shared=False)
        self.length = self.app.task(length, name="length", shared=False)

    def enqueue(self, *args):
        result = self.task.delay(*args)
        return lambda: result.get(PATIENCE_S)

    def send_chord(self, count, size):
        import celery

        return celery.chord([self.text.s(size) for _ in range(count)], app=self.app)(self.length.s())

    def chord(self, count, size):
        return self.send_chord(count, size).get(4 * PATIENCE_S)

    def work(self):
        self.app.worker_main(["worker", "--concurrency=2"])


class Rq:
    def __init__(self, url, name, master=None):
        import redis
        import rq

        if master:
            sentinels = [(address.hostname, address.port) for address in map(urlsplit, url.split(";"))]
            connection = redis.Sentinel(sentinels).master_for(master)
        else:
            connection = redis.Redis.from_url(url)
        self.queue = rq.Queue(name, connection=connection)

    def enqueue(self, *args):
        queued = self.queue.enqueue("job_apps.job", *args)
        return lambda: poll(lambda: queued.latest_result(timeout=1)).return_value

    def work(self):
        import rq

        rq.Worker([self.queue], connection=self.queue.connection).work(logging_level="WARNING")


class Huey:
    def __init__(self, url, name):
        import huey

        self.huey = huey.RedisHuey(name, url=url)
        self.task = self.huey.task()(job)

    def enqueue(self, *args):
        result = self.task(*args)
        return lambda: result.get(blocking=True, timeout=PATIENCE_S)

    def work(self):
        self.huey.create_consumer(workers=2).run()


class Dramatiq:
    def __init__(self, url, name):
        import dramatiq.brokers.redis
        import dramatiq.results.backends

        self.broker = dramatiq.brokers.redis.RedisBroker(url=url)
        self.results = dramatiq.results.backends.RedisBackend(url=url)
        self.broker.add_middleware(dramatiq.results.Results(backend=self.results))
        self.actor = dramatiq.actor(job, broker=self.broker, queue_name=name, store_results=True)

    def enqueue(self, *args):
        message = self.actor.send(*args)
        return lambda: poll(lambda: self.result(message))

    def result(self, message):
        import dramatiq.results

        try:
            return message.get_result(backend=self.results, block=True, timeout=1000)
        except dramatiq.results.ResultTimeout:
            return None

    def work(self):
        import dramatiq

        dramatiq.Worker(self.broker, worker_threads=2).start()
        threading.Event().wait()


class BullMq:
    def __init__(self, url, name, prefix="bull"):
        import bullmq

        self.name, self.options = name, {"connection": url, "prefix": prefix}
        self.run = asyncio.Runner().run
        self.queue = bullmq.Queue(name, self.options)

    def enqueue(self, *args):
        added = self.run(self.queue.add("job", args))
        return lambda: self.run(asyncio.wait_for(self.result(added.id), PATIENCE_S))

    async def result(self, job_id):
        import bullmq

        while await self.queue.getJobState(job_id) != "completed":
            await asyncio.sleep(0.05)
        return (await bullmq.Job.fromId(self.queue, job_id)).returnvalue

    def work(self):
        import bullmq

        async def process(queued, _):
            return job(*queued.data)

        self.run(bullmq.Worker(self.name, process, self.options | {"autorun": False}).run())


APPS = {"celery": Celery, "rq": Rq, "huey": Huey, "dramatiq": Dramatiq, "bullmq": BullMq}

if __name__ == "__main__":
    # The job must have the module name that the producer knows.
    import job_apps

    job_apps.APPS[sys.argv[1]](*sys.argv[2:]).work()
