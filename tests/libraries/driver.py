"""Runs Redis client libraries, unchanged, on default clusters whose cache overflows while their leaders are killed."""

import argparse
import importlib.metadata
import os
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import caching
import checks
import full_cache
import modules
import probes
import queues
import sentinels
import sizes
from checks import Skip, node_redis
from cluster import Cluster, SpreadCluster
from failover import scenario
from pages import PageCache

from benches.local_cluster import PATIENCE_S, Node, unused_ports

CHECKS = checks.CHECKS | queues.CHECKS | caching.CHECKS | modules.CHECKS
PROBES = probes.PROBES | modules.PROBES
MAXMEMORY = "16MiB"
# None leaves the number unset. With one shard, as `raftcache init` begins, the Sentinels' master leads everything.
FAILOVER_SHARDS = (None, 1)
# The row that is also tried while a node is removed.
REMOVAL_ROW = "node-redis: createCluster"
PAGE = Path(__file__).parents[2] / "docs/reference/libraries.md"
# Their versions are those of the machine.
DEBIAN_PACKAGES = ("phpredis", "node-redis", "Laravel", "Symfony", "Sidekiq", "redis-rb", "Predis")
# A waiter fails after redis-py's 5 s in one BLPOP. On a saturated machine, the three holders before it take that long.
LOCK_ROW = "python-redis-lock: Lock"
BULK_ROW = "bullmq: addBulk"
ROWS = [*CHECKS, *PROBES, *full_cache.USES, BULK_ROW, *sentinels.USES]
FAILOVER_ROWS = [*scenario.CLIENTS, scenario.COMPARISON]


@dataclass
class Target:
    label: str
    address: str
    cluster_address: str | None
    # None for Redis.
    shards: int | None = None

    def url(self, database=0):
        return f"redis://{self.address}/{database}"


class Report:
    def __init__(self):
        self.failures = []
        self.lock = threading.Lock()

    def run(self, label, name, call):
        """Prints the verdict on `call`, with the text that it returns."""
        try:
            line = f"ok       {label}, {name}{call() or ''}"
        except Skip as reason:
            line = f"skipped  {label}, {name}: {reason}"
        except Exception:  # noqa: BLE001 - any exception of a library is its verdict
            self.failures.append(f"{label}, {name}")
            line = f"FAILED   {label}, {name}\n{traceback.format_exc()}"
        with self.lock:
            print(line, flush=True)


def fresh_key():
    # Also a valid id of a PHP session.
    return f"libraries-{uuid.uuid4().hex}"


class Worker(threading.Thread):
    """Repeats the rounds of a check until `stop` is set."""

    def __init__(self, report, target, name, stop):
        super().__init__(name=name, daemon=True)
        self.report, self.target, self.stop = report, target, stop
        self.rounds, self.kills = 0, 0
        # Set after the first round, or when the check has ended.
        self.warm = threading.Event()
        self.start()

    def keys(self):
        while True:
            yield fresh_key()
            self.rounds += 1
            self.warm.set()
            if self.stop.is_set():
                return

    def check(self):
        figures = CHECKS[self.name](self.target, self.keys())
        assert self.rounds > 0, "the check did no round"
        assert self.kills > 0 or self.target.shards is None, "no leader was killed during the check"
        return f": {self.rounds} rounds, {self.kills} kills{figures or ''}"

    def run(self):
        self.report.run(self.target.label, self.name, self.check)
        self.warm.set()


def run_libraries(report, target, selected, cluster=None, kills=0):
    for name in filter(selected, PROBES):
        report.run(target.label, name, partial(PROBES[name], target, fresh_key()))
    stop = threading.Event()
    workers = [Worker(report, target, name, stop) for name in filter(selected, CHECKS)]
    try:
        deadline = time.monotonic() + 2 * PATIENCE_S
        for worker in workers:
            assert worker.warm.wait(deadline - time.monotonic()), f"{worker.name} hangs in its first round"
        for node in islice(cycle(cluster.nodes[1:]), kills) if cluster and workers else []:
            cluster.kill_leader(node)
            for worker in workers:
                worker.kills += 1
    finally:
        stop.set()
        deadline = time.monotonic() + 2 * PATIENCE_S
        for worker in workers:
            worker.join(deadline - time.monotonic())
    hanging = [worker.name for worker in workers if worker.is_alive()]
    assert not hanging, f"these checks hang: {hanging}"


@contextmanager
def idle_uses(report, target, selected):
    """Begins the uses of `full_cache` before the body, and lets them finish after it."""
    resume, threads = threading.Event(), []

    def run(name, is_idle):
        def overflow():
            is_idle.set()
            resume.wait()

        report.run(target.label, name, partial(full_cache.USES[name], target, fresh_key(), overflow))
        is_idle.set()

    # In turn, because two threads cannot import Celery at once.
    for name in filter(selected, full_cache.USES):
        is_idle = threading.Event()
        threads.append(threading.Thread(target=run, args=(name, is_idle), name=name, daemon=True))
        threads[-1].start()
        assert is_idle.wait(2 * PATIENCE_S), f"{name} hangs before the overflow"
    # If the body fails, the uses never finish, and so get no verdict.
    yield
    resume.set()
    for thread in threads:
        thread.join(3 * PATIENCE_S)
        assert not thread.is_alive(), f"{thread.name} hangs after the overflow"


def gather(report, target, cluster):
    """Runs jobs on the queue libraries until their load has gathered the slots."""
    started = time.monotonic()

    def keys():
        while not cluster.is_gathered() and time.monotonic() < started + 4 * PATIENCE_S:
            yield fresh_key()

    def run(library):
        report.run(target.label, f"{library}: jobs while the slots gather", partial(queues.jobs, library, target, keys()))

    with ThreadPoolExecutor(len(queues.APPS)) as pool:
        list(pool.map(run, queues.APPS))
    assert cluster.is_gathered(), "the slots have not gathered"
    return f": after {time.monotonic() - started:.0f} s"


def run_cluster(report, cluster, selected, kills):
    address = cluster.entry.address
    target = Target(cluster.label, address["resp"], address["resp_cluster"], cluster.shards)

    def run():
        cluster.settings["cluster.maxmemory"] = MAXMEMORY
        cluster.start()
        pages = PageCache(target.url())
        # One cluster suffices: the uses write while its slots are spread, and their keys then move.
        with idle_uses(report, target, lambda name: cluster.may_gather and selected(name)):
            with pages.writing():
                if cluster.may_gather and any(map(selected, queues.CHECKS)):
                    report.run(target.label, "the slots gather", partial(gather, report, target, cluster))
                run_libraries(report, target, lambda name: selected(name) and name != LOCK_ROW, cluster, kills)
            figures = pages.overflow()
        cluster.assert_alive()
        return f": {figures}"

    report.run(target.label, "the cluster", run)


def run_removal(report, cluster, spare):
    """node-redis reloads the slots only after a MOVED, which the drained node must send before it stops."""
    address, key = cluster.entry.address, fresh_key()
    target = Target("node removal", address["resp"], address["resp_cluster"], cluster.shards)

    def rounds():
        yield key
        leaders = {leader for leader, _ in cluster.leaders().values()}
        node = next(node for node in cluster.nodes[1:3] if node.number in leaders)
        cluster.command("node", "drain", node.number)
        yield key
        node.terminate()
        cluster.command("node", "remove", node.number)
        yield key

    def run():
        cluster.start()
        cluster.add(spare)
        node_redis("removal", target, rounds())
        cluster.stop()

    report.run(target.label, REMOVAL_ROW, run)


def run_clusters(report, binary, selected, kills):
    root, ports = Path(tempfile.mkdtemp(prefix="raftcache-libraries-")), unused_ports()
    default, spread = clusters = [Cluster(binary, None, ports, root / "default"), SpreadCluster(binary, ports, root / "spread")]
    try:
        # In turn: the libraries keep their own time-outs, and the workers of one cluster saturate a small machine.
        for cluster in clusters:
            run_cluster(report, cluster, selected, kills)
        if selected(REMOVAL_ROW):
            clusters.append(Cluster(binary, None, ports, root / "removal"))
            run_removal(report, clusters[-1], Node(4, ports, root / "removal"))
        # These rows have limits of wall time, so they run without the workers above.
        for cluster in (default, spread):
            target = Target(cluster.label, cluster.entry.address["resp"], None, cluster.shards)
            if selected(BULK_ROW):
                report.run(target.label, BULK_ROW, partial(queues.bulk, target))
            if selected(LOCK_ROW):
                report.run(target.label, "the cluster", partial(run_libraries, report, target, LOCK_ROW.__eq__, cluster, kills))
        for name in filter(selected, sentinels.USES):
            report.run(spread.label, name, partial(sentinels.run, name, spread, fresh_key))
    finally:
        queues.stop_workers()
        for cluster in clusters:
            cluster.stop()
        if report.failures:
            print(f"the logs and data of the nodes stay in {root}")
        else:
            shutil.rmtree(root)


def run_many_jobs(report, binary, selected, count):
    with tempfile.TemporaryDirectory(prefix="raftcache-jobs-") as root:
        cluster = SpreadCluster(binary, unused_ports(), Path(root, "cluster"))
        target = Target(cluster.label, cluster.entry.address["resp"], None, cluster.shards)
        try:
            cluster.start()
            for name in filter(selected, queues.APPS):
                report.run(target.label, name, lambda name=name: queues.many_jobs(name, target, cluster, count))
        finally:
            cluster.stop()


def run_sizes(report, binary, selected, scale):
    """Each use runs on spread slots. With a `scale`, leaders are killed meanwhile."""
    root, ports = Path(tempfile.mkdtemp(prefix="raftcache-sizes-")), unused_ports()
    if names := list(filter(selected, sizes.USES)):
        cluster = SpreadCluster(binary, ports, root / "spread")
        target = Target(cluster.label, cluster.entry.address["resp"], None, cluster.shards)
        try:
            cluster.start()
            for name in names:
                report.run(target.label, name, partial(sizes.run, name, target, fresh_key, scale or 1, cluster if scale else None))
        finally:
            queues.stop_workers()
            cluster.stop()
    if report.failures:
        print(f"the logs and data of the nodes stay in {root}")
    else:
        shutil.rmtree(root)


def check_page():
    """The page has a row for each check and probe, with its version and verdict, and no other row."""
    found = {}
    for line in PAGE.read_text().splitlines():
        cells = [cell.strip().replace("`", "") for cell in line.strip("|").split("|")]
        if len(cells) == 5 and cells[1][0].isdigit():
            found[f"{cells[0]}: {cells[2]}"] = (None if cells[0] in DEBIAN_PACKAGES else cells[1], cells[4].startswith("works"))
        elif len(cells) == 5 and cells[4].startswith("replayed"):
            found[f"{cells[0]}: {cells[2]}"] = "replayed"
    expected = dict.fromkeys(scenario.REPLAYS, "replayed")
    for name in [*ROWS, *scenario.LIBRARIES]:
        package = name.split(":")[0]
        version = None if package in DEBIAN_PACKAGES else importlib.metadata.version(package)
        expected[name] = (version, True)
    assert found == expected, f"these rows differ: {sorted(found.items() ^ expected.items(), key=str)}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    server = parser.add_mutually_exclusive_group(required=True)
    server.add_argument("--binary", help="the raftcache program")
    server.add_argument("--redis", metavar="HOST:PORT", help="check the test itself on an idle Redis, which it empties; no kills")
    parser.add_argument("--redis-cluster", metavar="HOST:PORT", help="with --redis: a Redis Cluster node, for createCluster")
    parser.add_argument("--only", metavar="REGEX", type=re.compile, default="", help="run the rows that match, such as '^limits'")
    parser.add_argument("--jobs", metavar="COUNT", type=int, help="instead, run so many jobs on each queue library under kills")
    parser.add_argument("--kills", metavar="COUNT", type=int, default=2, help="kills of leaders during the checks (default: 2)")
    parser.add_argument("--scale", metavar="FACTOR", type=int, help="instead, run the large requests at this multiple, under kills")
    args = parser.parse_args()
    if args.scale is not None and not (args.scale > 0 and args.binary and any(map(args.only.search, sizes.USES))):
        parser.error(f"--scale: needs a factor above 0, --binary, and one of {', '.join(sizes.USES)}")
    if args.kills < 1:
        parser.error("--kills: needs a count above 0")
    if args.jobs is not None and not (args.jobs > 0 and args.binary and any(map(args.only.search, queues.APPS))):
        parser.error(f"--jobs: needs a count above 0, --binary, and one of {', '.join(queues.APPS)}")
    if args.binary and not shutil.which(args.binary):
        parser.error(f"--binary: {args.binary} is not a program")
    if not any(map(args.only.search, [*ROWS, *FAILOVER_ROWS, *sizes.USES])):
        parser.error(f"--only: matches none of: {', '.join([*ROWS, *FAILOVER_ROWS, *sizes.USES])}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    report, started = Report(), time.monotonic()
    report.run("docs", PAGE.name, check_page)
    if args.jobs:
        run_many_jobs(report, shutil.which(args.binary), args.only.search, args.jobs)
    elif args.binary:
        if not args.scale and any(map(args.only.search, ROWS)):
            run_clusters(report, shutil.which(args.binary), args.only.search, args.kills)
        if not args.scale and any(map(args.only.search, FAILOVER_ROWS)):
            scenario.run(report, shutil.which(args.binary), args.only.search, FAILOVER_SHARDS)
        run_sizes(report, shutil.which(args.binary), args.only.search, args.scale)
    else:
        target = Target("Redis", args.redis, args.redis_cluster)
        with idle_uses(report, target, args.only.search):
            report.run(target.label, "the server", lambda: run_libraries(report, target, args.only.search))
        if args.only.search(BULK_ROW):
            report.run(target.label, BULK_ROW, lambda: queues.bulk(target))
        for name in filter(args.only.search, sizes.USES):
            report.run(target.label, name, partial(sizes.run, name, target, fresh_key, 1))
    print(f"{len(report.failures)} failed in {time.monotonic() - started:.0f} s", *report.failures, sep="\n  ", flush=True)
    # A normal exit would wait for the threads of a check that hangs.
    os._exit(1 if report.failures else 0)


if __name__ == "__main__":
    main()
