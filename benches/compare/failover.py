"""What clients notice when a leader's process ends."""

import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from .protocols import TIMEOUT_S

ATTEMPT_EVERY_S = 0.01
GIVE_UP_S = 30
# A restarted node does not vote for an election timeout, and then takes its leaderships back.
SETTLE_S = 3
SIGTERM_LOAD_S = 8


def kill_leader_ms(cluster, key, is_silent=False):
    """Time from kill -9 of the key's leader until another node acknowledges a write. Restarts the node.

    A silent leader gets SIGSTOP instead, so its sockets stay open, as after a loss of power.
    """
    # Lets the last restart settle, and puts the kill anywhere between two heartbeats.
    time.sleep(SETTLE_S + random.uniform(0, 0.3))
    cluster.write(0, key)
    leader = cluster.leader(key)
    acknowledged = []

    def attempt():
        try:
            cluster.write((leader + 1) % cluster.size, key)
        except OSError:
            return  # Expected until there is a new leader.
        acknowledged.append(time.monotonic())

    # Attempts overlap: one that went to the dead leader may wait until its time-out.
    with ThreadPoolExecutor(round(2 * TIMEOUT_S / ATTEMPT_EVERY_S)) as attempts:
        killed = time.monotonic()
        if is_silent:
            cluster.processes[leader].send_signal(signal.SIGSTOP)
        else:
            cluster.stop(leader, signal.SIGKILL)
        while not acknowledged:
            if time.monotonic() > killed + GIVE_UP_S:
                raise RuntimeError(f"{cluster.name} is not writable {GIVE_UP_S} s after a kill")
            attempts.submit(attempt)
            time.sleep(ATTEMPT_EVERY_S)
        if is_silent:
            cluster.stop(leader, signal.SIGKILL)
        cluster.restart(leader)
    return (min(acknowledged) - killed) * 1000


def terminate_leader(bench, cluster):
    """The report of a smart client's load during which a leader gets SIGTERM. Restarts the node."""
    bench.fill(cluster, bench.options.keys)
    load = bench.spawn(cluster, dict(via="smart", reads=0.5, rate=2000, warmup=0, duration=SIGTERM_LOAD_S))
    load.stderr.readline()  # The first second has been measured.
    leader = cluster.leader("key")
    cluster.stop(leader, signal.SIGTERM)
    if load.poll() is not None:
        raise RuntimeError("the load ended before the node had stopped")
    report = bench.finish(load)
    cluster.restart(leader)
    return report
