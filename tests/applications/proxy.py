"""Runs the haproxy.cfg of `raftcache init` before a node that pauses, dies, changes its address, or gets 10,000 clients.

Usage: python3 tests/applications/proxy.py RAFTCACHE [SCENARIO...]
"""

import resource
import signal
import socket
import socketserver
import struct
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path[1:1] = [str(Path(__file__).resolve().parents[1] / "libraries"), str(Path(__file__).resolve().parents[2])]

from failover.deployments import eventually
from failover.wire import Connection
from namespaces import NAMESPACES
from programs import Unavailable, require, spawned

from benches.local_cluster import PATIENCE_S

NODE, NOWHERE, NAME_SERVER = "127.0.0.11", "127.0.0.12", "127.0.0.53"
PROXY_PORT = 6380
# The node runs between two pauses, or they would be one. Their period differs from that of the checks, so some check meets one.
PAUSE_S, RUN_S = 0.5, 0.3
CLIENTS = 10_000
# For HAProxy's listener, checks and threads.
SPARE_DESCRIPTORS = 200
# The addresses that the name server gives.
RECORDS = {}


class NameServer(socketserver.BaseRequestHandler):
    def handle(self):
        query, server = self.request
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        address, wants_ipv4 = RECORDS.get(".".join(labels)), query[at + 1 : at + 3] == b"\0\1"
        answer = struct.pack("!HHHIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton(address) if address and wants_ipv4 else b""
        header = query[:2] + struct.pack("!5H", 0x8180 if address else 0x8183, 1, bool(answer), 0, 0)
        server.sendto(header + query[12 : at + 5] + answer, self.client_address)


class Stage:
    """One node, with the files of `init`."""

    def __init__(self, binary, directory, stack):
        self.binary, self.directory = binary, directory
        self.init("cluster", NODE)
        files = directory / "cluster/nodes" / NODE
        settings = (files / "node.toml").read_text().replace("/etc/raftcache", str(files))
        (files / "node.toml").write_text(settings.replace("/var/lib/raftcache", str(directory / "data")))
        self.login = f"AUTH {(directory / 'cluster/password').read_text()}"
        self.node = stack.enter_context(spawned([binary, "serve", "--config", files / "node.toml", "--log-filter=error"], stdout=subprocess.DEVNULL))

    def init(self, name, *words):
        command = [self.binary, "init", "--redis-tls=off", "--maxmemory=100MiB", f"--dir={name}", *words]
        subprocess.run(command, cwd=self.directory, stdout=subprocess.DEVNULL, check=True)

    def proxy(self, *hosts):
        """With `hosts`, runs the file that `init` writes for them."""
        name = "-".join(hosts) or "cluster"
        if hosts:
            self.init(name, "--ca=cluster", *hosts)
        return spawned(["haproxy", "-q", "-db", "-f", self.directory / name / "haproxy.cfg"])

    @contextmanager
    def client(self):
        with Connection(PROXY_PORT, PATIENCE_S) as client:
            client.ask(self.login)
            yield client

    def write(self):
        with self.client() as client:
            client.ask("SET key 1")


def a_pause_closes_no_new_client(stage):
    with stage.proxy():
        eventually(stage.write)
        for _ in range(5):
            time.sleep(RUN_S)
            with ExitStack() as stack:
                stage.node.send_signal(signal.SIGSTOP)
                try:
                    time.sleep(PAUSE_S)
                    client = stack.enter_context(Connection(PROXY_PORT, PATIENCE_S))
                finally:
                    stage.node.send_signal(signal.SIGCONT)
                client.ask(stage.login)


def the_clients_of_a_dead_machine_are_closed(stage):
    with stage.proxy():
        eventually(stage.write)
        with stage.client() as silent, stage.client() as sending:
            silent.ask("SUBSCRIBE news")
            NAMESPACES.nft(
                "add table ip dead",
                "add chain ip dead input { type filter hook input priority 0; }",
                f"add rule ip dead input ip daddr {NODE} drop",
                f"add rule ip dead input ip saddr {NODE} drop",
            )
            try:
                for wait in lambda: sending.ask("PING"), silent.read:
                    try:
                        reply = wait()
                    except ConnectionError:
                        continue
                    raise AssertionError(f"a dead machine has sent {reply}")
            finally:
                NAMESPACES.nft("delete table ip dead")


def names_may_be_missing_or_change(stage):
    RECORDS["moved.test"] = NOWHERE
    for name in "moved.test", "late.test":
        with stage.proxy(name):
            eventually(lambda: socket.create_connection(("127.0.0.1", PROXY_PORT)).close())
            RECORDS[name] = NODE
            eventually(stage.write)


def names_outside_dns_work_beside_missing_ones(stage):
    """HAProxy's own resolver knows neither /etc/hosts nor search domains."""
    RECORDS["short.search.test"] = NODE
    for name in "listed.test", "short":
        with stage.proxy("absent.test", name, "lost.test"):
            eventually(stage.write)


def ten_thousand_clients_are_served(stage):
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    count = min(CLIENTS, (descriptors - SPARE_DESCRIPTORS) // 2)
    with stage.proxy(), ExitStack() as stack:
        eventually(stage.write)
        clients = [stack.enter_context(Connection(PROXY_PORT, PATIENCE_S)) for _ in range(count)]
        for client in clients:
            client.socket.sendall(f"{stage.login.strip()}\r\n".encode())
        assert [client.read() for client in clients] == ["OK"] * count
    return f": {count} clients, with a limit of {descriptors} descriptors"


SCENARIOS = [
    a_pause_closes_no_new_client,
    the_clients_of_a_dead_machine_are_closed,
    names_may_be_missing_or_change,
    names_outside_dns_work_beside_missing_ones,
    ten_thousand_clients_are_served,
]


def main(binary, names):
    scenarios = [{scenario.__name__: scenario for scenario in SCENARIOS}[name] for name in names] or SCENARIOS
    NAMESPACES.isolate()
    NAMESPACES.require()
    require("HAProxy", ["haproxy", "-v"])
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        for file, text in ("resolv.conf", f"nameserver {NAME_SERVER}\nsearch search.test\n"), ("hosts", f"{NODE} listed.test\n"):
            (directory / file).write_text(text)
            subprocess.run(["mount", "--bind", directory / file, f"/etc/{file}"], check=True)
        threading.Thread(target=socketserver.UDPServer((NAME_SERVER, 53), NameServer).serve_forever, daemon=True).start()
        stage = Stage(binary, directory, stack)
        for scenario in scenarios:
            started = time.monotonic()
            figures = scenario(stage) or ""
            print(f"ok: {scenario.__name__.replace('_', ' ')}{figures} ({time.monotonic() - started:.0f} s)", flush=True)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]).resolve(), sys.argv[2:])
    except Unavailable as missing:
        print(f"skipped: the test of HAProxy ({missing})")
