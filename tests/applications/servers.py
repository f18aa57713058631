"""The two deployments behind one interface: three raftcache nodes, and Valkey with two replicas and three Sentinels."""

import json
import re
import subprocess
from pathlib import Path

from cluster import Cluster
from failover.deployments import DATA, NAME, SENTINEL, RedisDeployment, eventually
from failover.wire import Connection, info_fields
from namespaces import NAMESPACES
from programs import require

from benches.local_cluster import PATIENCE_S

# How a client finds its node.
PLAIN, BY_SENTINEL, CLUSTER = "plain", "Sentinel", "cluster"
ADMIN_S = 4 * PATIENCE_S


def peak_rss_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) // 1024


class Servers:
    """Plain clients use the first node, or any of `writable`."""

    def port_of(self, node, mode=PLAIN):
        return node.port[self.listeners[mode]]

    def connect(self):
        return Connection(self.port_of(self.nodes[0]), PATIENCE_S)

    def master(self):
        """The node that all Sentinels name."""

        def named_by(node):
            with Connection(node.port[SENTINEL], PATIENCE_S) as sentinel:
                return (sentinel.ask(f"SENTINEL GET-MASTER-ADDR-BY-NAME {self.master_name}") or [0])[-1]

        def agreed():
            ports = {int(named_by(node)) for node in self.nodes}
            masters = [node for node in self.nodes if ports == {node.port[DATA]}]
            assert masters, f"the Sentinels name the ports {ports}"
            return masters[0]

        return eventually(agreed)

    def info(self, section):
        with self.connect() as connection:
            return info_fields(connection.ask(f"INFO {section}"))


class Raftcache(Servers, Cluster):
    master_name, has_shards, is_control = "mymaster", True, False

    def __init__(self, binary, ports, directory):
        super().__init__(binary, None, ports, directory)
        self.label = "raftcache"
        self.directory, self.free_ports, self.writable = directory, ports, self.nodes
        self.listeners = {PLAIN: "resp", BY_SENTINEL: SENTINEL, CLUSTER: "resp_cluster"}
        self.earlier_peak_mib = dict.fromkeys(self.nodes, 0)
        for node in self.nodes:
            node.port |= {DATA: next(ports), SENTINEL: next(ports)}
            node.address = {name: f"127.0.0.1:{port}" for name, port in node.port.items()}

    def start(self):
        super().start()
        self.wait("every shard to answer", lambda: self.key_count(self.entry))
        self.wait("a leader on each node", lambda: self.keys_by_leader().keys() == {node.number for node in self.nodes})

    def program(self, node):
        return [*NAMESPACES.attach(node), self.binary]

    def signal(self, node, number):
        node.process.send_signal(number)

    def crash(self, node):
        self.earlier_peak_mib[node] = max(self.earlier_peak_mib[node], peak_rss_mib(node.process))
        node.kill()

    def settle(self):
        self.wait_ready()
        for node in self.nodes:
            self.wait(f"node {node.number} to reach every shard", lambda node=node: self.key_count(node))

    def lead_all(self, node):
        """Repeats its orders, because a node that was slow declines to lead for a while."""

        def leads_all():
            others = [shard for shard, (leader, _) in self.leaders().items() if leader != node.number]
            for shard in others:
                self.entry.request("/admin/leaders", {"shard": shard, "node": node.number})
            return not others

        self.wait(f"node {node.number} to lead every shard", leads_all, ADMIN_S)

    def restart(self, node):
        self.earlier_peak_mib[node] = max(self.earlier_peak_mib[node], peak_rss_mib(node.process))
        node.terminate()
        self.launch(node)
        self.wait_ready()

    def admin(self, *words):
        command = [self.binary, *words, "--addr", self.entry.address["grpc"]]
        done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=ADMIN_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def back_up(self):
        self.admin("backup", "create", self.directory / "backup")

    def keys_by_leader(self):
        """By the number of a node that leads a shard, a key of that shard."""
        keys, leaders = self.key_of_each_shard(), self.leaders()
        return {leaders[shard][0]: key for shard, key in zip(self.owners(keys), keys, strict=True)}

    def near_and_far_keys(self):
        """A key that the first node leads, and one that it must forward, as far as there are such."""
        return list({leader == self.entry.number: key for leader, key in self.keys_by_leader().items()}.values())

    def slot_owners(self):
        return {one["shard"] for one in json.loads(self.entry.request("/admin/placement"))["ranges"]}

    def peaks_mib(self):
        self.assert_alive()
        return [max(self.earlier_peak_mib[node], peak_rss_mib(node.process)) for node in self.nodes if node.process]


class Valkey(Servers, RedisDeployment):
    """The master saves when it stops, and returns before the Sentinels' default timeout. So it stays the master."""

    label, master_name, has_shards, is_control = "Valkey", NAME, False, True
    program, password, down_after_ms, save = "valkey-server", None, 30_000, "3600 1"

    def __init__(self, ports, directory):
        super().__init__(ports, directory)
        self.directory, self.free_ports, self.writable = directory, ports, self.nodes[:1]
        self.listeners = {PLAIN: DATA, BY_SENTINEL: SENTINEL}

    def start(self):
        require(self.program, [self.program, "--version"])
        for node in self.nodes:
            self.launch(node)
        self.settle()

    def prefix(self, node):
        return NAMESPACES.attach(node)

    def signal(self, node, number):
        for process in self.processes(node):
            process.send_signal(number)

    def crash(self, node):
        self.kill(node)

    def lead_all(self, node):
        """Only the master leads."""

    def restart(self, node):
        for process in self.processes(node):
            process.terminate()
            process.wait(PATIENCE_S)
        self.launch(node)
        self.settle()

    def back_up(self):
        def saved():
            state = self.info("persistence")
            assert (state["rdb_bgsave_in_progress"], state["rdb_last_bgsave_status"]) == ("0", "ok")

        with self.connect() as connection:
            eventually(lambda: connection.ask("BGSAVE"))
        eventually(saved)

    def near_and_far_keys(self):
        return ["near"]

    def peaks_mib(self):
        return [peak_rss_mib(self.processes(node)[0]) for node in self.nodes]


class FailingOverValkey(Valkey):
    """Its Sentinels replace a silent master as soon as ours do."""

    down_after_ms = 1000
    # A Sentinel of Valkey keeps this flag of its peers after a failover.
    stale_flag = ",master_down"
