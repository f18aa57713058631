"""Takes each deployment through its faults. All clients are connected to the node that fails, and ask its Sentinel first."""

import shutil
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path

from checks import Skip, equal, require

from benches.local_cluster import PATIENCE_S, unused_ports

from . import deployments, differential
from .deployments import DATA, PAUSED, SENTINEL, UNLISTED_NAME, connect, eventually
from .libraries import LIBRARIES
from .replays import REPLAYS

CLIENTS = LIBRARIES | REPLAYS
COMPARISON = "Sentinel port: replies and events"
# Only a timeout ends the wait for a paused node. For the other faults, clients keep their defaults.
PAUSE_TIMEOUT_S = 0.5


def fresh_keys():
    """Enough to need every shard."""
    return [uuid.uuid4().hex for _ in range(30)]


class Scenario:
    def __init__(self, deployment, names):
        self.deployment, self.names = deployment, names
        self.clients, self.failures, self.seconds = {}, {}, {name: {} for name in names}
        self.transcript, self.is_complete = differential.Transcript(), False
        self.pool = ThreadPoolExecutor(len(CLIENTS))

    def each(self, title, names, step):
        """Runs `step` for these clients at once. A client that fails takes no further part."""
        for name, future in [(name, self.pool.submit(step, name)) for name in names if name not in self.failures]:
            if error := future.exception(2 * PATIENCE_S):
                error.add_note(title)
                self.failures[name] = error

    def run(self):
        deployment = self.deployment
        if isinstance(deployment, deployments.RedisDeployment):
            require("redis-server", ["redis-server", "--version"])
        elif sys.platform != "linux":
            raise Skip("cutting a link needs Linux")
        for node in deployment.nodes:
            deployment.launch(node)
        self.each("at the start", self.names, lambda name: self.clients.update({name: CLIENTS[name]()}))
        master = deployment.settle()
        first, second = (node for node in deployment.nodes if node != master)
        self.transcript.name_hosts(master=master, first=first, second=second)
        self.transcript.ask_sentinel("healthy", first, differential.SESSIONS)
        self.transcript.ask_servers("healthy", master, first)
        for role, kind in product(("master", "slave"), deployment.faults):
            master = self.survive(role, kind, master)
        self.is_complete = True

    def survive(self, role, kind, master):
        """Returns the master after the node's return."""
        deployment, title, stored = self.deployment, f"{role} {kind}", fresh_keys()
        victim = next(node for node in deployment.nodes if (node == master) == (role == "master"))
        survivors = [node for node in deployment.nodes if node != victim]
        names = [name for name, client in self.clients.items() if role in client.roles]

        def work(name):
            return self.clients[name].work(fresh_keys() if role == "master" else stored)

        def start(name):
            sentinels = [node.port[SENTINEL] for node in (victim, *survivors)]
            self.clients[name].start(sentinels, deployment.any_name, role, PAUSE_TIMEOUT_S if kind == PAUSED else None)
            return work(name)

        def attach(name):
            # A client picks its replica at random.
            if start(name) != victim.port[DATA]:
                raise ConnectionError("the client has chosen another node")

        def go_on(name):
            assert eventually(partial(work, name), OSError) != victim.port[DATA], "the failed node has answered"
            self.seconds[name][title] = time.monotonic() - failed

        with connect(master, DATA) as server:
            server.ask("MSET " + " ".join(f"{key} {key}" for key in stored))
            equal(server.ask(f"WAIT 2 {PATIENCE_S * 1000}"), 2)
            self.each(f"before: {title}", names, lambda name: eventually(partial(attach, name), OSError))
        subscriptions = [connect(node, SENTINEL) for node in survivors]
        for subscription in subscriptions:
            subscription.ask("PSUBSCRIBE *")
        with connect(master, DATA) as server:
            server.ask("PUBLISH news not-for-sentinel-clients")
        failed = time.monotonic()
        with deployment.fault(kind, victim):
            self.each(title, names, go_on)
            master = eventually(partial(deployment.agreed_master, victim))
            # An application that starts now must get past the failed node. Only the short timeout may need a retry.
            tolerated = OSError if kind == PAUSED else ()
            self.each(f"a new client: {title}", names, lambda name: eventually(partial(start, name), tolerated))
            [replica] = (node for node in survivors if node != master)
            self.transcript.name_hosts(failed=victim, master=master, replica=replica)
            self.transcript.ask_sentinel(title, replica)
            self.transcript.ask_servers(title, master, replica)
            self.transcript.record_events(title, subscriptions, UNLISTED_NAME)
        master = deployment.settle()
        self.each(f"after the return: {title}", names, lambda name: eventually(partial(work, name), OSError))
        return master

    def verdict(self, name):
        if name in self.failures:
            raise self.failures[name]
        times = ", ".join(f"{title} {seconds:.1f} s" for title, seconds in self.seconds[name].items())
        if name in LIBRARIES and self.deployment.failover_s:
            assert max(self.seconds[name].values()) < self.deployment.failover_s, f"it went on too late: {times}"
        return f": {times}"

    def report(self, report):
        report.run(self.deployment.label, "the faults for Sentinel clients", self.run)
        for name in self.names if self.is_complete else self.failures:
            report.run(self.deployment.label, name, partial(self.verdict, name))

    def stop(self):
        for client in self.clients.values():
            client.close()
        self.deployment.stop()


def run(report, binary, selected, shard_counts):
    root, ports = Path(tempfile.mkdtemp(prefix="raftcache-sentinel-")), unused_ports()
    names = list(filter(selected, CLIENTS))
    real = Scenario(deployments.RedisDeployment(ports, root / "redis"), names)
    ours = [Scenario(deployments.RaftcacheDeployment(ports, root / f"shards-{count}", binary, count), names) for count in shard_counts]
    with ExitStack() as stack:
        for scenario in (real, *ours):
            stack.callback(scenario.stop)
        # They mostly wait, so they run side by side.
        list(ThreadPoolExecutor().map(lambda scenario: scenario.report(report), (real, *ours)))
    for scenario in ours:
        if real.is_complete and scenario.is_complete:
            report.run(scenario.deployment.label, COMPARISON, partial(differential.compare, real.transcript, scenario.transcript))
    if report.failures:
        print(f"the logs and data of the nodes stay in {root}")
    else:
        shutil.rmtree(root)
