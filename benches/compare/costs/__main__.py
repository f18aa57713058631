"""Runs every command on growing values and keyspaces, alone and in a script, beside Valkey. Prints the worst rows first."""

import argparse
import math
import os
import re
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from .. import machine
from ..clusters import Raftcache, SingleServer
from . import freeing, report
from .cases import CASES, Case, coverage_faults
from .meter import Meter, Refused
from .report import Sample, Series
from .runner import Side, Trial
from .values import KINDS

PEERS = ["valkey-server", "redis-server-8", "redis-server"]
# The cases name the first elements, and a name has six digits.
SIZE_MIN, SIZE_MAX = 100, 1_000_000
# To keep the run short, a dearer operation runs in a script only at the smaller sizes.
SCRIPTED_CPU_S_MAX = 0.1
# Otherwise CLUSTER NODES would make the connection that of a cluster client.
PLAIN_CLIENT = [[b"CLIENT", b"REDIRECT", b"FORWARD"]]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, required=True)
    parser.add_argument("--rows", default="", metavar="REGEX", help="only the operations that match, in any case, such as '^SADD|JSON'")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS), metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 1000, 10_000, 100_000], help="elements of a value, and keys")
    parser.add_argument("--no-thresholds", action="store_true", help="leaves out the sizes just below raftcache's thresholds")
    parser.add_argument("--minutes", type=float, default=math.inf, help="begins no case after this time; a run that is cut short fails")
    parser.add_argument("--run", nargs="+", choices=["alone", "script"], default=["alone", "script"])
    parser.add_argument("--every-size", action="store_true", help="prints a line for each size, not only for the worst")
    peers = [name for name in PEERS if shutil.which(name)][:2]
    parser.add_argument("--peers", nargs="+", default=peers, metavar="PROGRAM", help="a case runs beside the first that has its commands")
    options = parser.parse_args()
    if not options.peers:
        parser.error(f"none of {', '.join(PEERS)} is installed")
    if not all(SIZE_MIN <= size <= SIZE_MAX for size in options.sizes):
        parser.error(f"a size is between {SIZE_MIN:,} and {SIZE_MAX:,}")
    return options


def pin(measured: list[int], others: list[int]) -> None:
    """Cores can differ in speed, above all virtual ones. So the measured processes share one, and the others keep off it."""
    core, *rest = os.sched_getaffinity(0)
    for pid in [*measured, *others]:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), rest if pid in others and rest else [core])


def key_apart(cluster: Raftcache, *others: str) -> str:
    """A key in another shard than `others`. The leaders must still be spread."""
    taken = set(map(cluster.leader, others))
    return next(key for key in map("far{}".format, range(100)) if cluster.leader(key) not in taken)


class CostRun:
    def __init__(self, options: argparse.Namespace, cluster: Raftcache, ours: Side, peers: list[Side]) -> None:
        self.options, self.cluster, self.ours, self.peers = options, cluster, ours, peers
        self.far_key = key_apart(cluster, "v")
        self.results: dict[tuple[Case, bool], Series] = {}
        self.footprints: list[freeing.Footprint] = []

    def gather_leaders(self) -> bool:
        """A transfer can fail during an election."""
        try:
            self.cluster.gather_leaders()
        except RuntimeError as error:
            print(error, file=sys.stderr)
            return False
        return True

    def all_cases(self) -> bool:
        """Returns whether the time was enough."""
        options = self.options
        cases = [case for case in CASES if case.kind in options.kinds and re.search(options.rows, case.line, re.IGNORECASE)]
        sizes = {kind: options.sizes if options.no_thresholds else KINDS[kind].with_thresholds(options.sizes) for kind in options.kinds}
        steps = {(size, kind) for kind in sizes for size in sizes[kind]}
        began = time.monotonic()
        # The keyspace grows with the values, so a case also shows a cost that depends on the number of keys.
        for size, kind in sorted(steps, key=lambda step: (step[0], list(KINDS).index(step[1]))):
            if chosen := [case for case in cases if case.kind == kind and size <= case.size_max]:
                print(f"{time.monotonic() - began:4.0f} s: {kind} of {size:,}", file=sys.stderr)
                if not self.cluster.has_gathered_leaders():
                    print("a leader has moved, so some figures of the previous step are too low", file=sys.stderr)
                    self.cluster.wait(self.gather_leaders)
                for case in chosen:
                    if time.monotonic() - began > 60 * options.minutes:
                        print(f"the time is over before `{case.line}` on {kind} of {size:,}", file=sys.stderr)
                        return False
                    self.one_case(case, size)
        for state in freeing.STATES:
            if state.kind in options.kinds and re.search(options.rows, state.name, re.IGNORECASE):
                self.footprints.append(freeing.measure(self.ours, state, max(options.sizes)))
        return True

    def one_case(self, case: Case, size: int) -> None:
        rows = case.rows(self.ours.meter.flags)
        needed = {*rows, *(command[0].decode().lower() for command in KINDS[case.kind].build(1))} & self.ours.meter.flags.keys()
        needed |= {"xcfgset"} if "redis-8" in case.notes else set()
        peers = [peer for peer in self.peers if "no-peer" not in case.notes and needed <= peer.meter.flags.keys()]
        sides = [self.ours, *peers[:1]]
        flags = {flag for side in sides for row in rows for flag in side.meter.flags[row]}
        is_scriptable = "noscript" not in flags and "no-script" not in case.notes
        # A client waits for each of the others.
        is_pipelined = is_scriptable and not ("blocking" in flags and "STREAMS" not in case.line)
        trial, is_prepared = Trial(case, size, self.far_key), False
        for in_script in [run == "script" for run in self.options.run if run == "alone" or is_scriptable]:
            series = self.results.setdefault((case, in_script), Series(case, in_script, peers[0].meter.name if peers else None))
            try:
                for side in [] if is_prepared else sides:
                    trial.prepare(side, writes="write" in flags)
                is_prepared = True
                earlier = [sample.ours for sample in series.samples]
                measure = partial(trial.measure, sides, in_script, is_pipelined or in_script, earlier)
                sample = Sample(size, *measure())
                # Noise can mark a case, so a new mark gets a second attempt.
                if set(series.marks_of(sample)) - {"FIXED", *series.marks()} and trial.is_cheap(sample.ours, earlier):
                    sample = min(sample, Sample(size, *measure()), key=series.badness)
                series.samples.append(sample)
                if max(sample.ours.cpu_s, sample.theirs.cpu_s if sample.theirs else 0) > SCRIPTED_CPU_S_MAX:
                    break
            except (Refused, OSError) as error:
                series.failure = series.failure or f"at {size:,}, {error}"
                is_prepared = False
                for side in sides:
                    side.meter.reconnect()
                    side.has_copies = False


def main() -> int:
    options, directory = parse_options(), Path(tempfile.gettempdir())
    with ExitStack() as stack:
        cluster = stack.enter_context(Raftcache(directory, options.binary.resolve()))
        read_key = key_apart(cluster, "v", key_apart(cluster, "v"))
        ours = Side(Meter("raftcache", cluster.resp_ports()[cluster.entry], cluster.pids()[cluster.entry], PLAIN_CLIENT, read_key))
        if faults := coverage_faults(ours.meter.flags):
            print(*faults, sep="\n", file=sys.stderr)
            return 1
        systems, peers = [machine.describe(), f"{cluster.describe()}; one node leads all shards"], []
        for program in options.peers:
            server = SingleServer(directory)
            server.server, server.name = program, Path(program).name.partition("-")[0].title()
            stack.enter_context(server)
            peers.append(Side(Meter(server.name, server.resp_ports()[0], server.pids()[0])))
            systems.append(server.describe())
        run = CostRun(options, cluster, ours, peers)
        cluster.wait(run.gather_leaders)
        pin([side.meter.pid for side in [ours, *peers]], [os.getpid(), *(pid for pid in cluster.pids() if pid != ours.meter.pid)])
        try:
            is_complete = run.all_cases()
        finally:
            results = list(run.results.values())
            parts = [report.table(results, options.every_size), report.summary(results), freeing.table(run.footprints), "\n".join(systems)]
            print(*filter(None, parts), sep="\n\n")
    has_fault = any(series.failure for series in results) or not all(footprint.is_freed() for footprint in run.footprints)
    return int(not is_complete or not (results or run.footprints) or has_fault)


if __name__ == "__main__":
    sys.exit(main())
