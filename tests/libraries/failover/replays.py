"""Models of the Sentinel clients that Debian lacks. Each names the files of the client's source that it follows.

A model sends the client's commands, checks what the client checks, and looks for another server only when the client would.
It leaves out the client's pools and delays. OSError stands for a failure that the client retries.
"""

import random
import time
from contextlib import suppress

from checks import equal

from .deployments import PASSWORD
from .wire import Connection, ErrorReply, fields, info_fields, port_of

TIMEOUT_S = 5
LOST = "lost subscription"


def usable(states, *bad_flags):
    """The ports of the listed servers that have none of these flags."""
    return [port_of(one["ip"], one["port"]) for one in map(fields, states) if not any(flag in one["flags"] for flag in bad_flags)]


class Replay:
    roles = ("master", "slave")
    protocol = 2

    def start(self, sentinels, name, role, timeout_s):
        self.sentinels, self.name, self.role, self.timeout_s = list(sentinels), name, role, timeout_s or TIMEOUT_S
        self.master, self.replicas, self.port = None, [], None
        self.close()
        self.begin()

    def close(self):
        self.servers, self.subscriptions = {}, []

    def begin(self):
        """The client's constructor."""

    def refresh(self):
        """What the client does in the background, or before a command."""

    def on_closed(self):
        """The server has closed or refused the connection. A timeout is no such event."""

    def open(self, port, password=None):
        connection = Connection(port, self.timeout_s)
        if self.protocol == 3:
            hello = connection.ask(f"HELLO 3 AUTH default {password}" if password else "HELLO 3")
            equal([type(hello[name]) for name in ("id", "version", "mode")], [int, str, str])
        elif password:
            connection.ask(f"AUTH {password}")
        self.greet(connection, is_sentinel=not password)
        return connection

    def greet(self, connection, is_sentinel):
        connection.call(f"CLIENT SETINFO LIB-NAME {type(self).__name__}")
        connection.call("CLIENT SETINFO LIB-VER 1.0")

    def reachable(self):
        """A connection to each Sentinel that completes the handshake."""
        for port in list(self.sentinels):
            try:
                connection = self.open(port)
            except OSError:
                continue
            yield connection

    def first_answer(self, question, tolerated=(OSError, ErrorReply)):
        for sentinel in self.reachable():
            with suppress(*tolerated):
                if answer := question(sentinel):
                    return answer
        raise ConnectionError("no Sentinel has an answer")

    def query(self, sentinel, subcommand):
        return sentinel.ask(f"SENTINEL {subcommand} {self.name}")

    def named_master(self, sentinel):
        address = self.query(sentinel, "get-master-addr-by-name")
        return address and port_of(*address)

    def prefer(self, sentinel, *others):
        self.sentinels = list(dict.fromkeys([sentinel.port, *self.sentinels, *others]))

    def subscribe(self, sentinel, line):
        sentinel.ask(line)
        self.subscriptions.append(sentinel)

    def events(self):
        events = []
        for subscription in list(self.subscriptions):
            try:
                events.extend(subscription.messages())
            except OSError:
                self.subscriptions.remove(subscription)
                events.append((LOST, ""))
        return events

    def follow_switches(self):
        for channel, payload in self.events():
            words = payload.split(" ")
            if channel == "+switch-master" and words[0] == self.name:
                self.master = port_of(words[3], words[4])

    def work(self, keys):
        self.refresh()
        if self.role == "master":
            self.port = self.master
        elif self.port not in self.replicas:
            self.port = random.choice(self.replicas or [None])
        if not self.port:
            raise ConnectionError(f"the client knows no {self.role}")
        try:
            server = self.servers.pop(self.port, None) or self.open(self.port, PASSWORD)
            if self.role == "master":
                equal(server.ask("MSET " + " ".join(f"{key} {key}" for key in keys)), "OK")
            equal(server.ask("MGET " + " ".join(keys)), keys)
        except ConnectionError:
            self.on_closed()
            raise
        self.servers[self.port] = server
        return self.port


class StackExchange(Replay):
    """ConnectionMultiplexer.Sentinel.cs and ServerEndPoint.cs, with `serviceName`.

    It connects to all servers and routes by the role in their handshakes. A switch to a known server changes nothing by itself.
    """

    def greet(self, connection, is_sentinel):
        if is_sentinel:
            connection.call(f"AUTH {PASSWORD}")
        else:
            connection.ask("CLIENT SETNAME application")
            connection.call("CONFIG GET replica-read-only")
            connection.call("CONFIG GET databases")
        connection.call("SENTINEL MASTERS")
        self.role_of[connection.port] = info_fields(connection.ask("INFO replication")).get("role")
        equal(info_fields(connection.ask("INFO server"))["redis_mode"], "sentinel" if is_sentinel else "standalone")
        if is_sentinel:
            equal(connection.ask("PING"), "PONG")
        else:
            assert isinstance(connection.call("CLUSTER NODES"), ErrorReply), "the server is taken for a cluster"
            equal(connection.ask("ECHO tracer"), "tracer")

    def begin(self):
        self.role_of, self.endpoints = {}, []
        self.subscribe(self.first_answer(lambda sentinel: sentinel), "SUBSCRIBE __Booksleeve_MasterChanged +switch-master +sentinel")
        self.switch_primary()
        equal(self.open(self.endpoints[0], PASSWORD).ask("ROLE")[0], "master")

    def switch_primary(self):
        master = self.first_answer(self.named_master)
        if master not in self.endpoints:
            self.endpoints = [master, *usable(self.first_answer(lambda sentinel: self.query(sentinel, "REPLICAS")))]

    on_closed = switch_primary

    def refresh(self):
        if any(payload.startswith(f"{self.name} ") for _, payload in self.events()):
            self.switch_primary()
        for port in self.endpoints:
            with suppress(OSError):
                server = self.servers.pop(port, None) or self.open(port, PASSWORD)
                equal(list(server.messages()), [])
                self.servers[port] = server
        self.master = next((port for port in self.servers if self.role_of[port] == "master"), None)
        self.replicas = [port for port in self.servers if self.role_of[port] == "slave"]


class Lettuce(Replay):
    """SentinelTopologyProvider, SentinelTopologyRefresh and RedisClient. It asks the first Sentinel that connects, and listens at all."""

    protocol = 3

    def begin(self):
        assert self.named_master(self.first_answer(lambda sentinel: sentinel)), "the Sentinel names no master"
        self.read_topology()
        for sentinel in self.reachable():
            self.subscribe(sentinel, "PSUBSCRIBE *")

    def read_topology(self):
        sentinel = self.first_answer(lambda sentinel: sentinel)
        [self.master] = usable([self.query(sentinel, "MASTER")])
        self.replicas = usable(self.query(sentinel, "REPLICAS"), "s_down", "o_down", "disconnected")

    def is_change(self, channel, payload):
        if channel in ("+elected-leader", "+reset-master"):
            return payload.startswith(f"master {self.name} ")
        if channel in ("+slave", "+sdown", "-sdown", "+convert-to-slave", "+role-change"):
            return f"@ {self.name} " in payload
        return channel == "+switch-master" and payload.startswith(f"{self.name} ")

    def refresh(self):
        if any(self.is_change(*event) for event in self.events()):
            self.read_topology()


class Jedis(Replay):
    """SentineledConnectionProvider. It listens at all Sentinels, and moves only at `+switch-master`."""

    roles = ("master",)

    def begin(self):
        self.master = self.first_answer(self.named_master)
        for sentinel in self.reachable():
            self.master = self.named_master(sentinel) or self.master
            self.subscribe(sentinel, "SUBSCRIBE +switch-master")

    refresh = Replay.follow_switches


class Redisson(Replay):
    """SentinelConnectionManager. It listens to no event, and asks a random Sentinel each second."""

    def greet(self, connection, is_sentinel):
        equal(connection.ask("PING"), "PONG")

    def begin(self):
        self.sentinels = self.first_answer(self.scan, tolerated=[ErrorReply])
        assert len(list(self.reachable())) >= 2, "SENTINEL SENTINELS leads to fewer than two Sentinels"

    def scan(self, sentinel):
        self.scanned = time.monotonic()
        self.master = self.named_master(sentinel)
        assert self.master, "the Sentinel names no master"
        linked = [state for state in map(fields, self.query(sentinel, "SLAVES")) if "err" not in state["master-link-status"]]
        following = [state for state in linked if port_of(state["master-host"], state["master-port"]) == self.master]
        self.replicas = usable(following, "s_down", "disconnected")
        return [sentinel.port, *usable(self.query(sentinel, "SENTINELS"), "s_down", "disconnected")]

    def refresh(self):
        if time.monotonic() - self.scanned > 1:
            random.shuffle(self.sentinels)
            self.sentinels = self.first_answer(self.scan)


class Ioredis(Replay):
    """SentinelConnector. It asks before each connection, and compares the role in INFO."""

    def greet(self, connection, is_sentinel):
        super().greet(connection, is_sentinel)
        if not is_sentinel:
            info = info_fields(connection.ask("INFO"))
            if (info["role"], info["loading"]) != (self.role, "0"):
                self.sentinels.append(self.sentinels.pop(0))
                raise ConnectionError(f"the server is a {info['role']}, or loads its data")

    def resolve(self, sentinel):
        if self.role == "master":
            answer = self.master = self.named_master(sentinel)
            self.prefer(sentinel, *usable(self.query(sentinel, "sentinels"), "disconnected"))
        else:
            answer = self.replicas = usable(self.query(sentinel, "slaves"), "s_down", "o_down", "disconnected")
        return answer

    def refresh(self):
        if not self.servers:
            self.first_answer(self.resolve)


class NodeRedis(Replay):
    """sentinel/index.ts, since version 5. It listens at one Sentinel, and its pattern for `+switch-master` never matches."""

    BAD_FLAGS = ("s_down", "disconnected", "failover_in_progress")

    def start(self, sentinels, name, role, timeout_s):
        # It does not notice that its Sentinel is paused, so that must be another one.
        super().start(sentinels[::-1] if timeout_s else sentinels, name, role, timeout_s)

    def begin(self):
        self.is_stale = True
        self.refresh()

    def on_closed(self):
        self.is_stale = True

    def refresh(self):
        self.is_stale |= bool(self.events())
        if not self.is_stale:
            return
        sentinel, others, master, replicas = self.first_answer(
            lambda sentinel: [sentinel, *(self.query(sentinel, what) for what in ("SENTINELS", "MASTER", "REPLICAS"))]
        )
        assert fields(master)["config-epoch"].isdigit(), master
        if not usable([master], *self.BAD_FLAGS):
            raise ConnectionError("no valid master")
        [self.master] = usable([master])
        self.replicas = usable(replicas, *self.BAD_FLAGS)
        self.sentinels = [sentinel.port, *usable(others, *self.BAD_FLAGS)]
        if [subscription.port for subscription in self.subscriptions] != [sentinel.port]:
            self.subscriptions = []
            self.subscribe(sentinel, "PSUBSCRIBE switch-master [-+]sdown +slave +sentinel [-+]odown +slave-reconf-done")
        self.is_stale = False


class GoRedis(Replay):
    """sentinel.go, with NewFailoverClient. It asks before each connection, and listens at the Sentinel that answered."""

    protocol = 3

    def resolve(self, sentinel):
        if self.role == "master":
            answer = self.master = self.named_master(sentinel)
        else:
            answer = self.replicas = usable(self.query(sentinel, "replicas"), "s_down", "o_down", "disconnected")
        if answer:
            self.prefer(sentinel, *usable(self.query(sentinel, "sentinels")))
            self.subscriptions = []
            self.subscribe(sentinel, "subscribe +switch-master +replica-reconf-done")
        return answer

    def refresh(self):
        self.follow_switches()
        if self.port not in self.servers:
            self.first_answer(self.resolve)


REPLAYS = {
    "StackExchange.Redis: Sentinel port": StackExchange,
    "Lettuce: Sentinel port": Lettuce,
    "Jedis: Sentinel port": Jedis,
    "Redisson: Sentinel port": Redisson,
    "ioredis: Sentinel port": Ioredis,
    "node-redis: Sentinel port": NodeRedis,
    "go-redis: Sentinel port": GoRedis,
}
