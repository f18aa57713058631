"""Starts the servers and clients of the scenarios and of the events."""

import shutil
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import events
import scenarios
import sick_nodes
from clients.counters import Bystander, NodeRedis, PhpRedis, RedisPy
from clients.jobs import Celery, Rq, Sidekiq
from clients.seaweedfs import SeaweedFs
from namespaces import NAMESPACES
from programs import spawned
from report import note
from traffic import Traffic

from benches.local_cluster import unused_ports

APPLICATIONS = (RedisPy, PhpRedis, NodeRedis, SeaweedFs, Celery, Rq, Sidekiq)
# The share of a container's memory that a node takes as `memory.process_max`.
PROCESS_SHARE = 0.85


@contextmanager
def running(report, make, options, settings, own_disks=False):
    root, failures = Path(tempfile.mkdtemp(prefix="raftcache-applications-")), len(report.failures)
    servers = make(unused_ports(), root / "run")
    limit_mib = servers.has_shards and options.memory_mib
    servers.settings = settings | ({"memory.process_max": f"{int(limit_mib * PROCESS_SHARE)}MiB"} if limit_mib else {})
    try:
        with ExitStack() as stack:
            for node in servers.nodes if own_disks else ():
                stack.enter_context(NAMESPACES.own_disk(node))
            stack.callback(servers.stop)
            servers.start()
            for _ in range(options.busy_loops):
                stack.enter_context(spawned([sys.executable, "-c", "while True: pass"]))
            yield servers
            assert not limit_mib or max(servers.peaks_mib()) <= limit_mib, f"a node has used more than {limit_mib} MiB"
    finally:
        for node in servers.nodes:
            shutil.rmtree(node.data, ignore_errors=True)
        if len(report.failures) > failures:
            note(f"the logs stay in {root}")
        else:
            shutil.rmtree(root)


def run_scenario(report, make, options, name):
    with (
        running(report, make, options, scenarios.SETTINGS.get(name, {})) as servers,
        report.event(servers, name) as tallies,
        scenarios.Stage(servers, options, tallies) as stage,
    ):
        scenarios.SCENARIOS[name](stage)


def start_applications(report, servers, stack, pattern):
    clients = [kind(servers, mode) for kind in APPLICATIONS for mode in kind.modes if mode in servers.listeners]
    started = []
    for client in [Bystander(servers), *(client for client in clients if pattern.search(client.name))]:
        with report.guard(client.name):
            stack.enter_context(client).start()
            started.append(client)
    for client in started:
        with report.guard(client.name):
            client.await_ready()
            yield client


def run_events(report, make, options, names):
    with running(report, make, options, {"cluster.maxmemory": events.MAXMEMORY}) as servers, ExitStack() as stack:
        clients = list(start_applications(report, servers, stack, options.clients))
        for name in names:
            resting = [client for client in clients if name == "overflow" and client.needs_noeviction]
            for client in resting:
                note(f"{client.name} takes no part in {name}: it would lose data, and needs noeviction")
            working = [client for client in clients if client not in resting]
            with report.event(servers, name) as tallies, Traffic(working, tallies) as traffic:
                if tally := events.EVENTS[name](servers, traffic):
                    tallies.append(tally)
            clients = [writer.client for writer in traffic.writers if not writer.tally.exited] + resting


def run_sick_nodes(report, make, options, names):
    own_disks = NAMESPACES.is_own and not sick_nodes.NEED_OWN_DISKS.isdisjoint(names)
    with running(report, make, options, {}, own_disks) as servers, ExitStack() as stack:
        clients = list(start_applications(report, servers, stack, options.clients))
        for name, length_s in sick_nodes.with_lengths(names, options.fault_seconds):
            note(f"{name} for {length_s:g} s:")
            with report.event(servers, name) as tallies, Traffic(clients, tallies) as traffic:
                sick_nodes.EVENTS[name](servers, traffic, length_s)
                for tally in tallies:
                    if options.idle and not tally.may_close:
                        tally.wait_max_s = sick_nodes.WAIT_MAX_S
            clients = [client for client in clients if not client.has_exited()]


def run(report, make, options, names):
    """`make` builds the servers from free ports and a directory."""
    for name in filter(names.__contains__, scenarios.SCENARIOS):
        with report.guard(name):
            run_scenario(report, make, options, name)
    if chosen := [name for name in events.EVENTS if name in names]:
        with report.guard("the events"):
            run_events(report, make, options, chosen)
    if chosen := [name for name in sick_nodes.EVENTS if name in names]:
        with report.guard("the sick nodes"):
            run_sick_nodes(report, make, options, chosen)
