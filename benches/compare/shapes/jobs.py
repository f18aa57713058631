"""Enqueues JOBS empty jobs at REDIS_URL one by one, runs them in a worker with default settings, and prints the seconds.

Usage: jobs.py bullmq [PREFIX] | rq
"""

import asyncio
import os
import sys
import time

# Each run imports only its own library: rq forks for each job.
from importlib import import_module


async def run_bullmq(url: str, jobs: int, prefix: str = "bull") -> tuple[float, int]:
    bullmq = import_module("bullmq")
    queue = bullmq.Queue("jobs", {"connection": url, "prefix": prefix})
    ended = asyncio.Semaphore(0)

    async def process(*_: object) -> None:
        pass

    began = time.perf_counter()
    for number in range(jobs):
        await queue.add("job", {"number": number})
    worker = bullmq.Worker("jobs", process, {"connection": url, "prefix": prefix})
    for event in ("completed", "failed", "error"):
        worker.on(event, lambda *_: ended.release())
    for _ in range(jobs):
        await ended.acquire()
    seconds = time.perf_counter() - began
    completed = await queue.getJobCountByTypes("completed")
    return seconds, completed


def run_rq(url: str, jobs: int) -> tuple[float, int]:
    rq = import_module("rq")
    queue = rq.Queue(connection=import_module("redis").Redis.from_url(url))
    worker = rq.Worker([queue], connection=queue.connection)
    began = time.time()
    enqueued = [queue.enqueue("math.sqrt", number) for number in range(jobs)]
    worker.work(burst=True)
    # The worker's shutdown does not count.
    enqueued[-1].refresh()
    return enqueued[-1].ended_at.timestamp() - began, queue.finished_job_registry.count


def main() -> None:
    url = os.environ["REDIS_URL"]
    jobs = int(os.environ["JOBS"])
    if sys.argv[1] == "rq":
        seconds, completed = run_rq(url, jobs)
    else:
        loop = asyncio.new_event_loop()
        seconds, completed = loop.run_until_complete(run_bullmq(url, jobs, *sys.argv[2:]))
    if completed != jobs:
        sys.exit(f"{completed} of {jobs} jobs completed")
    print(seconds, flush=True)
    # Closing a BullMQ worker races with its blocking read, and can print a traceback.
    os._exit(0)


if __name__ == "__main__":
    main()
