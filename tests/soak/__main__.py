"""Drifts the values of a cache that is not full. Then runs mixed load on a full one while clients leave and nodes are killed."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benches.local_cluster import output
from tests.soak import levels, shapes
from tests.soak.client import Client
from tests.soak.cluster import RECOVERY_S, SoakCluster
from tests.soak.departures import departures
from tests.soak.drift import drift
from tests.soak.levels import JUDGED_S, Check
from tests.soak.samples import Samples
from tests.soak.tally import Tally

PHASES = ("drift", "load")
SAMPLE_EVERY_S = 5
KILL_EVERY_S = 200
# By shape, the node of each client. Every shape has one at node 1, where a leak shows.
CLIENTS: dict[Callable[[Client], None], tuple[int, ...]] = {
    shapes.fill: (1, 2),
    shapes.strings: (1, 2, 3),
    shapes.pipelines: (1, 3),
    shapes.transactions: (1, 2),
    shapes.scripts: (1, 3),
    shapes.blocking_pops: (1, 2),
    shapes.streams: (1,),
    shapes.collections: (1,),
    shapes.ttls: (1,),
    shapes.documents: (1,),
    shapes.bloom_filters: (1,),
    shapes.pubsub: (1,),
    shapes.tracking: (1,),
    shapes.http: (1,),
    departures: (1, 3),
}


def positive(text: str) -> int:
    if int(text) <= 0:
        raise ValueError(text)
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python3 -m tests.soak", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", required=True, help="the server")
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES, help="each has a cluster of its own")
    parser.add_argument("--drift-mib", type=positive, default=192, help="the nodes' maxmemory in the drift")
    parser.add_argument("--seconds", type=positive, default=JUDGED_S, help="length of the load; resources are not judged below the default")
    parser.add_argument("--run-dir", type=Path, default=Path("run"), help="gets a new directory for the results")
    parser.add_argument("--size-mib", type=positive, default=32, help="the nodes' maxmemory under the load")
    parser.add_argument("--fill-kib", type=positive, default=400, help="new values a second")
    parser.add_argument("--step-ms", type=positive, default=1000, help="time between two steps of each other client")
    arguments = parser.parse_args()
    if not shutil.which(arguments.binary):
        parser.error(f"{arguments.binary} is not a program")
    return arguments


@contextmanager
def running_clients(cluster: SoakCluster, tally: Tally, arguments: argparse.Namespace) -> Iterator[list[str]]:
    """Yields their names."""
    stop = threading.Event()
    threads = []
    for step, homes in CLIENTS.items():
        interval_s = len(homes) * shapes.FILL_BYTES / (arguments.fill_kib << 10) if step is shapes.fill else arguments.step_ms / 1000
        for home in homes:
            client = Client(f"{step.__name__}-{home}", cluster.nodes, cluster.nodes[home - 1], cluster.spared, tally)
            threads.append(threading.Thread(target=client.run, name=client.name, args=(step, interval_s, stop), daemon=True))
            threads[-1].start()
    try:
        yield [thread.name for thread in threads]
    finally:
        stop.set()
        deadline = time.monotonic() + RECOVERY_S
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))


def resource_checks(cluster: SoakCluster, samples: Samples, seconds: int, size_mib: int) -> Iterator[Check]:
    for node in cluster.nodes:
        # Only the disk outlasts a restart.
        resources = list(levels.TOLERANCES) if node is cluster.spared else ["disk_mib"]
        checks = [levels.levels_off(resource, samples.series(node, resource), seconds) for resource in resources]
        checks.append(levels.rewrites_are_bounded(samples.series(node, "rewrite_mib")))
        yield from (Check(check.passed, f"node {node.number} {check.text}") for check in checks)
    yield levels.is_purged(samples.series(cluster.spared, "disk_log_mib"), seconds)
    yield levels.stays_full(samples.series(cluster.spared, "cache_mib"), size_mib, seconds)
    for counter in ("evictions", "expirations", "coordinated"):
        yield levels.keeps_rising(counter, samples.series(cluster.spared, counter), seconds)


def soak(cluster: SoakCluster, directory: Path, arguments: argparse.Namespace) -> Iterator[Check]:
    seconds = arguments.seconds
    cluster.start_missing()
    cluster.wait_ready()
    with (directory / "clients.log").open("w") as events, (directory / "samples.tsv").open("w", buffering=1) as table:
        tally = Tally(events)
        samples = Samples(table)
        with running_clients(cluster, tally, arguments) as clients:
            while tally.now_s() < seconds:
                for node in cluster.nodes:
                    samples.take(node, tally.now_s())
                cluster.kill_or_restart_if_due(tally)
                time.sleep(SAMPLE_EVERY_S - tally.now_s() % SAMPLE_EVERY_S)
            if seconds >= JUDGED_S:
                yield from resource_checks(cluster, samples, seconds, arguments.size_mib)
            cluster.start_missing()
            cluster.wait_ready()
            # The checks below name the clients that do not finish.
            with suppress(AssertionError):
                cluster.wait("a last step", lambda: all(tally.last_step_s.get(name, 0) >= seconds for name in clients), RECOVERY_S)
            yield from (tally.progress(name, seconds) for name in clients)
    yield Check(not tally.failures, f"{len(tally.failures)} stale reads, wrong replies or unexpected errors")
    # Absent keys alone would pass the check of reads.
    mostly_present = tally.counts["reads of a value"] > tally.counts["reads of a newly absent key"]
    yield Check(mostly_present, ", ".join(f"{count} {name}" for name, count in sorted(tally.counts.items())))
    yield from cluster.final_checks()
    yield Check(cluster.kills > 0, f"{cluster.kills} kills, and no node ended by itself")


def run_phase(phase: str, binary: Path, directory: Path, arguments: argparse.Namespace) -> Iterator[Check]:
    nodes = directory / "nodes" / phase
    nodes.mkdir(parents=True)
    size_mib = arguments.drift_mib if phase == "drift" else arguments.size_mib
    cluster = SoakCluster(binary, nodes, size_mib, min(KILL_EVERY_S, arguments.seconds / 2))
    try:
        yield from drift(cluster, size_mib) if phase == "drift" else soak(cluster, directory, arguments)
    except AssertionError as error:
        yield Check(False, f"{phase}: {error}")
    finally:
        cluster.stop()


def main() -> int:
    arguments = parse_arguments()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    arguments.run_dir.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="soak-", dir=arguments.run_dir)).resolve()
    phases = [phase for phase in PHASES if phase in arguments.phases]
    parts = (f"load for {arguments.seconds} s" if phase == "load" else phase for phase in phases)
    title = f"soak of {output(arguments.binary, '--version').strip()}: {', '.join(parts)}"
    print(f"{title}, in {directory}", flush=True)
    started = time.monotonic()
    checks: list[Check] = []
    with ExitStack() as cleanup:
        # A build may replace the original between two restarts.
        binary = directory / "raftcache"
        shutil.copy(str(shutil.which(arguments.binary)), binary)
        cleanup.callback(binary.unlink)
        for phase in phases:
            checks.extend(run_phase(phase, binary, directory, arguments))
    passed = all(check.passed for check in checks)
    is_judged = "load" not in phases or arguments.seconds >= JUDGED_S
    success = "valid" if is_judged else f"no failure, but resources and evictions are judged only from {JUDGED_S} s"
    lines = [title, *(f"{'ok' if check.passed else 'FAILED':7}{check.text}" for check in checks)]
    lines.append(f"clients and nodes used {sum(os.times()[:4]) / (time.monotonic() - started):.2f} cores")
    lines.append(f"verdict: {success if passed else 'invalid'}")
    (directory / "verdict.txt").write_text("\n".join(lines) + "\n")
    print(*lines[1:], sep="\n")
    if passed:
        shutil.rmtree(directory / "nodes")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
