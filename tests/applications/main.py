"""Counts the errors and the lost or doubled writes that applications see on a default cluster."""

import argparse
import re
import shutil
import signal
import sys
import time
from functools import partial
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "libraries"))

import events
import giving_up
import runner
import scenarios
import sick_nodes
from namespaces import NAMESPACES
from report import Report
from servers import FailingOverValkey, Raftcache, Valkey

from benches.compare.raw_client import raise_file_limit

GROUPS = {"scenarios": [*scenarios.SCENARIOS], "varied": scenarios.VARIED, "events": [*events.EVENTS]}
GROUPS |= {"isolation": [*scenarios.ISOLATION], "giving-up": [*giving_up.SCENARIOS], "sick-nodes": [*sick_nodes.EVENTS]}
NAMES = [*scenarios.SCENARIOS, *events.EVENTS, *sick_nodes.EVENTS]
NEED_NAMESPACES = {"unplugged-node", "other-cut-off", "own-cut-off", *sick_nodes.NEED_OWN_DISKS}
LONG = {"killed-pops", "paused-master", "unplugged-node", *sick_nodes.EVENTS, *scenarios.ISOLATION} - {"large-delete"}
# The events have the inputs of these two scenarios.
GROUPS["short"] = [name for name in NAMES if name not in ("sets", "idle-workers", *LONG)]
# By its flags, the group that a variant repeats.
VARIANTS = dict.fromkeys(("--scale=10", "--memory-mib=512", "--all-nodes", "--busy-loops=2"), "varied")
VARIANTS["--scale=10 --memory-mib=512"] = "isolation"


def arguments(words):
    parser = argparse.ArgumentParser(prog="tests/applications/run.sh", description=__doc__)
    add = parser.add_argument
    add("--binary", help="run on this raftcache")
    add("--control", action="store_true", help="run on Valkey with Sentinel, whose waits limit those of the group isolation")
    add("--only", metavar="NAME,...", default=",".join(NAMES), help=f"of {', '.join(NAMES)}; or the groups {', '.join(GROUPS)}")
    add("--clients", metavar="REGEX", type=re.compile, default="", help="the applications of the events, such as 'rq|cluster'")
    add("--scale", metavar="FACTOR", type=int, default=1, help="multiply the clients of the scenarios")
    add("--all-nodes", action="store_true", help="spread the clients of the scenarios over all nodes")
    add("--memory-mib", metavar="MIB", type=int, default=0, help="size the nodes as in such a container, and fail if one outgrows it")
    add("--busy-loops", metavar="COUNT", type=int, default=0, help="processes that take CPU time meanwhile")
    add("--fault-seconds", metavar="LENGTH", type=float, nargs="+", default=[], help="the faults of giving-up and sick-nodes last so long, and those of isolation as the longest")
    add("--idle", action="store_true", help=f"fail if a sick node delays a client of another by over {sick_nodes.WAIT_MAX_S} s")
    add("--variants", action="store_true", help="repeat " + ", ".join(f"{group} with {flags}" for flags, group in VARIANTS.items()))
    options = parser.parse_args(words)
    options.names = {name for part in options.only.split(",") for name in GROUPS.get(part, [part])}
    if unknown := options.names.difference(NAMES):
        parser.error(f"--only: {', '.join(unknown)} is none of {', '.join([*NAMES, *GROUPS])}")
    if not options.binary and not options.control:
        parser.error("give --binary, --control or both")
    if options.binary and not shutil.which(options.binary):
        parser.error(f"--binary: {options.binary} is not a program")
    if options.scale < 1 or options.memory_mib < 0 or options.busy_loops < 0:
        parser.error("--scale, --memory-mib and --busy-loops must be positive")
    if not all(0 < length_s <= 600 for length_s in options.fault_seconds):
        parser.error("--fault-seconds: each must be above 0, and at most 600")
    if not any(options.clients.search(f"{kind.library}, {mode}") for kind in runner.APPLICATIONS for mode in kind.modes):
        parser.error("--clients: matches no application")
    return options


def run_control(report, options, names):
    report.control_waits_s.clear()
    names = names - scenarios.NEED_SHARDS - events.WITHOUT_CONTROL - sick_nodes.WITHOUT_CONTROL
    runner.run(report, Valkey, options, names.difference(giving_up.SCENARIOS))
    runner.run(report, FailingOverValkey, options, names.intersection(giving_up.SCENARIOS))


def main():
    options, started = arguments(sys.argv[1:]), time.monotonic()
    # Unwinds, so that all processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.stdout.reconfigure(line_buffering=True)
    raise_file_limit()
    if options.names & NEED_NAMESPACES:
        NAMESPACES.isolate()
    report = Report()
    if options.control:
        run_control(report, options, options.names)
    if options.binary:
        ours = partial(Raftcache, shutil.which(options.binary))
        runner.run(report, ours, options, options.names)
        for flags, group in VARIANTS.items() if options.variants else ():
            print(f"with {flags}:")
            variant, names = arguments([*sys.argv[1:], *flags.split()]), options.names.intersection(GROUPS[group])
            if options.control:
                run_control(report, variant, names.intersection(scenarios.ISOLATION))
            runner.run(report, ours, variant, names)
    print(f"{len(report.failures)} failed in {time.monotonic() - started:.0f} s", *report.failures, sep="\n  ")
    return int(bool(report.failures))


if __name__ == "__main__":
    sys.exit(main())
