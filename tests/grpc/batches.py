"""Atomic batches are all or nothing."""

import json
import urllib.error
import uuid

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub

from benches.local_cluster import PATIENCE_S

MINUTE = pb.Ttl(seconds=60)


@pytest.fixture
def cache(cluster):
    with cluster.channel(cluster.nodes[1]) as channel:
        yield CacheServiceStub(channel)


@pytest.fixture(params=["one shard", "over shards"])
def keys(request, cluster):
    """Two new keys."""
    name = uuid.uuid4().hex
    if request.param == "one shard":
        return f"{{{name}}}a", f"{{{name}}}b"
    names = [f"{name}{number}" for number in range(100)]
    first, second, *_ = dict(zip(cluster.owners(names), names, strict=True)).values()
    return first, second


def add(key, delta=1):
    return pb.BatchOperation(increment=pb.IncrementRequest(key=key, delta=delta))


def put(key, value, **fields):
    return pb.BatchOperation(set=pb.SetRequest(key=key, value=value, **fields))


def get(key):
    return pb.BatchOperation(get=pb.GetRequest(key=key))


def lock(key, owner):
    return pb.BatchOperation(lock=pb.LockRequest(key=key, owner=owner, ttl=MINUTE))


def atomic(cache, *operations, **fields):
    return cache.Batch(pb.BatchRequest(operations=operations, atomic=True, **fields), timeout=PATIENCE_S)


def failure(cache, *operations, **fields):
    """The reason and the index of the operation that undoes the batch."""
    with pytest.raises(grpc.RpcError) as failed:
        atomic(cache, *operations, **fields)
    told = dict(failed.value.trailing_metadata())
    assert told["raftcache-outcome"] == "rejected"
    return told["raftcache-reason"], int(told["raftcache-operation"])


def state(cache, key):
    reply = cache.Get(pb.GetRequest(key=key), timeout=PATIENCE_S)
    return (reply.value, reply.version) if reply.found else None


def test_a_failed_debit_undoes_the_credit(cache, keys):
    credit, debit = keys
    atomic(cache, put(credit, "100"), put(debit, "text"))
    before = state(cache, credit)
    assert failure(cache, add(credit, 10), add(debit, -10)) == ("not_integer", 1)
    assert failure(cache, add(debit, -10), add(credit, 10)) == ("not_integer", 0)
    assert state(cache, credit) == before


def test_a_key_of_another_kind_undoes_the_batch(cache, keys):
    plain, other = keys
    cache.Call(pb.CallRequest(args=["RPUSH", other, "x"]), timeout=PATIENCE_S)
    assert failure(cache, put(plain, "1"), get(other)) == ("wrong_kind", 1)
    assert failure(cache, get(plain), get(other)) == ("wrong_kind", 1)
    cache.Delete(pb.DeleteRequest(key=other), timeout=PATIENCE_S)
    atomic(cache, lock(other, b"me"))
    assert failure(cache, put(plain, "1"), put(other, "1")) == ("wrong_kind", 1)
    assert state(cache, plain) is None


def test_an_unmet_condition_aborts_the_batch(cache, keys):
    first, second = keys
    version = atomic(cache, put(second, "old")).results[0].set.version
    stale = pb.Condition(if_version=version + 1)
    for unmet in [
        put(second, "new", condition=pb.Condition(if_absent=True)),
        put(second, "new", condition=stale, return_old=True),
        pb.BatchOperation(delete=pb.DeleteRequest(key=second, condition=stale)),
    ]:
        reply = atomic(cache, put(first, "1"), unmet)
        assert (reply.aborted, reply.aborted_operation, reply.current_version) == (True, 1, version)
    entries = [pb.SetRequest(key=key, value="1", condition=pb.Condition(if_absent=True)) for key in keys]
    assert cache.MultiSet(pb.MultiSetRequest(entries=entries, atomic=True), timeout=PATIENCE_S).aborted
    assert (state(cache, first), state(cache, second)) == (None, ("old", version))


def test_locks_are_taken_together_or_not_at_all(cache, keys):
    free, held = keys
    atomic(cache, lock(held, b"other"))
    assert atomic(cache, lock(free, b"me"), lock(held, b"me")).aborted
    assert atomic(cache, lock(free, b"third")).results[0].lock.held


def test_an_absent_key_and_the_condition_of_an_expiry_abort_nothing(cache, keys):
    counter, absent = keys
    window = pb.BatchOperation(expire=pb.ExpireRequest(key=counter, ttl=MINUTE, when=pb.ExpireRequest.IF_NONE))
    others = window, get(absent), pb.BatchOperation(delete=pb.DeleteRequest(key=absent))
    assert [atomic(cache, add(counter), *others).results[0].increment.value for _ in range(2)] == [1, 2]


def test_a_retry_gets_the_first_answer(cache, keys):
    credit, debit = keys
    request_id = pb.RequestId(session=uuid.uuid4().bytes, sequence=1)
    for value in ["text", "5"]:
        atomic(cache, put(debit, value))
        assert failure(cache, add(credit), add(debit), request_id=request_id) == ("not_integer", 1)
    assert state(cache, credit) is None


def test_a_large_batch_is_undone(cache, keys):
    counter, text = keys
    atomic(cache, put(text, "text"))
    assert failure(cache, *(add(f"{counter}:{number}") for number in range(5000)), add(text)) == ("not_integer", 5000)
    assert state(cache, f"{counter}:0") is None


def test_large_reads_before_the_failure_count_in_its_index(cache, keys):
    large, text = keys
    atomic(cache, put(large, "v" * 300_000), put(text, "text"))
    assert failure(cache, get(large), add(f"{large}n"), get(large), add(text)) == ("not_integer", 3)


def test_a_watch_sees_nothing_of_an_undone_batch(cache, keys):
    credit, debit = keys
    atomic(cache, put(debit, "text"))
    watch = cache.Watch(pb.WatchRequest(key=credit, values=True), timeout=PATIENCE_S)
    assert next(watch).HasField("started")
    failure(cache, put(credit, "undone"), add(debit))
    atomic(cache, put(credit, "kept"))
    assert next(event for response in watch for event in response.events).value == "kept"
    watch.cancel()


def test_http_names_the_operation(cluster, cache, keys):
    credit, debit = keys
    atomic(cache, put(debit, "text"))
    for failing, status, reason in [
        ({"op": "increment"}, 409, "not_integer"),
        ({"op": "set", "value": 1, "if_absent": True}, 412, "precondition_failed"),
    ]:
        body = {"atomic": True, "operations": [{"op": "increment", "key": credit}, failing | {"key": debit}]}
        with pytest.raises(urllib.error.HTTPError) as failed:
            cluster.entry.request("/cache/batch", body, {"Content-Type": "application/json", "Idempotency-Key": credit})
        problem = json.load(failed.value)
        assert [problem[name] for name in ("status", "reason", "operation", "outcome")] == [status, reason, 1, "rejected"]
    assert state(cache, credit) is None
