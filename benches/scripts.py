"""The rate of a script on one hot key, and the delay that runaway scripts cause in another shard.

Usage: python3 benches/scripts.py target/release/raftcache. Needs redis-cli and redis-benchmark.
"""

import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from local_cluster import output, running

ROUNDS = 5
LIMITER = "local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 60000) return n"
RUNAWAYS = {
    "endless loop": "while true do end",
    "memory bomb": "local s = 'x' while true do s = s .. s end",
    "pattern": "string.find(string.rep('a', 200), string.rep('a*', 30) .. 'b')",
}


def redis(port: int, *command: object) -> str:
    return output("redis-cli", "-p", port, *command).strip()


def rate(port: int, *command: object) -> float:
    csv = output("redis-benchmark", "-p", port, "-c", 64, "-n", 60_000, "--csv", *command)
    return float(csv.splitlines()[-1].split('","')[1])


def slowest_write_ms(port: int, keys: list[str], runaway: str) -> float:
    """Of writes to `keys`, while the script runs on the key `hot`."""
    script, slowest_s = f"redis.call('SET', KEYS[1], 'left') {runaway}", 0.0
    with ThreadPoolExecutor(1) as pool, socket.create_connection(("127.0.0.1", port), timeout=10) as writer:
        reply = pool.submit(redis, port, "EVAL", script, 1, "hot")
        while not reply.done():
            for key in keys:
                began = time.monotonic()
                writer.sendall(f"SET {key} 1\r\n".encode())
                assert writer.recv(64) == b"+OK\r\n"
                slowest_s = max(slowest_s, time.monotonic() - began)
    assert "had no effect" in reply.result() and redis(port, "GET", "hot") != "left", reply.result()
    return 1000 * slowest_s


def main(binary: str) -> None:
    with running(binary) as cluster:
        port = cluster.ports["resp"][0]
        sha = redis(port, "SCRIPT", "LOAD", LIMITER)
        rounds = [(rate(port, "INCR", "hot"), rate(port, "EVALSHA", sha, 1, "hot")) for _ in range(ROUNDS)]
        plain, script = (statistics.median(side) for side in zip(*rounds, strict=True))
        print(f"INCR {plain:.0f}/s, script {script:.0f}/s, ratio {script / plain:.2f}")
        keys = [f"key{n}" for n in range(30)]
        hot, *shards = cluster.owners(["hot", *keys])
        elsewhere = [key for key, shard in zip(keys, shards, strict=True) if shard != hot]
        assert elsewhere
        for name, runaway in RUNAWAYS.items():
            slowest = max(slowest_write_ms(port, elsewhere, runaway) for _ in range(3))
            print(f"{name}: the slowest write to another shard took {slowest:.1f} ms")


if __name__ == "__main__":
    main(sys.argv[1])
