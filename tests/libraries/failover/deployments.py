"""Three hosts, each with a server that needs a password and a Sentinel that needs none. A fault hits a whole host."""

import signal
import subprocess
import time
from contextlib import contextmanager

from benches.local_cluster import LISTENERS, PATIENCE_S, LocalCluster, Node

from .partition import PeerRelay
from .wire import HOST, Connection, ErrorReply, fields, port_of

# redis-py finds only a name that the Sentinels list. For the other clients, raftcache is not told the name.
NAME, UNLISTED_NAME = "orders", "billing"
PASSWORD = "only-the-master-has-it"
DATA, SENTINEL = "resp_sentinel", "sentinel"
KILLED, PAUSED, CUT_OFF = "killed", "paused", "cut off"
RETRY_S = 0.05


def eventually(attempt, tolerated=(OSError, ErrorReply, AssertionError)):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return attempt()
        except tolerated:
            if time.monotonic() > deadline:
                raise
        time.sleep(RETRY_S)


def connect(node, listener, password=PASSWORD):
    connection = Connection(node.port[listener], PATIENCE_S)
    if listener == DATA and password:
        connection.ask(f"AUTH {password}")
    return connection


class Deployment:
    password, stale_flag = PASSWORD, ""

    def __init__(self, ports, directory):
        directory.mkdir()
        self.nodes = [Node(number, ports, directory, (*LISTENERS, DATA, SENTINEL)) for number in (1, 2, 3)]

    @contextmanager
    def fault(self, kind, node):
        if kind == KILLED:
            self.kill(node)
            yield
            self.launch(node)
        else:
            for process in self.processes(node):
                process.send_signal(signal.SIGSTOP)
            yield
            for process in self.processes(node):
                process.send_signal(signal.SIGCONT)

    def agreed_master(self, down=None):
        """Fails unless all living Sentinels and servers agree on each role, and on the node that is down."""
        living, masters = [node for node in self.nodes if node != down], []
        for node in living:
            with connect(node, DATA, self.password) as server:
                if server.ask("ROLE")[0] == "master":
                    masters.append(node)
        assert len(masters) == 1, f"{len(masters)} servers say that they are the master"
        master = masters[0]
        for node in living:
            with connect(node, SENTINEL) as sentinel:
                state = fields(sentinel.ask(f"SENTINEL MASTER {NAME}"))
                assert (port_of(state["ip"], state["port"]), state["flags"]) == (master.port[DATA], "master"), state
                for role, listener, unlisted in (("slave", DATA, master), ("sentinel", SENTINEL, node)):
                    states = {int(state["port"]): state for state in map(fields, sentinel.ask(f"SENTINEL {role}s {NAME}"))}
                    assert states.keys() == {other.port[listener] for other in self.nodes if other != unlisted}, states
                    for port, state in states.items():
                        if down and port == down.port[listener]:
                            assert "s_down" in state["flags"], state
                        else:
                            flags = state["flags"].removesuffix(self.stale_flag)
                            assert (flags, state.get("master-link-status", "ok")) == (role, "ok"), state
        return master

    def settle(self):
        return eventually(self.agreed_master)

    def stop(self):
        for node in self.nodes:
            self.kill(node)


class RedisDeployment(Deployment):
    label, faults, any_name, failover_s = "Redis Sentinel", (KILLED, PAUSED), NAME, None
    program, down_after_ms, save = "redis-server", 1000, ""

    def __init__(self, ports, directory):
        super().__init__(ports, directory)
        self.running = {}
        first = f"{HOST} {self.nodes[0].port[DATA]}"
        server = [f'save "{self.save}"', "repl-diskless-sync-delay 0"]
        options = {"monitor": f"{first} 2", "down-after-milliseconds": self.down_after_ms, "failover-timeout": 3000}
        if self.password:
            server += [f"requirepass {self.password}", f"masterauth {self.password}"]
            options["auth-pass"] = self.password
        sentinel = [f"sentinel {option} {NAME} {value}" for option, value in options.items()]
        for node in self.nodes:
            node.data.mkdir()
            replica = [f"replicaof {first}"] if node.number > 1 else []
            for listener, lines in ((DATA, server + replica), (SENTINEL, sentinel)):
                (node.data / listener).write_text("\n".join([f"bind {HOST}", f"port {node.port[listener]}", *lines, ""]))

    def prefix(self, _node):
        """What precedes the program on the command line."""
        return []

    def launch(self, node):
        program = [*self.prefix(node), self.program]
        with node.log.open("ab") as log:
            commands = ([*program, node.data / DATA], [*program, node.data / SENTINEL, "--sentinel"])
            self.running[node] = [subprocess.Popen(command, cwd=node.data, stdout=log, stderr=log) for command in commands]
        with eventually(lambda: connect(node, SENTINEL)) as sentinel:
            # With the default periods, a host takes up to 30 s to rejoin.
            sentinel.ask("SENTINEL DEBUG info-period 300 ping-period 200 publish-period 300 ask-period 200 tilt-period 1000")

    def processes(self, node):
        return self.running[node]

    def kill(self, node):
        for process in self.running.pop(node, []):
            process.kill()
            process.wait()


class RaftcacheDeployment(Deployment):
    faults, any_name, failover_s = (KILLED, PAUSED, CUT_OFF), UNLISTED_NAME, 3

    def __init__(self, ports, directory, binary, shards):
        super().__init__(ports, directory)
        self.label, self.relay = f"shards={shards or 'default'}", PeerRelay(self.nodes, ports)
        self.cluster = LocalCluster(binary, self.nodes, [], isolated=True)
        self.cluster.defaults = {"cluster.shards": shards} if shards else {}
        self.cluster.settings = {"auth.password": PASSWORD, "sentinel.master_names": NAME}

    def launch(self, node):
        self.cluster.settings["advertise.peer"] = f"{HOST}:{self.relay.port[node]}"
        self.cluster.launch(node)
        self.relay.open(node)

    def processes(self, node):
        return [node.process]

    def kill(self, node):
        self.relay.close(node)
        node.kill()

    def fault(self, kind, node):
        return self.cut_off(node) if kind == CUT_OFF else super().fault(kind, node)

    @contextmanager
    def cut_off(self, node):
        self.relay.connected[node].clear()
        yield
        self.relay.connected[node].set()

    def settle(self):
        for node in self.nodes:
            self.cluster.wait(f"node {node.number} to be ready", lambda node=node: node.request("/ready") is not None)
        since = {}

        # A node that has just become ready may still take over.
        def lasting_master():
            master = self.agreed_master()
            assert time.monotonic() - since.setdefault(master, time.monotonic()) > 1, "the master changes"
            return master

        return eventually(lasting_master)
