"""Records the replies and events of a deployment, with roles in place of ports, and compares two such records."""

import difflib
import re

from .deployments import DATA, NAME, SENTINEL, connect
from .wire import ErrorReply, fields, info_fields

STATE = [
    *(f"SENTINEL {what} {NAME}" for what in ("GET-MASTER-ADDR-BY-NAME", "MASTER", "REPLICAS", "SLAVES", "SENTINELS", "CKQUORUM")),
    "SENTINEL MASTERS",
    "INFO sentinel",
    "ROLE",
]
# Each item is one connection.
SESSIONS = [
    "PING, PING text, PING a b, HELLO 4, INFO server, INFO replication, INFO keyspace",
    "GET k, SET k v, DBSIZE, SELECT 0, MULTI, EVAL x 0, CONFIG GET port, CLUSTER NODES, ECHO a, FLUSHALL, MONITOR",
    "SENTINEL, SENTINEL nothing, SENTINEL MASTER, SENTINEL MASTERS x, SENTINEL REPLICAS, SENTINEL GET-MASTER-ADDR-BY-NAME",
    "SENTINEL MYID, SENTINEL PENDING-SCRIPTS, SENTINEL FLUSHCONFIG, SENTINEL RESET nothing",
    "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 1 0 *",
    "CLIENT GETNAME, CLIENT SETNAME app, CLIENT GETNAME, ACL WHOAMI, AUTH default any, PUBLISH +switch-master x",
    "SUBSCRIBE +reset-master, PSUBSCRIBE x*, PING, ROLE, UNSUBSCRIBE, PUNSUBSCRIBE x*, PING, UNSUBSCRIBE",
]
# Times, offsets and counts of links. Only their form is compared.
MEASURED = re.compile(r"link-.*|last-.*|.*-time|.*-timeout|.*epoch|.*offset|info-refresh|id|version")
# Real Sentinels differ in these among themselves: they depend on the votes, and on when a server that is down last answered.
VOTE_FIELDS = ("voted-leader",)
DOWN_FIELDS = ("runid", "role-reported", "master-host", "master-port", "master-link-status")
INFO_FIELDS = {
    "INFO server": ("redis_mode", "run_id", "tcp_port"),
    "INFO replication": ("role", "master_host", "master_port", "master_link_status", "slave_priority"),
}
# Real Sentinels publish these in some failovers only, or only if another Sentinel leads the failover.
INCIDENTAL = re.compile(r"-odown|[-+]role-change|\+config-update-from|-failover-abort-not-elected")
# On a busy machine a real Sentinel finds a replica's last INFO too old, and tries again. raftcache must not publish this.
RETRIED = "-failover-abort-no-good-slave"
ORDERED = re.compile(r"\+(sdown master|odown|try|elected|failover|selected|promoted|slave-reconf|switch)")


def render(reply):
    """Lines that show the types too."""
    kind = type(reply).__name__
    if isinstance(reply, dict) or (isinstance(reply, list) and reply[:1] in (["name"], ["server"])):
        state = fields(reply)
        unstable = VOTE_FIELDS + (DOWN_FIELDS if "s_down" in state.get("flags", "") else ())
        lines = [kind]
        for name, value in state.items():
            text = " ".join(render(value)).replace(",disconnected", "")
            if MEASURED.fullmatch(name):
                text = re.sub(r"-?\d+", "N", text)
            lines.append(name if name in unstable else f"{name}: {text}")
        return lines
    if isinstance(reply, list):
        return [f"{kind} of {len(reply)}", *(f"  {line}" for item in reply for line in render(item))]
    return f"{kind} {reply}".strip().splitlines()


class Transcript:
    def __init__(self):
        # Both by a title.
        self.replies, self.events = {}, {}

    def name_hosts(self, **nodes):
        self.names = {str(node.port[port]): f"<{name}.{port}>" for name, node in nodes.items() for port in (DATA, SENTINEL)}

    def anonymous(self, text):
        text = re.sub(r"\b[0-9a-f]{40}\b", "<id>", text)
        return re.sub(r"\b\d+\b", lambda number: self.names.get(number[0], number[0]), text)

    def record(self, title, connection, line):
        reply = connection.call(line)
        if isinstance(reply, ErrorReply):
            pass
        elif line in INFO_FIELDS:
            reply = {name: info_fields(reply).get(name) for name in INFO_FIELDS[line]}
        elif line == "HELLO 2" and fields(reply)["mode"] != "sentinel":
            # The real servers run without the modules that raftcache has built in.
            at = reply.index("modules") + 1
            reply[at] = [module for module in reply[at] if fields(module)["name"] not in ("bf", "ReJSON")]
        elif re.match("SENTINEL (REPLICAS|SLAVES|SENTINELS)", line):
            reply.sort(key=lambda state: self.anonymous(fields(state)["port"]))
        self.replies.setdefault(title, []).extend(f"{line} -> {self.anonymous(text)}" for text in render(reply))

    def ask_sentinel(self, title, node, sessions=()):
        for protocol in (2, 3):
            for lines in [[f"HELLO {protocol}", *STATE], *(session.split(", ") for session in sessions)]:
                with connect(node, SENTINEL) as sentinel:
                    sentinel.ask(f"HELLO {protocol}")
                    for line in lines:
                        self.record(f"{title}, RESP{protocol}", sentinel, line)

    def ask_servers(self, title, *nodes):
        for node in nodes:
            with connect(node, DATA) as server:
                for line in ("HELLO 2", *INFO_FIELDS):
                    self.record(f"{title}, servers", server, line)

    def record_events(self, title, subscriptions, other_name):
        """For each Sentinel, its events about NAME without repetitions."""
        self.events[title] = []
        for subscription in subscriptions:
            events = (f"{channel} {payload}" for channel, payload in subscription.messages())
            events = (self.anonymous(event) for event in events if other_name not in event and not INCIDENTAL.match(event))
            self.events[title].append(list(dict.fromkeys(re.sub(r"(?<=epoch )\d+$|(?<=<id> )\d+$", "N", event) for event in events)))


def difference(title, real, ours):
    return list(difflib.unified_diff(real, ours, f"Redis: {title}", "raftcache", lineterm="", n=0))


def compare(real, ours):
    """Each node must publish what the real Sentinels publish together, in the order of the one that leads the failover."""
    assert real.replies and real.events, "nothing was recorded"
    lines = []
    for title, replies in real.replies.items():
        lines += difference(title, replies, ours.replies[title])
    for title, published in real.events.items():
        steps = max((list(filter(ORDERED.match, events)) for events in published), key=len)
        expected = sorted(event for event in set().union(*published) if not event.startswith(RETRIED))
        for events in ours.events[title]:
            lines += difference(f"{title}, events", expected, sorted(events))
            lines += difference(f"{title}, order of events", steps, list(filter(ORDERED.match, events)))
    assert not lines, "\n".join(["the sides differ:", *lines])
    events = sum(len(published[0]) for title, published in ours.events.items() if title in real.events)
    return f": {sum(map(len, real.replies.values()))} lines of replies, {events} events"
