"""The cost of TLS and a user, and the latency of served clients during many handshakes.

Usage: python3 benches/security.py target/release/raftcache
"""

import asyncio
import os
import resource
import ssl
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor

from local_cluster import TURN_S, LocalCluster, bench, output, running

ROUNDS = 5
HANDSHAKES = 2_000
# Otherwise the slots of one cluster could gather before those of the other.
SPREAD = "cluster.shards=6"


def shake_hands(port: int, ca: str) -> int:
    """Opens HANDSHAKES connections at once, again and again for the time of one run. Returns their number."""
    # Real clients have their own processors.
    os.nice(19)
    context, count, end = ssl.create_default_context(cafile=ca), 0, time.monotonic() + TURN_S + 1

    async def wave() -> None:
        connecting = (asyncio.open_connection("127.0.0.1", port, ssl=context) for _ in range(HANDSHAKES))
        for _, writer in await asyncio.gather(*connecting):
            writer.transport.abort()

    while time.monotonic() < end:
        asyncio.run(wave())
        count += HANDSHAKES
    return count


def compare_throughput(binary: str, clusters: tuple[LocalCluster, LocalCluster]) -> None:
    for depth in (1, 16):
        for operation in ("get", "set"):
            load = (f"--op={operation}", f"--callers={51 * depth}", f"--depth={depth}")
            rounds = [[bench(binary, side, *load)["operations_per_second"] for side in clusters] for _ in range(ROUNDS)]
            plain, secured = (statistics.median(side) for side in zip(*rounds, strict=True))
            print(f"{operation}, {depth} in flight: open {plain:.0f}/s, secured {secured:.0f}/s, ratio {secured / plain:.2f}")


def compare_latency(binary: str, cluster: LocalCluster, ca: str) -> None:
    load, quiet, busy, count = ("--op=mixed", "--rate=5000", "--no-fill"), [], [], 0
    with ProcessPoolExecutor(1) as pool:
        for _ in range(ROUNDS):
            quiet.append(bench(binary, cluster, *load)["latency_us"]["p99"] / 1000)
            storm = pool.submit(shake_hands, cluster.ports["resp"][0], ca)
            busy.append(bench(binary, cluster, *load)["latency_us"]["p99"] / 1000)
            count += storm.result()
    print(f"p99: {statistics.median(quiet):.2f} ms; during {count} handshakes {statistics.median(busy):.2f} ms")


def main(binary: str) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory() as files:
        output(binary, "cert", "create", "--dir", files)
        with open(f"{files}/users", "w", encoding="utf-8") as users:
            users.write("user default off\nuser app on >bench ~other:* ~?* +@read +@write +cluster +info +ping -keys\n")
        ca = f"{files}/ca.crt"
        settings = [f"tls.ca={ca}", f"tls.cert={files}/node.crt", f"tls.key={files}/node.key", f"auth.acl_file={files}/users"]
        with running(binary, [SPREAD, *settings], [f"--cacert={ca}", "--user=app", "--password=bench"]) as secured:
            with running(binary, [SPREAD]) as plain:
                compare_throughput(binary, (plain, secured))
            compare_latency(binary, secured, ca)


if __name__ == "__main__":
    main(sys.argv[1])
