"""Idempotency keys, request ids, and the library's own retries under proto/service_config.json (INV-6)."""

import http.client
import json
import socket
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub

from benches.local_cluster import PATIENCE_S

CONFIG = [("grpc.service_config", (Path(__file__).resolve().parents[2] / "proto" / "service_config.json").read_text())]
MINUTE = pb.Ttl(seconds=60)


def new_name():
    return str(uuid.uuid4())


def under(key):
    return {"metadata": [("idempotency-key", key)], "timeout": PATIENCE_S}


def add(key, delta=1, **fields):
    return pb.IncrementRequest(key=key, delta=delta, **fields)


def value_of(cache, key):
    return cache.Get(pb.GetRequest(key=key), timeout=PATIENCE_S).value


def failure(call, *arguments, **options):
    with pytest.raises(grpc.RpcError) as raised:
        call(*arguments, **options)
    return raised.value


@pytest.fixture
def caches(cluster):
    """A stub for each node."""
    with ExitStack() as stack:
        yield [CacheServiceStub(stack.enter_context(cluster.channel(node))) for node in cluster.nodes]


def writes(key, cache):
    """By name, a function that prepares a write which would get another reply if it ran twice."""

    def after(call, request, then):
        return lambda: then(call(request, timeout=PATIENCE_S))

    def batch(atomic):
        operations = [pb.BatchOperation(increment=add(f"{key}{number}")) for number in range(20)]
        return pb.BatchRequest(operations=operations, atomic=atomic)

    put, lock = pb.SetRequest(key=key, value="v"), pb.LockRequest(key=key, owner=b"me", ttl=MINUTE)
    return {
        "Set": lambda: put,
        "Delete": after(cache.Set, put, lambda _: pb.DeleteRequest(key=key)),
        "Increment": lambda: add(key),
        "IncrementFloat": lambda: pb.IncrementFloatRequest(key=key, delta="0.5"),
        "Append": lambda: pb.AppendRequest(key=key, value="v"),
        "SetRange": lambda: pb.SetRangeRequest(key=key, value="v"),
        "MultiSet": lambda: pb.MultiSetRequest(entries=[pb.SetRequest(key=f"{key}{number}", value="v") for number in range(500)]),
        "Batch": lambda: batch(atomic=False),
        "Batch atomic": lambda: batch(atomic=True),
        "Lock": lambda: lock,
        "Lock waiting": lambda: pb.LockRequest(key=key, owner=b"me", ttl=MINUTE, wait=MINUTE),
        "Unlock": after(cache.Lock, lock, lambda held: pb.UnlockRequest(key=key, owner=b"me", token=held.token)),
        "Fill": after(cache.GetOrFill, pb.GetOrFillRequest(key=key), lambda miss: pb.FillRequest(key=key, token=miss.token, value="v")),
        "Call": lambda: pb.CallRequest(args=["RPUSH", key, "v"]),
        "Call pop": after(cache.Call, pb.CallRequest(args=["RPUSH", key, "a" * 999, "b"]), lambda _: pb.CallRequest(args=["BLPOP", key, "1"])),
        "Call script": lambda: pb.CallRequest(args=["EVAL", "return redis.call('incr', KEYS[1])", "1", key]),
    }


def test_every_write_gets_its_first_reply_at_every_node(caches):
    for name in writes("", caches[0]):
        request, key = writes(new_name(), caches[0])[name](), new_name()
        methods = [getattr(cache, name.split()[0]) for cache in caches]
        at_once = [method.future(request, **under(key)) for method in methods]
        replies = [call.result() for call in at_once] + [methods[0](request, **under(key))]
        assert all(reply == replies[0] for reply in replies), name


def test_a_key_names_one_operation(caches):
    cache, counter, key = caches[0], new_name(), new_name()
    assert [cache.Increment(add(counter, delta), **under(key)).value for delta in (1, 10, 1)] == [1, 11, 1]
    refusal = failure(cache.Increment, add(counter), **under("x" * 256))
    assert (refusal.code(), refusal.details()) == (grpc.StatusCode.INVALID_ARGUMENT, "idempotency-key: has 256 bytes; 1 to 255 are allowed")
    too_long = pb.IncrementFloatRequest(key=counter, delta="1" * 513)
    assert failure(cache.IncrementFloat, too_long, **under(key)).code() == grpc.StatusCode.INVALID_ARGUMENT
    assert cache.Get(pb.GetRequest(key=counter), **under(key)).value == "11"


def test_each_user_has_its_own_keys(secure_cluster):
    secure_cluster.add_user("retries", "secret", "~*", "+@all")
    counter, key, values = new_name(), new_name(), []
    for login in [{}, {"user": "retries", "password": "secret"}] * 2:
        with secure_cluster.channel(secure_cluster.entry, **login) as channel:
            values.append(CacheServiceStub(channel).Increment(add(counter), **under(key)).value)
    assert values == [1, 2, 1, 2]


def test_request_ids_come_in_any_order(caches):
    counter, session = new_name(), uuid.uuid4().bytes

    def send(sequence, **sent):
        request_id = pb.RequestId(session=session, sequence=sequence, **sent)
        return caches[sequence % 3].Increment(add(counter, request_id=request_id), timeout=PATIENCE_S).value

    assert [send(sequence) for sequence in range(2, 202)] == list(range(1, 201))
    assert (send(2), send(3, sent_before_ms=500)) == (1, 2)
    assert (send(1), send(0, first=True)) == (201, 202)


def test_a_request_id_is_refused_for_another_operation(caches):
    cache, tag, request_id = caches[0], f"{{{new_name()}}}", pb.RequestId(session=uuid.uuid4().bytes, sequence=1)
    assert cache.Set(pb.SetRequest(key=f"{tag}a", value="1", request_id=request_id), timeout=PATIENCE_S).applied
    for key, value in [("b", "1"), ("a", "2")]:
        request = pb.SetRequest(key=f"{tag}{key}", value=value, request_id=request_id)
        refusal = failure(cache.Set, request, timeout=PATIENCE_S)
        assert refusal.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert refusal.details().startswith("request_id: was used for another operation")
        [result] = cache.Pipeline(iter([pb.PipelineRequest(set=request)]), timeout=PATIENCE_S)
        assert result.failure.detail.field == "request_id"
    other = pb.CallRequest(args=["SET", f"{tag}b", "1"], request_id=request_id)
    assert failure(cache.Call, other, timeout=PATIENCE_S).code() == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.long
def test_a_hot_key_takes_more_ids_than_a_shard_has_sessions(caches):
    counter, count, step = new_name(), 17_000, 100

    def send(requests):
        """Repeats what a busy node refuses, because the library retries no stream."""
        results = list(caches[0].Pipeline(iter(requests), timeout=PATIENCE_S))
        failures = {result.id: result.failure for result in results if result.HasField("failure")}
        assert all(one.detail.retryable and "idempotency" not in one.message for one in failures.values()), failures
        values = {result.id: result.increment.value for result in results}
        return values | (send([request for request in requests if request.id in failures]) if failures else {})

    ids = (pb.RequestId(session=uuid.uuid4().bytes, sequence=1) for _ in range(count))
    requests = [pb.PipelineRequest(id=number, increment=add(counter, request_id=one)) for number, one in enumerate(ids)]
    values = [send(requests[at : at + step]) for at in range(0, count, step)]
    assert value_of(caches[1], counter) == str(count)
    assert send(requests[:step]) == values[0]


class Proxy:
    """Forwards connections to a node, and can lose its replies."""

    def __init__(self, node):
        self.listener, self.port = socket.create_server(("127.0.0.1", 0)), node.port["grpc"]
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.clients, self.muted = [], set()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with self.listener, suppress(OSError):
            while True:
                client, server = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.port))
                self.clients.append(client)
                for pair in [(client, server), (server, client)]:
                    threading.Thread(target=self.copy, args=pair, daemon=True).start()

    def copy(self, source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                if target not in self.muted:
                    target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
        source.close()

    def lose_replies(self):
        self.muted.update(self.clients)

    def break_connections(self):
        for client in self.muted:
            client.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("has_key", [True, False])
def test_the_retry_after_a_broken_connection_is_not_applied_again(cluster, caches, has_key):
    proxy, counter = Proxy(cluster.nodes[0]), new_name()
    with grpc.insecure_channel(proxy.address, CONFIG) as channel:
        cache = CacheServiceStub(channel)
        assert value_of(cache, counter) == ""
        proxy.lose_replies()
        call = cache.Increment.future(add(counter), **(under(new_name()) if has_key else {}))
        cluster.wait("the first attempt", lambda: value_of(caches[1], counter))
        proxy.break_connections()
        if has_key:
            assert call.result().value == 1
        else:
            assert call.code() == grpc.StatusCode.UNKNOWN
            assert "idempotency-key" in call.details()
    proxy.listener.shutdown(socket.SHUT_RDWR)
    assert value_of(caches[1], counter) == "1"


def queue_jobs(cache, count):
    """A shard pins 21 of these jobs, and one that has gathered all slots 126."""
    queue, jobs = new_name(), [f"{number:03}" + "j" * 100_000 for number in range(count)]
    for job in jobs:
        cache.Call(pb.CallRequest(args=["RPUSH", queue, job]), timeout=PATIENCE_S)
    return pb.CallRequest(args=["LPOP", queue]), jobs


# A pop that waits for a pin to run out needs 10 s.
NO_WAIT_S = 5


def test_keyed_pops_do_not_wait_and_a_lost_reply_keeps_its_job(cluster, caches):
    (pop, jobs), proxy = queue_jobs(caches[0], 140), Proxy(cluster.nodes[0])
    with grpc.insecure_channel(proxy.address, CONFIG) as channel:
        cache = CacheServiceStub(channel)
        assert value_of(cache, new_name()) == ""
        proxy.lose_replies()
        lost = cache.Call.future(pop, **under(new_name()))
        length = pb.CallRequest(args=["LLEN", pop.args[1]])
        cluster.wait("the first attempt", lambda: caches[1].Call(length, timeout=PATIENCE_S).reply.integer < len(jobs))
        # A further request is no sign that the reply has arrived.
        crossing = cache.Call.future(length, timeout=PATIENCE_S)
        for number, job in enumerate(jobs[1:]):
            assert caches[number % 3].Call(pop, **under(new_name()) | {"timeout": NO_WAIT_S}).reply.value == job, number
        proxy.break_connections()
        assert lost.result().reply.value == jobs[0]
        assert crossing.result().reply.integer == 0
    proxy.listener.shutdown(socket.SHUT_RDWR)


def test_keyed_pops_do_not_wait_for_workers_that_are_busy(cluster, caches):
    pop, jobs = queue_jobs(caches[0], 140)
    with ExitStack() as stack:
        for number, job in enumerate(jobs):
            worker = CacheServiceStub(stack.enter_context(cluster.channel(cluster.nodes[number % 3])))
            assert worker.Call(pop, **under(new_name()) | {"timeout": NO_WAIT_S}).reply.value == job, number


@pytest.mark.parametrize("connection", ["keep-alive", "close"])
def test_keyed_pops_do_not_wait_over_http(cluster, caches, connection):
    pop, jobs = queue_jobs(caches[0], 140)
    with closing(http.client.HTTPConnection(cluster.nodes[0].address["http"], timeout=PATIENCE_S)) as worker:
        for number, job in enumerate(jobs):
            headers = {"Idempotency-Key": new_name(), "Connection": connection, "Request-Timeout": NO_WAIT_S}
            worker.request("POST", "/call", json.dumps({"args": list(pop.args)}), headers | {"Content-Type": "application/json"})
            assert json.load(worker.getresponse()).get("reply") == {"value": job}, number


@pytest.mark.long
def test_each_write_applies_once_through_kills_and_pauses(cluster):
    counters, done = [new_name() for _ in range(100)], threading.Event()
    counts = dict.fromkeys(counters, 0)

    def count(counter):
        while not done.is_set():
            assert cache.Increment(add(counter), metadata=[("idempotency-key", new_name())]).value == counts[counter] + 1
            counts[counter] += 1

    def all_progress():
        before = dict(counts)
        cluster.wait("all callers", lambda: any(caller.done() for caller in callers) or all(counts[one] > before[one] + 3 for one in counters))

    keepalive = [("grpc.keepalive_time_ms", 2000), ("grpc.http2.ping_timeout_ms", 2000), ("grpc.http2.max_pings_without_data", 0)]
    with cluster.channel(options=CONFIG + keepalive) as channel, ThreadPoolExecutor(len(counters)) as threads:
        cache = CacheServiceStub(channel)
        callers = [threads.submit(count, counter) for counter in counters]
        try:
            for node in cluster.nodes:
                for fault in (lambda node: node.kill(), cluster.pause):
                    all_progress()
                    fault(node)
                    all_progress()
                    cluster.heal()
        finally:
            done.set()
        for caller in callers:
            caller.result()
        assert {counter: int(value_of(cache, counter)) for counter in counters} == counts
