"""Resident memory of new processes, before and after one fill."""

from functools import partial

from ..fill import write_keys
from ..resident import KEY_OF_16_BYTES, MIB, settled_bytes
from .recorder import Recorder
from .results import Row


def _fill(recorder: Recorder, set_options: list[bytes]) -> Row:
    bench = recorder.bench
    keys = 10 * bench.options.keys
    with bench:
        ours = bench.raftcache()
        clusters = [ours, bench.single_server(ours)]
        names = [cluster.name for cluster in clusters]
        idle = dict(zip(names, settled_bytes(*clusters), strict=True))
        recorder.record("an empty node, in MiB", lambda: {name: [idle[name] / MIB] for name in names})
        for cluster in clusters:
            write_keys(cluster.resp_ports(), KEY_OF_16_BYTES, keys, 32, set_options)
        full = dict(zip(names, settled_bytes(*clusters), strict=True))
    return {name: [(full[name] - idle[name]) / keys] for name in names}


def sizes(recorder: Recorder) -> None:
    recorder.record("a key of 16 bytes with a value of 32, in bytes", partial(_fill, recorder, []))
    recorder.record("the same with a TTL", partial(_fill, recorder, [b"EX", b"3600"]))
