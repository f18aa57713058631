"""Resident memory of new processes, before and after one fill."""

from functools import partial

from ..resident import measure_fill
from .recorder import Recorder
from .results import Row


def _fill(recorder: Recorder, *, expires: bool) -> Row:
    bench = recorder.bench
    keys = 10 * bench.options.keys
    with bench:
        ours = bench.raftcache()
        footprints = measure_fill([ours, bench.single_server(ours)], keys, expires=expires)
    idle = {cluster.name: [footprint.idle_mib] for cluster, footprint in footprints.items()}
    recorder.record("an empty node, in MiB", lambda: idle)
    return {cluster.name: [footprint.key_bytes] for cluster, footprint in footprints.items()}


def sizes(recorder: Recorder) -> None:
    recorder.record("a key of 16 bytes with a value of 32, in bytes", partial(_fill, recorder, expires=False))
    recorder.record("that key with a TTL, in bytes", partial(_fill, recorder, expires=True))
