"""The rows of the tables. Each is a function that starts its clusters and yields its lines."""

import math
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

from . import command_speed, failover, machine, module_speed, peer_speed, plain_client, resident, scaling
from .bench import Bench
from .clusters import addresses
from .figures import figure, latency_ms, line, rate

# Three replicas of a key with a value of 64 bytes, and room for logs and snapshots.
MEMORY_A_KEY_BYTES = 1400
SNAPSHOT_STEPS = "raftcache_snapshot_step_seconds"


def resp(op, clients=51, depth=1, **flags):
    """Each client has a connection to every node, and `depth` operations in flight over all of them."""
    return dict(via="resp-cluster", op=op, callers=clients * depth, connections=clients, **flags)


def grpc(via, op, callers=64):
    return dict(via=via, op=op, callers=callers, connections=6)


def rates(bench, work, ours, peer, load, target):
    our_runs, peer_runs = bench.alternate((ours, load), (peer, load))
    return line(work, "op/s", rate(ours.name, our_runs), rate(peer.name, peer_runs), target)


def beside_etcd(bench, title, via, get_target, set_target):
    quorum, lease = bench.raftcache(), bench.raftcache(reads="lease")
    targets = {lease: get_target, quorum: get_target}
    yield from by_reads(bench, f"{title} Get, 64 callers", grpc(via, "get"), targets, bench.etcd)
    yield rates(bench, f"{title} Set, 64 callers", quorum, bench.etcd(quorum), grpc(via, "set"), set_target)


def by_reads(bench, work, load, targets, peer_of, budget=None):
    """A line for each cluster in `targets`. A peer that they share is measured once a round."""
    clusters = dict.fromkeys(cluster for ours in targets for cluster in (ours, peer_of(ours)))
    runs = bench.alternate(*((cluster, load) for cluster in clusters))
    found = {cluster: rate(cluster.name, its_runs) for cluster, its_runs in zip(clusters, runs)}
    for ours, target in targets.items():
        cell = budget and [ours.reads, budget]
        yield line(f"{work}, {ours.reads}", "op/s", found[ours], found[peer_of(ours)], target, cell)


def beside_redis(bench, op, depth, lease_target, quorum_target):
    """Returns the cluster with quorum reads, for further lines."""
    quorum = bench.raftcache()
    targets = {bench.raftcache(reads="lease"): lease_target, quorum: quorum_target}
    work = f"RESP {op.upper()}, 51 clients, {depth} in flight"
    yield from by_reads(bench, work, resp(op, depth=depth), targets, bench.redis, f"{op.upper()} P{depth}")
    return quorum


def unary(bench):
    yield from beside_etcd(bench, "gRPC unary", "unary", ">= 6x", ">= 3x")


def smart_client(bench):
    yield from beside_etcd(bench, "smart client", "smart", ">= 15x", ">= 5x")


def wal(bench):
    ours = bench.raftcache(durability="wal")
    for callers, target in ((64, ">= 2x"), (256, ">= 3x")):
        work = f"gRPC unary Set, wal, {callers} callers"
        yield rates(bench, work, ours, bench.etcd(ours), grpc("unary", "set", callers), target)


def resp_get(bench):
    yield from beside_redis(bench, "get", 1, ">= 0.9x", ">= 0.6x")


def resp_set(bench):
    ours = yield from beside_redis(bench, "set", 1, ">= 0.5x", ">= 0.5x")
    yield rates(bench, "RESP SET, 200 clients, 1 in flight", ours, bench.redis(ours), resp("set", 200), ">= 0.6x")


def pipelined_get(bench):
    yield from beside_redis(bench, "get", 16, ">= 1.1x", None)


def pipelined_set(bench):
    yield from beside_redis(bench, "set", 16, ">= 0.6x", ">= 0.6x")


def reads_under_writes(bench):
    for reads in ("lease", "quorum"):
        ours = bench.raftcache(reads=reads, durability="wal")
        # A fixed rate: writers in a closed loop would take their half of the processors.
        busy, alone = bench.alternate((ours, resp("get"), resp("set", rate=500)), (ours, resp("get")))
        work = f"RESP GET under 500 wal SETs a second, {reads}"
        yield line(work, "op/s", rate(ours.name, busy), rate("GET alone", alone), ">= 0.85x")
        bench.close()


def open_loop(bench):
    ours = bench.raftcache(reads="lease")
    for op, target in (("get", "< 1"), ("set", "< 2")):
        most = rate(ours.name, *bench.alternate((ours, resp(op))))
        yield line(f"RESP {op.upper()}, lease, maximum rate", "op/s", most)
        [runs] = bench.alternate((ours, resp(op, rate=most["median"] / 2)))
        work = f"RESP {op.upper()} at half of it, open loop"
        yield line(f"{work}, p99", "ms", latency_ms(ours.name, runs), target=target)
        yield line(f"{work}, p99.9", "ms", latency_ms(ours.name, runs, "p999"))


def hot_key(bench):
    ours = bench.raftcache(reads="lease")
    others = resp("get", rate=1000)
    loads = (resp("get", depth=16, distribution=keys) for keys in ("hot:1", "uniform"))
    hot, uniform = bench.alternate(*((ours, load, others) for load in loads))
    work = "RESP GET of one hot key, 16 in flight, lease"
    yield line(work, "op/s", rate(ours.name, hot), rate("uniform keys", uniform), ">= 0.9x")
    hot, uniform = ([run["background"] for run in runs] for runs in (hot, uniform))
    work = "GET of other keys meanwhile, p99"
    yield line(work, "ms", latency_ms(ours.name, hot), latency_ms("uniform keys", uniform), "<= 2x")


def leader_loss(bench):
    ours = bench.raftcache(durability="wal")
    times_ms = {ours: [], bench.etcd(ours): []}
    kills = bench.options.kills
    for kill in range(kills):
        for cluster, times in times_ms.items():
            times.append(failover.kill_leader_ms(cluster, f"key{kill}"))
    work = f"kill -9 of a leader until writable, {kills} kills"
    medians = (figure(cluster.name, times) for cluster, times in times_ms.items())
    yield line(f"{work}, p50", "ms", *medians, "<= 150")
    rank = math.ceil(0.99 * kills) - 1
    tails = (figure(cluster.name, [sorted(times)[rank]]) for cluster, times in times_ms.items())
    yield line(f"{work}, p99", "ms", *tails, "< 1200")
    runs = [failover.terminate_leader(bench, ours) for _ in range(bench.options.rounds)]
    failed = figure(ours.name, [sum(run["errors"] + run["unsent"] for run in runs)], runs)
    yield line("SIGTERM of a leader, smart client at 2,000 op/s", "failed", failed, target="<= 0")


def scaled(bench, large, small):
    """Each side is a name, a cluster and a number of keys."""
    for op, target in (("get", ">= 0.85x"), ("set", ">= 0.5x")):
        runs = bench.alternate(*((cluster, resp(op, keys=keys)) for _, cluster, keys in (large, small)))
        work = f"RESP {op.upper()}, lease, {large[0]}"
        yield line(work, "op/s", rate("raftcache", runs[0]), rate(small[0], runs[1]), target)
    bench.close()


def scale(bench):
    keys = bench.options.keys
    sides = [(f"{n} shards", bench.raftcache(reads="lease", shards=n), keys) for n in (64, 3)]
    yield from scaled(bench, *sides)
    counts = (100 * keys, 10 * keys)
    needed_bytes = sum(counts) * MEMORY_A_KEY_BYTES
    if machine.memory_bytes("MemAvailable") < needed_bytes:
        raise machine.LeftOut(f"{counts[0]:,} keys need {needed_bytes / 2**30:.0f} GiB of free memory")
    no_eviction = ["cluster.shard_size_max=1GiB"]
    sides = [(f"{n:,} keys", bench.raftcache(reads="lease", settings=no_eviction), n) for n in counts]
    yield from scaled(bench, *sides)


def idle(bench):
    ours = bench.raftcache()
    time.sleep(bench.options.seconds)
    # One long window, because the kernel counts in ticks of 10 ms. The spread is that of the nodes.
    seconds = bench.options.seconds * bench.options.rounds
    before = {pid: machine.cpu_s(pid) for pid in ours.pids()}
    time.sleep(seconds)
    shares = [(machine.cpu_s(pid) - used) / seconds * 100 for pid, used in before.items()]
    yield line("an idle node", "% of a core", figure(ours.name, shares), target="< 2")


def large_values(bench):
    ours = bench.raftcache()
    peer = bench.redis(ours)
    for kib in (16, 128):
        load = resp("set", value_bytes=kib * 1024, keys=1000)
        our_runs, peer_runs = bench.alternate((ours, load), (peer, load))
        work = f"RESP SET of {kib} KiB, 1,000 keys, 51 clients"
        yield line(work, "op/s", rate(ours.name, our_runs), rate(peer.name, peer_runs), ">= 0.4x")
        yield line(f"{work}, p99", "ms", latency_ms(ours.name, our_runs), latency_ms(peer.name, peer_runs), "<= 3x")


def snapshot_steps(cluster):
    """The cumulative histogram of all nodes, by upper bound in milliseconds."""
    counts = Counter()
    for node in range(cluster.size):
        for labels, count in cluster.metric(node, f"{SNAPSHOT_STEPS}_bucket").items():
            counts[float(re.search(r'le="(.*?)"', labels)[1]) * 1000] += count
    return counts


def snapshot(bench):
    ours = bench.raftcache(shards=1, settings=["cluster.shard_size_max=1GiB"])
    keys = 10 * bench.options.keys
    bench.fill(ours, keys)
    before, runs, backup = snapshot_steps(ours), [], ours.directory / "backup"
    for _ in range(bench.options.rounds):
        load = bench.spawn(ours, dict(via="resp-cluster", reads=0.5, rate=4000, keys=keys))
        while load.poll() is None:
            machine.output(ours.binary, "backup", "create", backup, "--addr", addresses(ours.ports["grpc"]))
            shutil.rmtree(backup)
        runs.append(bench.finish(load))
    work = f"snapshots of a shard of {keys:,} keys at 4,000 op/s"
    yield line(f"{work}, p99", "ms", latency_ms(ours.name, runs))
    steps = snapshot_steps(ours) - before
    if not steps:
        raise machine.LeftOut(f"the nodes report no {SNAPSHOT_STEPS}")
    bound_ms = min(bound for bound, count in steps.items() if count == steps[math.inf])
    yield line("longest stop of the shard, at most", "ms", figure(ours.name, [bound_ms]), target="<= 5")


def full_shards(bench: Bench) -> Iterator[dict[str, Any]]:
    """One long run, in which every shard writes several snapshots and the log deletes many files."""
    ours = bench.raftcache(durability="wal")
    keys, seconds = bench.options.keys, 30 * bench.options.seconds
    values = dict(keys=keys, value_bytes=8192)
    bench.finish(bench.spawn(ours, resp("get", 32, rate=1, warmup=0, duration=1, **values)))
    ours.filled_keys = keys
    runs = [bench.run(ours, resp("set", 32, duration=seconds, **values))]
    work = f"RESP SET of 8 KiB over {keys:,} keys, wal, 32 clients, one run of {seconds} s"
    yield line(work, "op/s", rate(ours.name, runs))
    yield line("the same, p99.9", "ms", latency_ms(ours.name, runs, "p999"))
    yield line("the same, slowest write", "ms", latency_ms(ours.name, runs, "max"), target="<= 250")


ROWS = {
    1: unary, 2: smart_client, 3: wal, 4: resp_get, 5: resp_set, 6: pipelined_get, 7: pipelined_set,
    8: reads_under_writes, 9: open_loop, 10: hot_key, 11: leader_loss, 12: scale, 13: idle,
    14: large_values, 15: snapshot, 16: full_shards,
    17: peer_speed.throughput, 18: peer_speed.latency, 19: resident.key_memory, 20: resident.size_shift,
    21: resident.many_keys, 22: plain_client.rates, 23: peer_speed.leader_kill, 24: resident.ttl_memory,
    25: scaling.nodes, 26: scaling.serial_share, 27: command_speed.rates, 28: module_speed.rates,
}
WITHOUT_PEER = {8, 9, 10, 12, 13, 15, 16, 20, 21, 23, 25, 26, 28}
