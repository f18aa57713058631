"""Three nodes in containers hold more data than their memory cap, which includes the page cache. Needs Docker on Linux.

Every value is distinct, does not compress, and is compared after the fill. Further phases:

  reads    the p99 of hot keys, alone and beside reads of cold ones
  memory   Zipf 0.99 reads, in turns with a second cluster that has no cap and no tier
  kill     SIGKILL for all nodes, then every value is compared
  replace  node 3 loses its disk, then every value is compared at that node

Fails on a wrong value, a node that ends or stays above `memory.process_max`, a Zipf rate below half of that in memory,
or a p99 that more than doubles.
"""

import argparse
import binascii
import json
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, BinaryIO

from compare.fill import SLOTS, bulk, slot_leaders
from compare.protocols import http
from compare.shapes.table import ratio_range
from local_cluster import free_ports, output

MIB = 1 << 20
NODES = range(3)
PHASES = ("reads", "memory", "kill", "replace")
SHARDS = 6
IN_FLIGHT = 384
HOT_KEYS = 500
TURNS = 7
LEAD_IN_MS = 500
PROGRESS_S = 10
DISK_FREE_GIB_MIN = 3
RATE_RATIO_MIN = 0.5
P99_RATIO_MAX = 2
NOISE = random.Random(1).randbytes(16 * MIB)
BEGAN = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:5.0f} s  {text}", flush=True)


def key_of(number: int) -> bytes:
    """The name that `raftcache bench` uses."""
    return b"key-%012d" % number


def value_of(key: bytes, size: int) -> bytes:
    start = binascii.crc32(key) % (len(NOISE) - size)
    return key + NOISE[start : start + size - len(key)]


def kib_field(path: str, name: str) -> int:
    return int(Path(path).read_text().split(f"{name}:")[1].split()[0])


class Containers:
    """Nodes on loopback ports of the host's network, so that no proxy is measured."""

    def __init__(self, options: argparse.Namespace, image: str, has_tier: bool) -> None:
        self.options, self.image, self.has_tier = options, image, has_tier
        self.data_mib = options.data_mib if has_tier else options.memory_data_mib or options.data_mib
        self.keys = self.data_mib * MIB // options.value_bytes
        self.ports = free_ports()
        self.disk = output("docker", "info", "--format={{.DockerRootDir}}").strip()
        self.ids: dict[int, str] = {}
        self.reported = time.monotonic()

    def addresses(self, listener: str) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports[listener])

    def start_empty(self, at: int) -> None:
        shard_mib = self.data_mib * 5 // 4 // SHARDS + 1
        settings = [f"cluster.shard_size_max={shard_mib}MiB", "runtime.worker_threads=1", "resp.standalone=false"]
        cap = []
        if self.has_tier:
            settings += ["tier.dir=/var/lib/raftcache/tier", f"tier.size_max={2 * SHARDS * shard_mib}MiB", *self.options.set]
            cap = [f"--{flag}={self.options.cap_mib}m" for flag in ("memory", "memory-swap")]
        serve = ["serve", f"--node-id={at + 1}", f"--seeds={self.addresses('peer')}"]
        serve += [f"--durability={'wal' if self.has_tier else 'memory'}", *(f"--set={setting}" for setting in settings)]
        serve += [f"--{name}=127.0.0.1:{ports[at]}" for name, ports in self.ports.items()]
        self.ids[at] = output("docker", "create", "--pull=never", "--network=host", *cap, self.image, *serve).strip()
        output("docker", "start", self.ids[at])

    def remove(self, *nodes: int) -> None:
        if nodes:
            output("docker", "rm", "--force", "--volumes", *(self.ids.pop(at) for at in nodes))

    def metric(self, name: str, nodes: Sequence[int] = NODES) -> float:
        lines = (line for at in nodes for line in http(self.ports["http"][at], "/metrics").splitlines())
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"raftcache_{name}"))

    def report(self, text: str) -> None:
        """Fails if a node has ended. The kernel kills a node that would pass its cap."""
        memory = []
        for at, container in zip(self.ids, json.loads(output("docker", "inspect", *self.ids.values()))):
            state = container["State"]
            if not state["Running"]:
                raise RuntimeError(f"node {at + 1} ended with code {state['ExitCode']}; out of memory: {state['OOMKilled']}")
            # Docker drops a limit that the kernel cannot enforce.
            if self.has_tier and container["HostConfig"]["Memory"] != self.options.cap_mib * MIB:
                raise RuntimeError("Docker cannot limit memory on this machine")
            now, peak = (kib_field(f"/proc/{state['Pid']}/status", name) >> 10 for name in ("VmRSS", "VmHWM"))
            memory.append(f"{now} ({peak})")
        free_gib = shutil.disk_usage(self.disk).free / (1 << 30)
        say(f"{text}; resident MiB (peak): {', '.join(memory)}; {free_gib:.1f} GiB of disk free")
        if free_gib < DISK_FREE_GIB_MIN:
            raise RuntimeError(f"{self.disk} is nearly full")
        self.reported = time.monotonic()

    def check_takes_writes(self) -> None:
        for at in NODES:
            used, limit = (self.metric(f'budget_{name}_bytes{{budget="process"}}', [at]) / MIB for name in ("used", "max"))
            if not 0 < used <= limit:
                raise RuntimeError(f"node {at + 1} takes {used:.0f} MiB, and refuses writes above {limit:.0f} MiB")

    def progress(self, text: str) -> None:
        if time.monotonic() - self.reported > PROGRESS_S:
            self.report(text)

    def retry(self, what: str, attempt: Callable[[], object]) -> None:
        """Repeats `attempt` while it raises OSError."""
        deadline = time.monotonic() + self.options.timeout_s
        while True:
            try:
                attempt()
                return
            except OSError as error:
                if time.monotonic() > deadline:
                    raise TimeoutError(what) from error
                self.progress(f"{what}: {str(error).strip():.200}")
                time.sleep(0.1)

    def wait_until_equal(self, keys: int) -> None:
        def compare() -> None:
            digests = []
            for at, port in enumerate(self.ports["http"]):
                http(port, "/ready")
                replicas = json.loads(http(port, "/status"))["status"]["replicas"]
                digests.append(sorted(replica["digest"] for replica in replicas))
                if (held := self.metric("shard_keys", [at])) != keys:
                    raise OSError(f"node {at + 1} holds {held:.0f} of {keys} keys")
            if digests.count(digests[0]) != len(digests):
                raise OSError("the digests differ")

        self.retry("waiting for the nodes", compare)
        self.report(f"all nodes are ready, with {keys} keys and equal digests")


@contextmanager
def filled(options: argparse.Namespace, image: str, has_tier: bool) -> Iterator[Containers]:
    cluster = Containers(options, image, has_tier)
    try:
        for at in NODES:
            cluster.start_empty(at)
        cluster.wait_until_equal(0)
        every_key(cluster, "SET")
        cluster.wait_until_equal(cluster.keys)
        yield cluster
    except Exception:
        logs = Path(tempfile.mkdtemp(prefix="raftcache-logs-"))
        for at, container in cluster.ids.items():
            with (logs / f"node{at + 1}.log").open("w") as log:
                subprocess.run(["docker", "logs", container], stdout=log, stderr=log, check=False)
        say(f"the logs of the nodes are in {logs}")
        raise
    finally:
        cluster.remove(*cluster.ids)


def read_refusal(replies: BinaryIO, key: bytes, expected: bytes) -> bytes | None:
    """Reads one reply. Returns it if it is an error, and fails if it is any other than the expected one."""
    line = replies.readline()
    if not line:
        raise ConnectionError("the connection was closed")
    if line.startswith(b"-"):
        return line
    if not expected.startswith(line) or line + replies.read(len(expected) - len(line)) != expected:
        raise RuntimeError(f"{key!r} is absent or has a wrong value: the reply begins with {line!r}")
    return None


def every_key(cluster: Containers, command: str, only_at: int | None = None) -> None:
    """Sets or compares all keys: at their leaders, or at the replicas of one node. Refused commands are sent again."""
    size, began, refused = cluster.options.value_bytes, time.monotonic(), 0
    ports = cluster.ports["resp"] if only_at is None else [cluster.ports["resp"][only_at]]
    pending: set[bytes] = set()
    leaders: list[int] = []
    connections: dict[int, tuple[socket.socket, BinaryIO]] = {}

    def request(key: bytes) -> bytes:
        words = [b"SET", key, value_of(key, size)] if command == "SET" else [b"GET", key]
        return b"".join([b"*%d\r\n" % len(words), *map(bulk, words)])

    def connect(port: int) -> tuple[socket.socket, BinaryIO]:
        connection = held.enter_context(socket.create_connection(("127.0.0.1", port), 30))
        replies = held.enter_context(connection.makefile("rb"))
        if only_at is not None:
            connection.sendall(b"READONLY\r\n")
            if error := read_refusal(replies, b"READONLY", b"+OK\r\n"):
                raise OSError(error.decode())
        return connection, replies

    def exchange() -> None:
        nonlocal connections, leaders, refused
        if not connections:
            held.close()
            leaders = slot_leaders(ports)
        # After a failure, the next attempt connects again.
        in_use, connections = connections or {port: connect(port) for port in ports}, {}
        batches: dict[int, list[bytes]] = {port: [] for port in ports}
        for key in sorted(pending):
            batches[leaders[binascii.crc_hqx(key, 0) % SLOTS]].append(key)
        for port, batch in batches.items():
            in_use[port][0].sendall(b"".join(map(request, batch)))
        errors = []
        for port, batch in batches.items():
            for key in batch:
                if error := read_refusal(in_use[port][1], key, b"+OK\r\n" if command == "SET" else bulk(value_of(key, size))):
                    errors.append(error)
                else:
                    pending.remove(key)
        refused += len(errors)
        if errors:
            raise OSError(errors[0].decode())
        connections = in_use

    with ExitStack() as held:
        for first in range(0, cluster.keys, IN_FLIGHT):
            what = f"{command} {100 * first // cluster.keys} %, {refused} refused"
            pending.update(map(key_of, range(first, min(first + IN_FLIGHT, cluster.keys))))
            cluster.retry(what, exchange)
            cluster.progress(what)
    rate = cluster.data_mib / (time.monotonic() - began)
    cluster.report(f"{command} of {cluster.keys} keys: all right, {rate:.0f} MiB/s, {refused} refused and sent again")


def compare_values(cluster: Containers, only_at: int | None = None) -> None:
    nodes = NODES if only_at is None else [only_at]
    before = cluster.metric("tier_reads_total", nodes)
    every_key(cluster, "GET", only_at)
    reads, blocking = cluster.metric("tier_reads_total", nodes) - before, cluster.metric("tier_blocking_reads_total")
    say(f"{reads:.0f} reads of the tier, {blocking:.0f} blocking; its files take {cluster.metric('tier_file_bytes ') / MIB:.0f} MiB in all")
    if not reads or blocking:
        raise RuntimeError("values must come from the tier, and without blocking")


def get_load(cluster: Containers, keys: int, seed: int, seconds: int, *flags: str) -> dict[str, Any]:
    load = ["--op=get", "--no-fill", f"--keys={keys}", f"--seed={seed}", f"--warmup={LEAD_IN_MS}ms", f"--duration={seconds}"]
    client = ["--json", "--threads=1", "--via=resp-cluster", f"--addr={cluster.addresses('resp')}"]
    report: dict[str, Any] = json.loads(output(cluster.options.binary, "bench", *load, *client, *flags))
    if report["missed"] or report["errors"]:
        raise RuntimeError(f"{report['missed']} misses, {report['errors']} errors: {report['error_example']}")
    return report


def zipf_rate(cluster: Containers, seed: int, seconds: int) -> float:
    before = cluster.metric("tier_reads_total")
    rate = float(get_load(cluster, cluster.keys, seed, seconds, "--distribution=zipf:0.99")["operations_per_second"])
    cold = (cluster.metric("tier_reads_total") - before) / (rate * (seconds + LEAD_IN_MS / 1000))
    cluster.report(f"Zipf {'with' if cluster.has_tier else 'without'} a tier: {rate:.0f} reads/s, {cold:.0%} from the disk")
    return rate


def zipf_ratio(tiered: Containers, in_memory: Containers) -> float:
    """Each turn has its own seed: a repeated one would find its cold keys in memory."""
    options, ratios = tiered.options, []
    for cluster in (in_memory, tiered):
        zipf_rate(cluster, 0, options.warmup_s)
    for turn in range(1, 1 + TURNS):
        order = (tiered, in_memory) if turn % 2 else (in_memory, tiered)
        rates = {cluster: zipf_rate(cluster, turn, options.seconds) for cluster in order}
        ratios.append(rates[tiered] / rates[in_memory])
    say(f"Zipf with a tier against {in_memory.data_mib} MiB in memory: {ratio_range(ratios)}, at least {RATE_RATIO_MIN}")
    return median(ratios)


def hot_p99_ratio(cluster: Containers) -> float:
    def p99_us(keys: int, seed: int, rate: int) -> int:
        report = get_load(cluster, keys, seed, cluster.options.seconds, f"--rate={rate}")
        if report["unsent"]:
            say(f"{report['unsent']} reads of {keys} keys were due and not sent")
        return int(report["latency_us"]["p99"])

    hot, ratios = (min(HOT_KEYS, cluster.keys), 1, cluster.options.hot_rate), []
    p99_us(*hot)
    with ThreadPoolExecutor() as pool:
        for turn in range(TURNS):
            alone, before = p99_us(*hot), cluster.metric("tier_reads_total")
            cold = pool.submit(p99_us, cluster.keys, 100 + turn, cluster.options.cold_rate)
            beside, cold_us = p99_us(*hot), cold.result()
            reads = cluster.metric("tier_reads_total") - before
            say(f"p99 of hot keys: {alone} us alone, {beside} us beside {reads:.0f} reads of the tier (p99 {cold_us} us)")
            ratios.append(beside / alone)
    say(f"p99 of hot keys beside cold reads against alone: {ratio_range(ratios)}, at most {P99_RATIO_MAX}")
    return median(ratios)


def run(options: argparse.Namespace, image: str) -> bool:
    """Returns whether the reads were fast enough."""
    is_fast = True
    with filled(options, image, has_tier=True) as cluster:
        compare_values(cluster)
        if "reads" in options.phases:
            is_fast &= hot_p99_ratio(cluster) <= P99_RATIO_MAX
        if "memory" in options.phases:
            with filled(options, image, has_tier=False) as in_memory:
                is_fast &= zipf_ratio(cluster, in_memory) >= RATE_RATIO_MIN
        if "kill" in options.phases:
            cluster.report("killing all nodes")
            for action in ("kill", "wait", "start"):
                output("docker", action, *cluster.ids.values())
            cluster.wait_until_equal(cluster.keys)
            compare_values(cluster)
        if "replace" in options.phases:
            cluster.report("replacing node 3")
            cluster.remove(2)
            cluster.start_empty(2)
            cluster.wait_until_equal(cluster.keys)
            compare_values(cluster, only_at=2)
        cluster.check_takes_writes()
        cluster.report(f"no node passed {options.cap_mib} MiB")
    return is_fast


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--phases", nargs="*", choices=PHASES, default=PHASES, help="default: all")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the capped nodes")
    parser.add_argument("--memory-data-mib", type=int, help="data of the phase `memory` (default: --data-mib)")
    for flag, default, meaning in [
        ("--data-mib", 4096, "size of all values"),
        ("--cap-mib", 512, "memory of each node"),
        ("--value-bytes", 8192, "size of a value"),
        ("--seconds", 3, "length of one turn of reads"),
        ("--warmup-s", 30, "Zipf reads that promote the hot values before the turns"),
        ("--hot-rate", 2000, "reads of hot keys a second"),
        ("--cold-rate", 1000, "reads of any key a second, beside them"),
        ("--timeout-s", 900, "longest wait for the nodes"),
    ]:
        parser.add_argument(flag, type=int, default=default, help=f"{meaning} (default: {default})")
    options = parser.parse_args()
    needed_mib = len(NODES) * (options.memory_data_mib or options.data_mib) * 3 // 2 + len(NODES) * options.cap_mib
    if "memory" in options.phases and needed_mib > kib_field("/proc/meminfo", "MemAvailable") >> 10:
        parser.error(f"the phase `memory` needs {needed_mib} MiB of free memory: lower --memory-data-mib")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    image = f"raftcache-beyond-memory:{uuid.uuid4().hex}"
    say(output("make", "-sC", Path(__file__).resolve().parents[1], "image", f"BINARY={options.binary}", f"IMAGE={image}").strip())
    try:
        if not run(options, image):
            sys.exit("the reads are too slow")
    finally:
        output("docker", "rmi", image)


if __name__ == "__main__":
    main()
