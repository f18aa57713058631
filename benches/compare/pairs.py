"""Lines that compare a cluster for each of --shards with its peer, turn by turn."""

import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from .bench import Bench
from .clusters import Cluster, Raftcache
from .figures import figure, line
from .peer_generator import PeerGenerator

Line = dict[str, Any]
Report = dict[str, Any]
# A fixed number of shards should reach this share of a rate's target.
FIXED_SHARDS_SHARE = 0.8


def clusters(bench: Bench, **settings: object) -> list[Raftcache]:
    return [bench.raftcache(shards=shards, is_column=True, **settings) for shards in bench.options.shards]


def generator(bench: Bench, *, is_plain: bool) -> PeerGenerator:
    chosen = PeerGenerator(bench.options.keys, bench.options.seconds, is_plain=is_plain)
    bench.systems.add(chosen.describe())
    return chosen


def of_cluster(ours: Raftcache, measured: Line) -> Line:
    """Names the shards in the line, and scales its target."""
    target = measured["target"]
    if ours.shards != "auto" and target and measured["unit"] == "op/s":
        target = f">= {FIXED_SHARDS_SHARE * float(target.strip('>= x')):.2g}x"
    work = f"{measured['work']}, shards: {ours.shards}"
    return measured | {"work": work, "target": target}


def paired(measured: Line, ours: Sequence[float], peer: Sequence[float]) -> Line:
    """Adds the median ratio of the turns, which a drift of the machine changes less than a ratio of medians."""
    ratios = [own / other for own, other in zip(ours, peer, strict=True) if other]
    return measured | {"ratio": round(statistics.median(ratios), 3) if ratios else None}


class Comparison:
    """Starts the clusters, and measures rates, or with the unit "ms" the p99. A peer that they share runs once a turn."""

    def __init__(
        self, bench: Bench, peer_of: Callable[[Raftcache], Cluster], run: Callable[[Cluster, Any], Report],
        unit: str = "op/s", **settings: object,
    ) -> None:
        self.bench, self.run, self.unit = bench, run, unit
        self.peers = {ours: peer_of(ours) for ours in clusters(bench, **settings)}
        self.clusters: set[Cluster] = {*self.peers, *self.peers.values()}

    def _values(self, runs: list[Report]) -> list[float]:
        return [run["latency_us"]["p99"] / 1000 if self.unit == "ms" else run["operations_per_second"] for run in runs]

    def lines(self, work: str, load: object, target: str | None, *more: tuple[str, object, str | None]) -> Iterator[Line]:
        """Each of `more` has another load for the peer, with its own name and target. A failure costs only these lines."""
        with self.bench.noting_failure(work):
            yield from self._measure([(work, load, target), *more])

    def _measure(self, variants: list[tuple[str, object, str | None]]) -> Iterator[Line]:
        work, load, _ = variants[0]
        sides: dict[tuple[Cluster, str], tuple[Cluster, object]] = {}
        for ours, peer in self.peers.items():
            sides[ours, work] = (ours, load)
            sides |= {(peer, name): (peer, its_load) for name, its_load, _ in variants}
        runs = dict(zip(sides, self.bench.alternate(*sides.values(), run=self.run), strict=True))
        for name, _, its_target in variants:
            for ours, peer in self.peers.items():
                both = (runs[ours, work], runs[peer, name])
                values = list(map(self._values, both))
                figures = map(figure, (ours.name, peer.name), values, both)
                yield of_cluster(ours, paired(line(name, self.unit, *figures, its_target), *values))
