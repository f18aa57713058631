"""A cluster of raftcache processes on loopback, and the kill of their leader."""

import json
import random
import socket
import subprocess
import threading
import time
import urllib.request

# Longest wait for any one thing. Far above a failover, so that a busy machine passes.
PATIENCE_S = 30
LISTENERS = ("grpc", "http", "resp", "peer", "resp_cluster")
# Below the ephemeral ports, which any connection could take while a node is down, and above raftcache-jepsen's.
PORTS = range(30_100, 32_768)
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def free_ports():
    for port in random.sample(PORTS, len(PORTS)):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield port


class Node:
    def __init__(self, number, ports, directory):
        self.number = number
        self.address = {name: f"127.0.0.1:{next(ports)}" for name in LISTENERS}
        self.data = directory / f"node{number}"
        self.log = directory / f"node{number}.log"
        self.process = None

    def request(self, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{self.address['http']}{path}"
        with HTTP.open(urllib.request.Request(url, data, {"Content-Type": "application/json"}), timeout=PATIENCE_S) as reply:
            return reply.read()

    def kill(self):
        if self.process:
            process, self.process = self.process, None
            process.kill()
            process.wait()

    def terminate(self):
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0, f"node {self.number} did not stop gracefully"
        self.process = None


class Cluster:
    """Clients use `entry`, which is never killed."""

    def __init__(self, binary, shards, ports, directory):
        directory.mkdir()
        self.binary, self.shards = binary, shards
        self.nodes = [Node(number, ports, directory) for number in (1, 2, 3)]
        self.entry = self.nodes[0]
        # Further settings of every node.
        self.settings = {}
        # Keeps a restart from following `stop`, which another thread calls.
        self.lock, self.stopped = threading.Lock(), False

    def start(self):
        for node in self.nodes:
            self.launch(node)
        self.wait_ready()

    def add(self, node):
        self.nodes.append(node)
        self.launch(node)
        self.wait_ready()

    def stop(self):
        with self.lock:
            self.stopped = True
            for node in self.nodes:
                node.kill()

    def launch(self, node):
        seeds = ",".join(other.address["peer"] for other in self.nodes)
        command = [self.binary, "serve", f"--node-id={node.number}", f"--data-dir={node.data}", f"--seeds={seeds}"]
        command += ["--expected-nodes=3", "--durability=wal"]
        settings = {f"listen.{name}": address for name, address in node.address.items()}
        settings["cluster.shards"] = self.shards
        settings["runtime.worker_threads"] = 1
        settings["clients.deadline_default"] = f"{PATIENCE_S // 2}s"
        for key, value in (settings | self.settings).items():
            command += ["--set", f"{key}={value}"]
        with self.lock, node.log.open("ab") as log:
            assert not self.stopped, "the cluster has stopped"
            node.process = subprocess.Popen(command, env={}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def assert_alive(self):
        for node in self.nodes:
            if node.process and node.process.poll() is not None:
                tail = node.log.read_text(errors="replace")[-2000:]
                raise AssertionError(f"node {node.number} exited with {node.process.returncode}:\n{tail}")

    def wait(self, what, condition):
        deadline, error = time.monotonic() + PATIENCE_S, None
        while time.monotonic() < deadline:
            self.assert_alive()
            try:
                if condition():
                    return
            except OSError as failure:
                error = failure
            time.sleep(0.1)
        raise AssertionError(f"waited {PATIENCE_S} s for {what}; last error: {error}")

    def wait_ready(self):
        for node in self.nodes:
            self.wait(f"node {node.number} to be ready", lambda node=node: node.request("/ready") is not None)

    def leaders(self):
        """By shard, the node that leads it or None, and the term."""
        shards = json.loads(self.entry.request("/admin/cluster/status"))["shards"]
        assert len(shards) == self.shards, shards
        return {shard["shard"]: (shard["leader"], shard.get("term") or 0) for shard in shards}

    def node_command(self, verb, node):
        """Runs `raftcache node VERB` for `node`."""
        command = [self.binary, "node", verb, str(node.number), "--addr", self.entry.address["grpc"]]
        subprocess.run([*command, f"--timeout-ms={PATIENCE_S * 1000}"], env={}, check=True, stdout=subprocess.DEVNULL)

    def kill_leader(self, node):
        """Makes `node` the leader of every shard, and so of every key. Kills it, and restarts it after the failover."""
        before = {}

        def leads_all():
            before.update(self.leaders())
            return all(leader == node.number for leader, _ in before.values())

        def replaced():
            now = self.leaders().items()
            return all(leader not in (None, node.number) and term > before[shard][1] for shard, (leader, term) in now)

        self.wait("the status", self.leaders)
        for shard in self.leaders():
            order = {"shard": shard, "node": node.number}
            self.wait(f"the transfer {order}", lambda order=order: self.entry.request("/admin/leaders", order))
        self.wait(f"node {node.number} to lead every shard", leads_all)
        node.kill()
        self.wait(f"a successor of node {node.number} in every shard", replaced)
        self.launch(node)
        self.wait_ready()
