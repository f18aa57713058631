"""A cluster with the defaults of `raftcache serve`, and the kill of its leader."""

import json
import subprocess

from benches.local_cluster import PATIENCE_S, LocalCluster, Node

SHARDS_DEFAULT = 6


class Cluster(LocalCluster):
    """Clients use `entry`, which is never killed. With `shards` None, their number is not set and the slots may gather."""

    def __init__(self, binary, shards, ports, directory):
        directory.mkdir()
        nodes = [Node(number, ports, directory) for number in (1, 2, 3)]
        super().__init__(binary, nodes, [], isolated=True)
        self.may_gather = shards is None
        self.defaults = {} if self.may_gather else {"cluster.shards": shards}
        self.label = "default shards" if self.may_gather else f"shards={shards}"
        self.shards, self.entry = shards or SHARDS_DEFAULT, nodes[0]

    def start(self):
        for node in self.nodes:
            self.launch(node)
        self.wait_ready()

    def add(self, node):
        self.nodes.append(node)
        self.launch(node)
        self.wait_ready()

    def wait_ready(self):
        for node in self.nodes:
            self.wait(f"node {node.number} to be ready", lambda node=node: node.request("/ready") is not None)

    def leaders(self):
        """By shard, the node that leads it or None, and the term."""
        shards = json.loads(self.entry.request("/admin/cluster/status"))["shards"]
        assert len(shards) == self.shards, shards
        return {shard["shard"]: (shard["leader"], shard.get("term") or 0) for shard in shards}

    def is_gathered(self):
        layout = json.loads(self.entry.request("/status"))["table"].get("slot_layout")
        return layout is not None and layout["state"] == "gathered"

    def command(self, *words):
        command = [self.binary, *map(str, words), "--addr", self.entry.address["grpc"]]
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


class SpreadCluster(Cluster):
    """A default cluster that has got one more shard. After that its slots never gather, so requests keep spanning shards."""

    def __init__(self, binary, ports, directory):
        super().__init__(binary, None, ports, directory)
        self.label, self.may_gather = "spread slots", False
        self.shards += 1

    def start(self):
        super().start()
        self.command("shard", "add")
