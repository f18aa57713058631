"""Clients that add a token with INCR, and remove it with DEL."""

import os

import redis
from failover.wire import HOST, Connection
from programs import require
from servers import BY_SENTINEL, CLUSTER, PLAIN

from benches.local_cluster import PATIENCE_S

from .base import HERE, Client, Program


class Bystander(Client):
    """A bare connection, which hides no error behind a retry."""

    library, modes, pause_s = "bystander", (PLAIN,), 0.01
    resends = False

    def start(self):
        self.connection = None

    def call(self, line):
        try:
            self.connection = self.connection or self.enter_context(Connection(self.ports[0], 2 * PATIENCE_S))
            self.connection.ask(line)
        except OSError:
            self.close()
            self.connection = None
            raise

    def add(self, token):
        self.call(f"INCR {token}")

    def remove(self, token):
        self.call(f"DEL {token}")


class BulkWriter(Bystander):
    """Writes up to 10 MB a second to one shard."""

    library, pause_s = "bulk writer", 0.05

    def add(self, token):
        self.call(f"SET bulk {'x' * 500_000}")
        super().add(token)


class RedisPy(Client):
    library = "redis-py"

    def start(self):
        if self.mode == BY_SENTINEL:
            client = redis.Sentinel([(HOST, port) for port in self.ports]).master_for(self.servers.master_name)
        elif self.mode == CLUSTER:
            client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(HOST, port) for port in self.ports])
        else:
            client = redis.Redis(HOST, self.ports[0])
        self.client = client
        self.callback(client.close)

    def add(self, token):
        self.client.incr(token)

    def remove(self, token):
        self.client.delete(token)


class PhpRedis(Program):
    library, pause_s = "phpredis", 0.2

    def start(self):
        require("php with phpredis", ["php", "--ri", "redis"])
        self.converse(["php", "-ddisplay_errors=stderr", HERE / "phpredis.php"], os.environ)


class NodeRedis(Program):
    # Debian's version 4 has no Sentinel client.
    library, modes = "node-redis", (PLAIN, CLUSTER)

    def start(self):
        env = os.environ | {"NODE_PATH": os.pathsep.join(filter(None, [os.getenv("NODE_PATH"), "/usr/share/nodejs"]))}
        require("node with node-redis", ["node", "--eval", "require.resolve('redis')"], env)
        self.converse(["node", HERE / "node-redis.js"], env)
