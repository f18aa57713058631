"""Undoes a flush under running workers, with the commands that docs/operate/point-in-time.md prints.

Usage: tests/libraries/python.sh tests/libraries/undo.py RAFTCACHE
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

import redis
from checks import equal
from cluster import Cluster
from queues import running_worker

from benches.local_cluster import PATIENCE_S, unused_ports

GUIDE = Path(__file__).parents[2] / "docs/operate/point-in-time.md"
GUIDES_FLUSH = "2027-01-31T14:05:12.337Z"
OLD_JOBS, NEW_JOBS = 40, 3
OLD_INVOICES, NEW_INVOICES = 90, 3
# By library: the jobs that a worker runs at once, and those that it takes from the queue.
RUNNING, TAKEN = {"rq": 1, "celery": 2, "bullmq": 1}, {"rq": 1, "celery": 10, "bullmq": 1}
# The guide says to leave the keys that begin so.
OF_WORKERS = ("rq:worker:", "rq:scheduler:", "rq:execution", "rq:job:", "_kombu.binding_deadlines")
WAITING_KEY = {"rq": "rq:queue:{}", "celery": "{}", "bullmq": "bull:{}:wait"}


def commands(heading):
    section = GUIDE.read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return re.findall(r"(?m)^\$ (.*)", section.replace("\\\n", ""))


def named_keys(output):
    """Those that are left to decide."""
    return set(re.findall(r'(?m)^  database 0, key "(.*?)"', output.partition(" DIFFER ")[2]))


class Queue:
    """A queue with a backlog. Its worker is busy with jobs that wait until a pipe has a reader."""

    def __init__(self, incident, library, name):
        self.incident, self.key = incident, WAITING_KEY[library].format(name)
        self.ledger, self.pipe = incident.directory / f"{name}.ledger", incident.directory / f"{name}.pipe"
        self.ledger.touch()
        os.mkfifo(self.pipe)
        self.app, self.tokens = incident.stack.enter_context(running_worker(library, incident.url, name)), []
        for _ in range(RUNNING[library]):
            self.app.enqueue(str(self.pipe), "slow")
        self.enqueue("old", OLD_JOBS)
        self.backlog = RUNNING[library] + OLD_JOBS - TAKEN[library]

    def enqueue(self, age, count):
        for number in range(count):
            self.tokens.append(f"{age}-{number}")
            self.app.enqueue(str(self.ledger), self.tokens[-1])

    def waiting(self):
        return self.incident.client.llen(self.key)

    def release(self):
        self.incident.stack.callback(os.close, os.open(self.pipe, os.O_RDWR))

    def runs(self):
        return Counter(self.ledger.read_text().split())

    def await_runs(self, tokens):
        self.incident.cluster.wait(f"the jobs of {self.key}", lambda: set(tokens) <= self.runs().keys(), 4 * PATIENCE_S)

    def assert_each_job_runs_once(self):
        self.await_runs(self.tokens)
        self.incident.cluster.wait(f"{self.key} to be empty", lambda: self.waiting() == 0)
        equal(self.runs(), Counter(self.tokens))


class Incident:
    def __init__(self, cluster, directory, stack):
        self.cluster, self.directory, self.stack = cluster, directory, stack
        self.url, self.flushed_at = f"redis://{cluster.entry.address['resp']}", GUIDES_FLUSH
        self.client = redis.Redis.from_url(self.url)
        self.env = {"PATH": f"{Path(cluster.binary).parent}:{os.environ['PATH']}", "RAFTCACHE_ADDR": cluster.addresses("grpc")}

    def run(self, line):
        """The exit code and both outputs."""
        line = line.replace(GUIDES_FLUSH, self.flushed_at)
        done = subprocess.run(["sh", "-c", f"exec 2>&1; {line}"], cwd=self.directory, env=self.env, stdout=subprocess.PIPE, text=True,
                              timeout=4 * PATIENCE_S, check=False)
        return done.returncode, done.stdout

    def expect(self, line, code):
        found, output = self.run(line)
        print(f"$ {line}\n{output}", end="")
        equal(found, code)
        return output

    def await_listed(self, pattern):
        (listing,) = commands("Find the time")
        self.cluster.wait(f"{pattern!r} in `{listing}`", lambda: re.search(pattern, self.run(listing)[1]))
        return re.search(pattern, self.run(listing)[1])

    def flush(self, queues):
        """The application then recreates its queues and its counter."""
        self.client.incrby("invoice", OLD_INVOICES)
        for queue in queues:
            self.cluster.wait(f"the worker of {queue.key}", lambda queue=queue: queue.waiting() == queue.backlog)
        self.await_listed("takes these times")
        self.client.flushall()
        self.client.incrby("invoice", NEW_INVOICES)
        for queue in queues:
            queue.enqueue("new", NEW_JOBS)
        self.flushed_at = self.await_listed(r"(\S+)  all databases")[1]

    def contents(self, pattern):
        return {key: self.client.dump(key) for key in self.client.keys(pattern)}


@contextmanager
def followed(cluster, directory):
    directory.mkdir()
    with ExitStack() as stack:
        incident = Incident(cluster, directory, stack)
        incident.client.flushall()
        follow = [cluster.binary, "backup", "follow", "history"]
        log = stack.enter_context((directory / "follow.log").open("w"))
        follower = stack.enter_context(subprocess.Popen(follow, cwd=directory, env=incident.env, stdout=subprocess.DEVNULL, stderr=log))
        stack.callback(follower.kill)
        try:
            yield incident
        except Exception as error:
            error.add_note(f"the log of backup follow ends with:\n{Path(log.name).read_text()[-2000:]}")
            raise


def every_old_and_new_job_of_rq_and_celery_runs_once(incident):
    busy = [Queue(incident, "rq", "mail"), Queue(incident, "celery", "celery")]
    # These workers wait on an empty queue while it is restored.
    idle = [Queue(incident, "rq", "reports"), Queue(incident, "celery", "exports")]
    incident.flush(busy + idle)
    for queue in idle:
        queue.release()
    for queue in idle:
        queue.await_runs(queue.tokens[-NEW_JOBS:])

    dry_run, merge = commands("Merge the old keys with the new ones")
    foreseen = named_keys(incident.expect(dry_run, 1))
    equal([queue.waiting() for queue in busy], [NEW_JOBS] * len(busy))
    left = named_keys(incident.expect(merge, 1))
    equal([queue.waiting() for queue in busy], [queue.backlog + NEW_JOBS for queue in busy])
    for keys in foreseen, left:
        equal({key for key in keys if not key.startswith(OF_WORKERS)}, {"invoice"})
    for queue in busy:
        queue.release()
    for queue in busy + idle:
        queue.assert_each_job_runs_once()

    # An operator who is not sure repeats the command.
    incident.expect(merge, 1)
    for line in commands("Decide the rest"):
        incident.expect(line, 0)
    equal(incident.client.incr("invoice"), OLD_INVOICES + NEW_INVOICES + 1)
    equal(incident.client.keys("old:*") + incident.client.keys("raftcache:*"), [])
    for queue in busy + idle:
        queue.enqueue("last", 1)
        queue.assert_each_job_runs_once()


def the_colliding_ids_of_bullmq_are_named_and_its_old_queue_runs_beside(incident):
    queue = Queue(incident, "bullmq", "mail")
    incident.flush([queue])
    before = incident.contents("bull:*")
    dry_run, rest, beside = commands("Restore a queue whose ids collide")
    colliding = {f"bull:mail:{name}" for name in ("id", "wait", "events", *range(1, NEW_JOBS + 1))}
    equal(named_keys(incident.expect(dry_run, 1)), colliding)
    equal(named_keys(incident.expect(rest, 1)), {"invoice"})
    incident.expect(beside, 0)
    equal(incident.contents("bull:*"), before)
    queue.release()
    with running_worker("bullmq", incident.url, "mail", "old:bull"):
        queue.assert_each_job_runs_once()


def main(binary):
    # Unwinds, so that all processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="raftcache-undo-") as root:
        cluster = Cluster(binary, None, unused_ports(), Path(root, "cluster"))
        try:
            cluster.start()
            for story in every_old_and_new_job_of_rq_and_celery_runs_once, the_colliding_ids_of_bullmq_are_named_and_its_old_queue_runs_beside:
                started = time.monotonic()
                with followed(cluster, Path(root, story.__name__)) as incident:
                    story(incident)
                print(f"ok: {story.__name__.replace('_', ' ')} ({time.monotonic() - started:.0f} s)", flush=True)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main(os.path.abspath(shutil.which(sys.argv[1])))
