"""Decides whether a resource has levelled off (INV-8), by its means in the second and the last third of the run.

The first third is the warm-up. It covers the 10 minutes for which a shard remembers replies, and the first 128 MiB of log files.
"""

from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

# Seconds since the start, and the value then.
Series = list[tuple[float, float]]

# The tolerances hold for runs of at least this length.
JUDGED_S = 3600
SAMPLES_MIN = 60
LOG_FILE_MIB = 16
PURGES_MIN = 2
# raft-engine compacts its rewrite files in the first purge that finds over 64 MiB. The purge before may add all six logs of 8 MiB.
# One more file allows for preallocation and for logs that overshoot.
REWRITE_MIB_MAX = 64 + 6 * 8 + LOG_FILE_MIB


@dataclass(frozen=True)
class Tolerance:
    absolute: float = 0
    share: float = 0


# Over n periods, the phase of a sawtooth of height h moves its mean by at most h / 8n, and so the growth by h / 4n.
TOLERANCES = {
    # Six logs of 8 MiB are truncated ten times in a third, which explains 1.2 MiB. The rest is for the allocator.
    "memory_mib": Tolerance(share=0.05),
    # A third has six kills, so a leak of one for each kill fails.
    "files": Tolerance(absolute=4),
    "threads": Tolerance(absolute=4),
    # A purge frees up to 128 MiB, at least PURGES_MIN times in a third.
    "disk_mib": Tolerance(absolute=LOG_FILE_MIB),
}


@dataclass(frozen=True)
class Check:
    passed: bool
    text: str


def judged_thirds(series: Series, seconds: float) -> tuple[list[float], list[float]]:
    second = [value for at_s, value in series if seconds / 3 <= at_s < 2 * seconds / 3]
    last = [value for at_s, value in series if 2 * seconds / 3 <= at_s]
    return second, last


def levels_off(resource: str, series: Series, seconds: float) -> Check:
    second, last = judged_thirds(series, seconds)
    if min(len(second), len(last)) < SAMPLES_MIN:
        return Check(False, f"{resource}: only {len(second)} and {len(last)} samples")
    before, after = fmean(second), fmean(last)
    tolerance = TOLERANCES[resource]
    limit = before * (1 + tolerance.share) + tolerance.absolute
    return Check(after <= limit, f"{resource}: mean {before:.1f}, then {after:.1f} (limit {limit:.1f}, peak {max(second + last):.1f})")


def is_purged(log_mib: Series, seconds: float) -> Check:
    """A purge deletes whole files, but the log also grows between two samples."""
    purges = [sum(before - after > LOG_FILE_MIB / 2 for before, after in pairwise(third)) for third in judged_thirds(log_mib, seconds)]
    return Check(min(purges) >= PURGES_MIN, f"purges of log files: {purges[0]}, then {purges[1]} (at least {PURGES_MIN})")


def rewrites_are_bounded(rewrite_mib: Series) -> Check:
    """Each purge copies some live records to these files. Their period can exceed the hour, so means say nothing."""
    peak = max((value for _, value in rewrite_mib), default=0)
    return Check(peak <= REWRITE_MIB_MAX, f"rewrite_mib: peak {peak:.1f} (limit {REWRITE_MIB_MAX})")


def stays_full(cache_mib: Series, size_mib: float, seconds: float) -> Check:
    means = [fmean(third or [0]) for third in judged_thirds(cache_mib, seconds)]
    return Check(min(means) >= 0.9 * size_mib, f"cache_mib: mean {means[0]:.1f}, then {means[1]:.1f} (at least 90 % of {size_mib})")


def keeps_rising(name: str, counter: Series, seconds: float) -> Check:
    """The counter may restart from 0."""
    rises = [sum(max(after - before, 0) for before, after in pairwise(third)) for third in judged_thirds(counter, seconds)]
    return Check(min(rises) > 0, f"{name}: {rises[0]:.0f}, then {rises[1]:.0f}")


def follows_data(memory_mib: float, data_mib: float) -> Check:
    """`memory_mib` is the memory above that of an empty node."""
    limit = 1.5 * data_mib + 64
    return Check(memory_mib <= limit, f"{data_mib:.0f} MiB of data hold {memory_mib:.0f} MiB (limit {limit:.0f})")
