"""One step of each shape of load. Any key may be evicted between two commands."""

import json
from contextlib import closing, suppress
from http.client import HTTPConnection

from benches.local_cluster import PATIENCE_S, Node
from tests.libraries.failover.wire import Push
from tests.soak.client import Client, Rejected, Unknown, checked, expect
from tests.soak.register import Violation

FILL_BYTES = 200 << 10
VALUE_BYTES_MAX = 16 << 10
SET_ALL = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end return #KEYS"
GET_ALL = "return redis.call('MGET', unpack(KEYS))"


def fill(client: Client) -> None:
    """New keys of mixed sizes, which cause the evictions and nearly all of the log."""
    commands = []
    left_bytes = FILL_BYTES
    while left_bytes > 0:
        size = min(left_bytes, 1 + int(VALUE_BYTES_MAX * client.random.random() ** 2))
        commands.append(("SET", f"{client.name}:{client.unique()}", "x" * size))
        left_bytes -= size
    client.ask(client.home, *commands)


def strings(client: Client) -> None:
    key = client.any_key()
    if client.random.random() < 0.2:
        client.ask(client.home, f"DEL {key}")
        client.register(key).deleted()
    else:
        with client.writing(key) as value:
            expect(client.ask(client.home, f"SET {key} {value}"), "OK")
    for read in (key, client.any_key()):
        client.observe(read, client.ask(client.any_node(), f"GET {read}"))


def pipelines(client: Client) -> None:
    writes = {client.any_key(): client.unique() for _ in range(5)}
    for key, value in writes.items():
        client.register(key).sent(value)
    replies = client.pipeline(client.home, *(f"SET {key} {value}" for key, value in writes.items()))
    for (key, value), reply in zip(writes.items(), replies, strict=True):
        with suppress(Unknown):
            try:
                expect(checked(reply), "OK")
                client.register(key).acknowledged(value)
            except Rejected:
                client.register(key).rejected(value)
    checked(replies)
    keys = [*writes, *(client.any_key() for _ in range(10))]
    for key, reply in zip(keys, client.pipeline(client.any_node(), *(f"GET {key}" for key in keys)), strict=True):
        client.observe(key, checked(reply))


def observe_together(client: Client, keys: list[str], values: list[str | None]) -> None:
    """For keys that are only written together (INV-9)."""
    for key, value in zip(keys, values, strict=True):
        client.observe(key, value)
    if len(set(values) - {None}) > 1:
        raise Violation(f"a part of a write is missing: {keys} hold {values}")


def transactions(client: Client) -> None:
    prefix = client.any_key()
    keys = [f"{prefix}:a", f"{prefix}:b"]
    guard = f"{prefix}:guard"
    client.ask(client.home, "UNWATCH", f"WATCH {guard}")
    if client.random.random() < 0.25:
        client.ask(client.any_node(), f"INCR {guard}")
        expect(client.ask(client.home, "MULTI", f"SET {keys[0]} aborted", "EXEC"), None)
    with client.writing(*keys) as value:
        reply = client.ask(client.home, "MULTI", *(f"SET {key} {value}" for key in keys), "EXEC")
        if reply is None:
            raise Rejected("EXEC returned nil")
        expect(reply, ["OK", "OK"])
    observe_together(client, keys, client.ask(client.any_node(), "MULTI", *(f"GET {key}" for key in keys), "EXEC"))


def scripts(client: Client) -> None:
    prefix = client.any_key()
    keys = [f"{prefix}:{part}" for part in "abc"]
    observe_together(client, keys, client.ask(client.any_node(), ("EVAL", GET_ALL, "3", *keys)))
    with client.writing(*keys) as value:
        expect(client.ask(client.home, ("EVAL", SET_ALL, "3", *keys, value)), 3)


def blocking_pops(client: Client) -> None:
    job = client.unique()
    key = f"{client.name}:{job}"
    with client.connection(client.home, "blocked") as worker:
        client.send(worker, f"BLPOP {key} 10")
        client.ask(client.any_node(), f"RPUSH {key} {job}")
        reply = checked(worker.read())
    if reply is None:
        raise Rejected("BLPOP timed out")
    expect(reply, [key, job])


def streams(client: Client) -> None:
    key = client.recent_key()
    add = f"XADD {key} MAXLEN 30 * job {client.unique()}"
    created, added = client.pipeline(client.home, f"XGROUP CREATE {key} workers 0 MKSTREAM", add)
    if not str(created).startswith("BUSYGROUP"):
        checked(created)
    checked(added)
    [reply] = client.pipeline(client.any_node(), f"XREADGROUP GROUP workers one BLOCK 1000 STREAMS {key} >")
    if reply is None or str(reply).startswith("NOGROUP"):
        raise Rejected("the stream was evicted, or an unknown read took the entry")
    [(_, entries)] = checked(reply)
    client.ask(client.home, ("XACK", key, "workers", *(entry_id for entry_id, _ in entries)))


def collections(client: Client) -> None:
    key = client.any_key()
    with client.writing(key) as value:
        client.ask(client.home, f"HSET {key} value {value} field{client.random.randrange(200)} {value}")
    client.observe(key, client.ask(client.any_node(), f"HGET {key} value"))
    tag = client.recent_key()
    additions = [f"LPUSH {tag}list {value}", f"SADD {tag}set {value} m{value}", f"ZADD {tag}zset {value} m{value}", f"PFADD {tag}hll {value}"]
    removals = [f"LTRIM {tag}list 0 29", f"SPOP {tag}set", f"ZREMRANGEBYRANK {tag}zset 0 -30"]
    client.ask(client.home, *additions, *removals, f"ZRANGE {tag}zset 0 9")


def ttls(client: Client) -> None:
    """Keys with the longest TTL are overwritten or evicted first, and must not leave their deadlines behind."""
    key = client.any_key()
    client.observe(key, client.ask(client.any_node(), f"GET {key}"))
    with client.writing(key) as value:
        client.ask(client.home, f"SET {key} {value} PX {client.random.choice((50, 2000, 20_000, 86_400_000))}")
    fields = client.recent_key()
    client.ask(client.home, f"HSET {fields} {value} x", f"HPEXPIRE {fields} 3000 FIELDS 1 {value}")


def documents(client: Client) -> None:
    key = client.any_key()
    client.observe(key, client.ask(client.any_node(), f"JSON.GET {key} .value"))
    with client.writing(key) as value:
        client.ask(client.home, "MULTI", f'JSON.SET {key} $ {{"value":{value},"tags":[]}}', f"JSON.ARRAPPEND {key} $.tags 1 2 3", "EXEC")


def bloom_filters(client: Client) -> None:
    key = client.recent_key()
    items = [client.unique() for _ in range(10)]
    found = client.ask(client.home, "MULTI", ("BF.MADD", key, *items), ("BF.MEXISTS", key, *items), "EXEC")[1]
    expect(found, [1] * len(items))


def pubsub(client: Client) -> None:
    """A message that is lost in a failover ends the step with a time-out."""
    channel = f"{client.name}:{client.unique()}"
    with client.connection(client.home, "subscriber") as subscriber:
        checked(client.exchange(subscriber, f"SUBSCRIBE {channel}"))
        client.ask(client.any_node(), f"PUBLISH {channel} hello")
        expect(subscriber.read(), ["message", channel, "hello"])
        checked(client.exchange(subscriber, f"UNSUBSCRIBE {channel}"))


def tracking(client: Client) -> None:
    key = f"{client.name}:{client.unique()}"
    with client.connection(client.home, "tracking") as tracker:
        commands = ("HELLO 3", "CLIENT TRACKING ON", f"GET {key}")
        client.send(tracker, *commands)
        for _ in commands:
            while isinstance(checked(tracker.read()), Push):
                pass
        client.ask(client.any_node(), f"SET {key} changed")
        while (message := checked(tracker.read())) != ["invalidate", [key]]:
            if message == ["invalidate", None]:
                raise Unknown("the node invalidated all keys")


def http_request(client: Client, node: Node, method: str, path: str, body: str | None = None) -> str | None:
    """The response's body, or None for an absent key."""
    headers = {"Idempotency-Key": f"{client.name}-{body}", "Idempotency-Age": "0"} if body else {}
    client.tally.count("commands")
    with client.reaching(node), closing(HTTPConnection(node.address["http"], timeout=PATIENCE_S)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status in (200, 201):
        return text
    if (method, response.status) == ("GET", 404):
        return None
    if response.status in (408, 429, 503, 504):
        raise (Unknown if response.status == 504 else Rejected)(json.loads(text)["reason"])
    raise Violation(f"unexpected error: {method} {path}: {response.status} {text}")


def http(client: Client) -> None:
    key = client.any_key()
    with client.writing(key) as value:
        http_request(client, client.home, "PUT", f"/cache/{key}", value)
    client.observe(key, http_request(client, client.any_node(), "GET", f"/cache/{key}?raw"))
