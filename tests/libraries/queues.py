"""Job queues with real workers, and python-socketio, while leaders are killed. The checks are those of checks.py in form."""

import itertools
import logging
import os
import queue
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import redis
import socketio
import werkzeug.serving
from checks import HERE, PAUSE_S, equal
from job_apps import APPS, BullMq

from benches.local_cluster import PATIENCE_S

JOBS_A_ROUND = 3
BULK_JOBS = 300
# Process groups of the running workers.
WORKERS = set()


def stop_workers():
    for group in WORKERS.copy():
        os.killpg(group, signal.SIGKILL)


@contextmanager
def running_worker(library, url, name, *more):
    """Starts a worker, and yields its producer."""
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        command = [sys.executable, HERE / "job_apps.py", library, url, name, *more]
        with log.open("wb") as out, subprocess.Popen(command, stdout=out, stderr=out, process_group=0) as worker:
            WORKERS.add(worker.pid)
            try:
                yield APPS[library](url, name, *more)
                assert "Traceback" not in log.read_text(), "the worker met an error"
            except Exception as error:
                error.add_note(f"the worker's log ends with:\n{log.read_text()[-3000:]}")
                raise
            finally:
                WORKERS.remove(worker.pid)
                os.killpg(worker.pid, signal.SIGKILL)


@contextmanager
def working(library, target):
    """Starts a worker. Yields its producer, a function that enqueues a token, and one that counts the runs of each token."""
    name = f"jobs{uuid.uuid4().hex}"
    with tempfile.NamedTemporaryFile() as ledger, running_worker(library, target.url(), name) as app:
        yield app, partial(app.enqueue, ledger.name), lambda: Counter(Path(ledger.name).read_text().split())


def jobs(library, target, keys):
    enqueued = Counter()
    with working(library, target) as (app, enqueue, runs):
        for key in keys:
            tokens = [f"{key}-{number}" for number in range(JOBS_A_ROUND)]
            results = [enqueue(token) for token in tokens]
            equal([result() for result in results], [token.upper() for token in tokens])
            if library == "celery":
                equal(app.chord(2, 10), 20)
            enqueued.update(tokens)
            time.sleep(PAUSE_S)
        equal(runs(), enqueued)


def bulk(target):
    """One MULTI holds a script of 23 KB and nine keys for each job."""
    app = BullMq(target.url(), f"bulk{uuid.uuid4().hex}")
    added = app.run(app.queue.addBulk([{"name": "job", "data": {"number": number}} for number in range(BULK_JOBS)]))
    equal(len({job.id for job in added}), BULK_JOBS)
    equal(app.run(app.queue.getJobCountByTypes("waiting")), BULK_JOBS)


def many_jobs(library, target, cluster, count):
    """Kills one leader after the other until `count` jobs have run. The clients' own node stays up."""
    tokens = [f"job-{number}" for number in range(count)]
    with working(library, target) as (_, enqueue, runs), ThreadPoolExecutor(1) as pool:

        def produce():
            for token in tokens:
                enqueue(token)

        producer, kills, done = pool.submit(produce), 0, 0
        for node in itertools.cycle(cluster.nodes[1:]):
            goal = min(done + max(count // 25, 1), count)
            while (done := len(runs())) < goal:
                # The producer's result is its error, if it has one.
                cluster.wait(f"job {done + 1}", lambda done=done: (producer.done() and producer.result()) or len(runs()) > done)
            if goal == count:
                break
            cluster.kill_leader(node)
            kills, done = kills + 1, len(runs())
            print(f"{library}: killed the leader, node {node.number}; {done} of {count} jobs have run", flush=True)
        equal(runs(), Counter(tokens))
    return f": each of {count} jobs ran once, {kills} kills"


def socket_io(target, keys):
    """An event goes from an emitter over pub/sub to a server, and on to that server's client.

    A crash closes the server's subscription. Only then may an event be missing.
    """
    channel, received = uuid.uuid4().hex, queue.Queue()
    manager = socketio.RedisManager(target.url(), channel, redis_options={"client_name": channel})
    server = socketio.Server(async_mode="threading", client_manager=manager)
    emitter = socketio.RedisManager(target.url(), channel, write_only=True)
    for name in ("werkzeug", "engineio.client"):
        logging.getLogger(name).setLevel(logging.ERROR)
    http = werkzeug.serving.make_server("127.0.0.1", 0, socketio.WSGIApp(server), threaded=True)
    threading.Thread(target=http.serve_forever, daemon=True).start()
    client = socketio.Client(handle_sigint=False, request_timeout=PATIENCE_S)
    client.on("event", received.put)
    client.connect(f"http://127.0.0.1:{http.port}", transports=["polling"], wait_timeout=PATIENCE_S)
    with redis.Redis.from_url(target.url()) as connection:

        def subscription():
            return [client["id"] for client in connection.client_list("pubsub") if client["name"] == channel]

        excused = set()
        for key in keys:
            deadline = time.monotonic() + PATIENCE_S
            while not (before := subscription()):
                assert time.monotonic() < deadline, "the server does not subscribe"
                time.sleep(PAUSE_S)
            emitter.emit("event", key)
            while key not in excused:
                try:
                    if (event := received.get(timeout=1)) not in excused:
                        equal(event, key)
                        break
                except queue.Empty:
                    assert time.monotonic() < deadline, "an event is missing on an open connection"
                    if subscription() != before:
                        excused.add(key)
            time.sleep(PAUSE_S)
    # The server's listener cannot be stopped, and would report the end of the cluster.
    server.logger.disabled = True
    return f", {len(excused)} events missed while it subscribed again"


CHECKS = {f"{library}: jobs and results": partial(jobs, library) for library in APPS} | {"python-socketio: RedisManager": socket_io}
