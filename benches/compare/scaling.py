"""Counts that show how the cost of an operation grows with the nodes, and which work more cores could share."""

import re
from collections import Counter
from collections.abc import Iterator

from . import cpu_profile, machine
from .bench import Bench
from .clusters import Raftcache
from .figures import figure, line
from .pairs import Line, Report

NODES = (3, 5, 9)
SHARDS_A_NODE = 2
# The load of each shard stays the same, and with it the size of its batches.
CLIENTS_A_NODE = 16
# A sample belongs to the task of its outermost function that matches.
TASKS = {
    "tasks of each client connection": r"raftcache_front::",
    "tasks of each shard": r"openraft::|raftcache_raft::",
    "tasks of each peer": r"raftcache_base::transport|raftcache_service::forward",
    "tasks of the whole node": r"raftcache_(service|controller|storage)::|raftcache_base::runtime::timers",
}
OUTSIDE_TASKS = "scheduler and polling"


def _counts(ours: Raftcache) -> list[float]:
    """Operations, messages between nodes, and the CPU seconds of each node."""
    names = ("raftcache_client_operations_total", "raftcache_peer_messages_total")
    totals = [sum(sum(ours.metric(node, name).values()) for node in range(ours.size)) for name in names]
    return [*totals, *map(machine.cpu_s, ours.pids())]


def _counted_run(bench: Bench, ours: Raftcache, op: str) -> Report:
    clients, before = CLIENTS_A_NODE * ours.size, _counts(ours)
    load = {"via": "resp-cluster", "op": op, "callers": clients, "connections": clients, "warmup": "200ms"}
    report: Report = bench.run(ours, load)
    operations, messages, *cpu_s = (now - then for now, then in zip(_counts(ours), before, strict=True))
    return report | {"messages": messages / operations, "busiest": 100 * max(cpu_s) / sum(cpu_s)}


def _cell(workload: str, column: str, unit: str, values: list[float], runs: list[Report]) -> Line:
    measured: Line = line(f"{workload}, {column}", unit, figure("raftcache", values, runs))
    return measured


def nodes(bench: Bench) -> Iterator[Line]:
    bench.systems.add(f"load by raftcache bench: {CLIENTS_A_NODE} cluster clients and {SHARDS_A_NODE} shards a node")
    for size in NODES:
        ours = bench.raftcache(size=size, shards=SHARDS_A_NODE * size, is_column=True)
        bench.fill(ours, bench.options.keys)
        for op in ("set", "get"):
            [runs] = bench.alternate((bench, ours, op), run=_counted_run)
            for what, field, unit in (
                ("CPU of all nodes an operation", "cpu_us_per_operation", "us"),
                ("messages between nodes an operation", "messages", ""),
                ("the busiest node's share of the CPU", "busiest", "%"),
            ):
                yield _cell(f"{op.upper()}: {what}", f"{size} nodes", unit, [run[field] for run in runs], runs)
        bench.close()


def _task_of(stack: list[str]) -> str:
    return next((task for name in stack for task, pattern in TASKS.items() if re.search(pattern, name)), OUTSIDE_TASKS)


def serial_share(bench: Bench) -> Iterator[Line]:
    ours = bench.raftcache(shards=1, settings=["debug.profiling=true"])
    bench.fill(ours, bench.options.keys)
    leader, seconds = ours.leader("key"), 2 * bench.options.rounds * bench.options.seconds
    for op in ("set", "get"):
        flags = {"via": "resp", "node": leader, "op": op, "callers": 50, "connections": 50}
        load = bench.spawn(ours, flags | {"warmup": 0, "duration": seconds + 1})
        samples: Counter[str] = Counter()
        for stack, count in cpu_profile.stacks(ours.ports["http"][leader], seconds):
            samples[_task_of(stack)] += count
        runs = [bench.finish(load)]
        bench.systems.add(f"{op.upper()}: one profile of {seconds} s with {samples.total()} samples, under 50 plain clients")
        for task in (*TASKS, OUTSIDE_TASKS):
            yield _cell(task, op.upper(), "%", [round(100 * samples[task] / samples.total())], runs)
