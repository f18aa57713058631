"""Workers take jobs with BRPOP, as Celery and Sidekiq do, while their node is killed again and again."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import redis
from loads import inspector
from report import note
from tally import Tally

from benches.local_cluster import PATIENCE_S

WORKERS, JOB_S, KILLS = 20, 0.02, 30
JOBS_PER_KILL = 400
QUEUE = "jobs"


def work(port, done, stop):
    """Returns the failures that it saw."""
    failures = []
    with inspector(port) as client:
        while not stop.is_set():
            try:
                if popped := client.brpop(QUEUE, 1):
                    done.append(int(popped[1]))
            except redis.RedisError as error:
                failures.append(error)
            time.sleep(JOB_S)
    return failures


def await_jobs(done, count):
    deadline = time.monotonic() + PATIENCE_S
    while len(set(done)) < count and time.monotonic() < deadline:
        time.sleep(JOB_S)


def kill_under_load(servers, producer, done):
    """Before every other kill, the workers' node becomes the leader of their queue."""
    [shard] = servers.owners([QUEUE])
    for kill in range(KILLS):
        servers.admin("leader", "transfer", str(shard), "--to", str(servers.nodes[kill % 2].number))
        first = kill * JOBS_PER_KILL
        producer.lpush(QUEUE, *range(first, first + JOBS_PER_KILL))
        servers.wait("the workers to be busy", lambda: producer.llen(QUEUE) < JOBS_PER_KILL * 3 // 4)
        servers.entry.kill()
        servers.launch(servers.entry)
        servers.wait_ready()


def run(stage):
    servers, tally = stage.servers, Tally(f"{WORKERS} x BRPOP", may_close=True)
    stage.tallies.append(tally)
    done, stop = [], Event()
    with inspector(servers.port_of(servers.nodes[2])) as producer, ThreadPoolExecutor(WORKERS) as pool:
        workers = [pool.submit(work, servers.port_of(servers.entry), done, stop) for _ in range(WORKERS)]
        try:
            kill_under_load(servers, producer, done)
            await_jobs(done, KILLS * JOBS_PER_KILL)
        finally:
            stop.set()
    for worker in workers:
        for failure in worker.result():
            tally.fail(failure)
    tally.acknowledged = len(set(done))
    tally.lost_jobs = KILLS * JOBS_PER_KILL - tally.acknowledged
    note(f"{KILLS} kills; at least {len(done) - tally.acknowledged} jobs ran again")
