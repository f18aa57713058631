"""What can happen to one node. Each fault is a context manager of the servers and the node."""

import shutil
import signal
import subprocess
import threading
import time
from contextlib import contextmanager
from functools import partial

from failover.deployments import eventually
from namespaces import DISK_BYTES, NAMESPACES, abandoned_connections
from programs import Unavailable, require, spawned

# A starved node runs for a hundredth of the time, and is never silent for an election timeout.
STARVED_STOP_S, STARVED_RUN_S = 0.4, 0.004
FLUSHES = "fsync,fdatasync,sync_file_range"
# Linux sends the data of a closed connection again for about 100 s.
RETRANSMISSION_S = 130


@contextmanager
def killed(servers, node):
    servers.crash(node)
    try:
        yield
    finally:
        servers.launch(node)


@contextmanager
def paused(servers, node):
    servers.signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        servers.signal(node, signal.SIGCONT)


def cut_off(_servers, node):
    return NAMESPACES.without(node)


@contextmanager
def starved(servers, node):
    def throttle():
        while not over.wait(STARVED_RUN_S):
            with paused(servers, node):
                over.wait(STARVED_STOP_S)

    over, thread = threading.Event(), threading.Thread(target=throttle, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@contextmanager
def filled_disk(free_bytes, _servers, node):
    NAMESPACES.require()
    # The size cannot go below the use, which changes meanwhile.
    eventually(lambda: NAMESPACES.resize(node, shutil.disk_usage(node.data).used + free_bytes), subprocess.CalledProcessError)
    try:
        yield
    finally:
        NAMESPACES.resize(node, DISK_BYTES)


@contextmanager
def delayed_flushes(delay_ms, _servers, node):
    """strace holds up each flush, of logs and of snapshots."""
    require("strace", ["strace", "--version"])
    log = node.log.with_suffix(".strace")

    def has_attached():
        if strace.poll() is not None:
            raise Unavailable(f"strace cannot attach: {log.read_text().strip()}")
        assert " attached" in log.read_text()

    command = ["strace", "-f", f"-p{node.process.pid}", f"-etrace={FLUSHES}", f"-einject={FLUSHES}:delay_enter={delay_ms * 1000}"]
    with log.open("wb") as output, spawned(command, stderr=output) as strace:
        eventually(has_attached)
        yield
    assert "sync" in log.read_text(), "no flush was held up"


def await_recovery(servers, node):
    """Also waits until the node has dealt with all that its clients have abandoned."""
    servers.settle()
    deadline = time.monotonic() + RETRANSMISSION_S
    while count := abandoned_connections(port for name, port in node.port.items() if name.startswith("resp")):
        assert time.monotonic() < deadline, f"node {node.number} keeps {count} connections that clients have closed"
        time.sleep(0.1)


OF_HOST = {"killed": killed, "paused": paused, "cut-off": cut_off, "starved": starved}
# A low disk has less than half of `wal.reserve`.
OF_SPACE = {"low-disk": partial(filled_disk, 20 << 20), "full-disk": partial(filled_disk, 0)}
OF_FLUSHES = {"slow-disk": partial(delayed_flushes, 400), "hung-disk": partial(delayed_flushes, 1_800_000)}
