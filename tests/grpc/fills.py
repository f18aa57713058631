"""A slow fill is stored, and an outdated one is not."""

import uuid

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub

from benches.local_cluster import PATIENCE_S

State = pb.GetOrFillResponse.State
MOMENT = pb.Ttl(nanos=20_000_000)
HOUR = pb.Ttl(seconds=3600)


@pytest.fixture
def cache(cluster):
    with cluster.channel(cluster.entry) as channel:
        yield CacheServiceStub(channel)


@pytest.fixture
def key():
    return uuid.uuid4().hex


def ask(cache, key, **fields):
    return cache.GetOrFill.future(pb.GetOrFillRequest(key=key, **fields), timeout=PATIENCE_S)


def token(cache, key, **fields):
    """Waits for the next token."""
    reply = ask(cache, key, wait=pb.Ttl(seconds=30), **fields).result()
    assert reply.state == State.FILL
    return reply.token


def is_stored(cache, key, token):
    try:
        return cache.Fill(pb.FillRequest(key=key, token=token, value=str(token)), timeout=PATIENCE_S).applied
    except grpc.RpcError as error:
        assert dict(error.trailing_metadata())["raftcache-reason"] == "outdated_token"
        return False


@pytest.mark.parametrize("time", [{"token_ttl": MOMENT}, pytest.param({}, marks=pytest.mark.long)], ids=["own time", "default time"])
def test_the_first_fill_is_stored_after_the_time_of_its_token(cache, key, time):
    first = token(cache, key, **time)
    second = token(cache, key)
    assert is_stored(cache, key, first)
    assert not is_stored(cache, key, second)
    assert ask(cache, key).result().entry.value == str(first)


def test_a_delete_outdates_an_overdue_token(cache, key):
    tokens = [token(cache, key, token_ttl=MOMENT) for _ in range(2)]
    cache.Delete(pb.DeleteRequest(key=key), timeout=PATIENCE_S)
    assert not any(is_stored(cache, key, each) for each in tokens)


def test_a_token_fills_no_other_key(cache, key):
    assert not is_stored(cache, f"{{{key}}}other", token(cache, f"{{{key}}}own"))


def test_a_refresh_is_stored_although_the_old_value_expires_meanwhile(cluster, cache, key):
    brief = {"soft_ttl": pb.Ttl(nanos=1_000_000), "ttl": pb.Ttl(seconds=1)}
    cache.Fill(pb.FillRequest(key=key, token=token(cache, key), value="old", **brief), timeout=PATIENCE_S)
    while (refresh := ask(cache, key).result()).state == State.HIT:
        pass
    cluster.wait("the old value to expire", lambda: not cache.Get(pb.GetRequest(key=key), timeout=PATIENCE_S).found)
    assert is_stored(cache, key, refresh.token)


def test_a_waiter_takes_over_a_released_token(cache, key):
    holder = ask(cache, key, token_ttl=HOUR).result()
    assert holder.token_ttl == HOUR
    assert ask(cache, key, wait=MOMENT).result().state == State.BUSY
    waiter = ask(cache, key, wait=pb.Ttl(seconds=30))
    release = pb.ReleaseFillRequest(key=key, token=holder.token)
    cache.ReleaseFill(release, timeout=PATIENCE_S)
    assert waiter.result().state == State.FILL
    cache.ReleaseFill(release, timeout=PATIENCE_S)
    assert ask(cache, key).result().state == State.BUSY


def test_a_waiter_that_has_left_keeps_no_token(cluster, cache, key):
    def in_flight(node):
        [line] = (line for line in node.request("/metrics").decode().splitlines() if line.startswith("raftcache_requests_in_flight "))
        return float(line.split()[1])

    held = token(cache, key, token_ttl=HOUR)
    for node in cluster.nodes:
        with cluster.channel(node) as channel:
            waiter = ask(CacheServiceStub(channel), key, wait=pb.Ttl(seconds=30), token_ttl=HOUR)
            cluster.wait("the waiter to arrive", lambda node=node: in_flight(node) > 0)
            waiter.cancel()
        cluster.wait("the waiter to leave", lambda node=node: in_flight(node) == 0)
    cache.ReleaseFill(pb.ReleaseFillRequest(key=key, token=held), timeout=PATIENCE_S)
    assert is_stored(cache, key, token(cache, key))


@pytest.mark.parametrize("seconds", [0, 3601])
def test_the_time_of_a_token_is_bounded(cache, key, seconds):
    error = ask(cache, key, token_ttl=pb.Ttl(seconds=seconds)).exception()
    assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert "token_ttl" in error.details()


def delete_all(cache, keys):
    deletes = [pb.BatchOperation(delete=pb.DeleteRequest(key=key)) for key in keys]
    results = cache.Batch(pb.BatchRequest(operations=deletes), timeout=PATIENCE_S).results
    assert all(result.HasField("delete") for result in results)


def test_a_fill_outlasts_its_leader_and_deletes_of_other_keys(cluster, cache, key):
    keys = [f"{{{key}}}{number}" for number in range(5050)]
    tokens = {each: token(cache, each) for each in keys[:50]}
    for first in range(50, len(keys), 500):
        delete_all(cache, [keys[0], *keys[first : first + 500]])
    [shard] = cluster.owners([key])
    leader, _ = cluster.leaders()[shard]
    order = {"shard": shard, "node": next(node.number for node in cluster.nodes if node.number != leader)}
    cluster.wait("the transfer", lambda: cluster.entry.request("/admin/leaders", order))
    cluster.wait("the next leader", lambda: cluster.leaders()[shard][0] == order["node"])
    assert [is_stored(cache, *each) for each in tokens.items()] == [False] + [True] * 49


def test_a_fill_outlasts_the_move_of_its_slot(new_cluster):
    cluster, keys = new_cluster(), [str(number) for number in range(200)]
    with cluster.channel(cluster.entry) as channel:
        cache = CacheServiceStub(channel)
        tokens, before = {key: token(cache, key) for key in keys}, cluster.owners(keys)
        delete_all(cache, keys[::2])
        cluster.cli("shard", "add")
        assert cluster.owners(keys)[1::2] != before[1::2]
        assert [is_stored(cache, *each) for each in tokens.items()] == [False, True] * 100
