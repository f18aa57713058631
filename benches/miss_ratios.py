"""Prints the misses of eviction policies in percent. Each cell replays a trace through three new nodes."""

import argparse
import itertools
import json
from pathlib import Path

from local_cluster import output, running


def miss_percent(binary: str, trace: Path, entries: int, policy: str, callers: int) -> float:
    with running(binary, ["cluster.shards=6", f"cluster.eviction={policy}", f"cluster.entries_max={entries}"]) as cluster:
        flags = ["--json", "--threads=1", "--via=resp", f"--addr={cluster.addresses('resp')}", f"--callers={callers}"]
        report = json.loads(output(binary, "bench", f"--trace={trace}", *flags, timeout_s=None))
        held = int(output(binary, "call", f"--addr={cluster.addresses('grpc')}", "DBSIZE").split()[-1])
    if held > entries:
        raise RuntimeError(f"the cache holds {held} keys, but its limit is {entries}")
    if report["warnings"]:
        raise RuntimeError(f"{trace}: {report['warnings']}")
    return 100 * (1 - float(report["hit_ratio"]))


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("traces", nargs="+", type=Path, help="files with one key a line")
    parser.add_argument("--entries", nargs="+", type=int, default=[1000, 4000], help="limits of the cache")
    parser.add_argument("--policies", nargs="+", default=["lru", "lfu", "arc", "s3-fifo"])
    parser.add_argument("--callers", type=int, default=64, help="requests in flight")
    args = parser.parse_args()
    print_row("trace", "entries", *(f"`{policy}`" for policy in args.policies))
    print_row(*["---"] * (2 + len(args.policies)))
    for trace, entries in itertools.product(args.traces, args.entries):
        misses = (miss_percent(args.binary, trace, entries, policy, args.callers) for policy in args.policies)
        print_row(trace.name.partition(".")[0], f"{entries:,}", *(f"{percent:.1f}" for percent in misses))


if __name__ == "__main__":
    main()
