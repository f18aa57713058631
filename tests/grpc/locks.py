"""Waiting for a lock, from any node and over gRPC and the Redis protocol."""

import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub

from benches.local_cluster import PATIENCE_S

HOUR = pb.Ttl(seconds=3600)
JSON = {"Content-Type": "application/json"}


@pytest.fixture
def stubs():
    """Gives a stub for each node of a cluster."""
    with ExitStack() as stack:
        yield lambda cluster, **login: [CacheServiceStub(stack.enter_context(cluster.channel(node, **login))) for node in cluster.nodes]


def request(key, owner, wait=HOUR, ttl=HOUR, **fields):
    return pb.LockRequest(key=key, owner=owner.encode(), ttl=ttl, wait=wait, **fields)


def take(cache, key, owner="holder", **fields):
    reply = cache.Lock(request(key, owner, **fields), timeout=PATIENCE_S)
    assert reply.held, reply
    return reply.token


def release(cache, key, owner, token):
    assert cache.Unlock(pb.UnlockRequest(key=key, owner=owner.encode(), token=token), timeout=PATIENCE_S).unlocked


def gauge(node, name):
    lines = node.request("/metrics").decode().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"raftcache_{name} "))


def await_blocked(cluster, count):
    """A client counts as blocked once it has its place."""
    cluster.wait(f"{count} blocked clients", lambda: sum(gauge(node, "blocked_clients") for node in cluster.nodes if node.process) == count)


def redis_waiter(node, key, owner):
    connection = socket.create_connection(("127.0.0.1", node.port["resp"]), timeout=PATIENCE_S)
    connection.sendall(f"LOCK.ACQUIRE {key} {owner} 3600000 WAIT 3600000\r\n".encode())
    return connection


def grpc_token(call):
    reply = call.result(PATIENCE_S)
    assert reply.held, reply
    return reply.token


def redis_token(connection):
    with connection:
        return int(connection.recv(64).removeprefix(b":"))


def test_waiters_of_all_nodes_and_protocols_are_served_in_order(cluster, stubs):
    caches, key, waiters = stubs(cluster), "locks:order", []
    owner, token = "holder", take(caches[0], key)
    for number in range(6):
        if number % 2:
            waiters.append((redis_token, redis_waiter(cluster.nodes[number % 3], key, str(number))))
        else:
            waiters.append((grpc_token, caches[number % 3].Lock.future(request(key, str(number)))))
        await_blocked(cluster, number + 1)
    assert take(caches[1], key) == token
    for number, (token_of, waiter) in enumerate(waiters):
        release(caches[number % 3], key, owner, token)
        assert not caches[number % 3].Lock(request(key, owner, wait=None), timeout=PATIENCE_S).held
        owner, earlier, token = str(number), token, token_of(waiter)
        assert token > earlier


def test_a_waiter_that_has_gone_takes_nothing(cluster, stubs):
    caches, key = stubs(cluster), "locks:gone"
    token = take(caches[0], key)
    late = caches[1].Lock(request(key, "deadline"), timeout=2)
    assert (late.held, late.token, late.HasField("held_by_other_for")) == (False, token, True)
    cancelled, closed = caches[2].Lock.future(request(key, "cancelled")), redis_waiter(cluster.nodes[1], key, "closed")
    await_blocked(cluster, 2)
    last = caches[0].Lock.future(request(key, "last"))
    await_blocked(cluster, 3)
    cancelled.cancel()
    closed.close()
    await_blocked(cluster, 1)
    release(caches[0], key, "holder", token)
    assert grpc_token(last) > token


@pytest.mark.parametrize("protocol", ["grpc", "redis"])
def test_a_waiter_that_leaves_during_its_commit_gives_the_lock_back(cluster, stubs, protocol):
    key = f"locks:abandoned:{protocol}"
    label = f'shard="{cluster.owners([key])[0]}"'
    leader = max(cluster.nodes, key=lambda node: sum(leads for series, leads in node.metrics("shard_leader").items() if label in series))
    cache, followers = stubs(cluster)[cluster.nodes.index(leader)], [node for node in cluster.nodes if node is not leader]
    release(cache, key, "holder", take(cache, key))

    def is_served():
        # On a slow machine the leader steps down first, and the client stays blocked.
        return gauge(leader, "requests_in_flight") + gauge(leader, "blocked_clients") > 0

    for node in followers:
        cluster.pause(node)
        os.waitpid(node.process.pid, os.WUNTRACED)
    leave = cache.Lock.future(request(key, "gone")).cancel if protocol == "grpc" else redis_waiter(leader, key, "gone").close
    cluster.wait("the attempt", is_served)
    leave()
    cluster.wait("the attempt's end", lambda: not is_served())
    for node in followers:
        cluster.resume(node)
    cluster.wait_serving()
    take(cache, key, "next")


def test_a_pipeline_that_releases_and_acquires_passes_no_waiter(cluster, stubs):
    caches, key = stubs(cluster), "locks:pipeline"
    token = take(caches[0], key)
    waiter = caches[1].Lock.future(request(key, "next"))
    await_blocked(cluster, 1)
    writes = [f"SET locks:beside:{number} 1" for number in range(8)]
    lines = [f"LOCK.RELEASE {key} holder {token}", *writes, f"LOCK.ACQUIRE {key} holder 3600000"]
    with socket.create_connection(("127.0.0.1", cluster.entry.port["resp"]), timeout=PATIENCE_S) as holder, holder.makefile("rb") as replies:
        holder.sendall("".join(f"{line}\r\n" for line in lines).encode())
        assert [replies.readline() for _ in lines][-1] == b"$-1\r\n"
    assert grpc_token(waiter) > token


def test_a_retry_that_has_waited_gets_no_dead_token(cluster, stubs):
    caches, key = stubs(cluster), "locks:dead"
    options = {"timeout": PATIENCE_S, "metadata": [("idempotency-key", "locks-dead")]}
    release(caches[0], key, "retry", caches[0].Lock(request(key, "retry"), **options).token)
    token = take(caches[0], key)
    retry = caches[1].Lock.future(request(key, "retry"), **options)
    await_blocked(cluster, 1)
    release(caches[0], key, "holder", token)
    assert not retry.result().held


def test_an_expiry_serves_a_waiter(cluster, stubs):
    caches, key = stubs(cluster), "locks:expiry"
    token = take(caches[0], key, ttl=pb.Ttl(nanos=300_000_000))
    assert take(caches[1], key, "next") > token


def test_a_break_serves_a_waiter_after_its_grace_period(cluster, stubs):
    caches, key = stubs(cluster), "locks:broken"
    token = take(caches[0], key)
    waiter = caches[1].Lock.future(request(key, "next", ttl=pb.Ttl(seconds=100)))
    await_blocked(cluster, 1)
    earlier = caches[0].Lock(request("locks:clock", "me", ttl=pb.Ttl(seconds=100)), timeout=PATIENCE_S)
    cluster.cli("lock", "break", key, "--grace-ms=500")
    assert grpc_token(waiter) > token
    assert waiter.result().expire_at_ms >= earlier.expire_at_ms + 450


def test_no_owner_passes_for_a_break(cluster, stubs):
    cache, key = stubs(cluster)[0], "locks:impostor"
    token = take(cache, key)
    waiter = cache.Lock.future(request(key, "next"))
    await_blocked(cluster, 1)
    unlock = pb.BatchOperation(unlock=pb.UnlockRequest(key=key, owner=b"holder", token=token))
    lock = pb.BatchOperation(lock=request(key, "broken:me", wait=None))
    assert not cache.Batch(pb.BatchRequest(operations=[unlock, lock]), timeout=PATIENCE_S).results[1].lock.held
    token = grpc_token(waiter)
    assert json.loads(cluster.nodes[0].request("/admin/locks/break", {"key": key, "grace_ms": 3_600_000}, JSON))["broken"]
    assert not cache.Lock(request(key, f"broken:{token}", wait=None), timeout=PATIENCE_S).held


def lock_run(cluster, key, *command):
    return [cluster.binary, "lock", "run", key, f"--addr={cluster.addresses('grpc')}", "--", *command]


def test_lock_run_tells_a_value_from_a_held_lock(cluster):
    cluster.cli("set", "locks:value", "1")
    done = subprocess.run(lock_run(cluster, "locks:value", "echo", "ran"), capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "holds a value" in done.stderr


# The child of `vfork` opens both FIFOs before it runs its program.
SPAWN = """import os, sys
print(os.getpid(), flush=True)
opens = [(os.POSIX_SPAWN_OPEN, 8, sys.argv[1], os.O_WRONLY, 0), (os.POSIX_SPAWN_OPEN, 9, sys.argv[2], os.O_RDONLY, 0)]
os.waitpid(os.posix_spawnp("true", ["true"], os.environ, file_actions=opens), 0)"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs the posix_spawn of Linux")
def test_lock_run_outlasts_ctrl_z_while_its_command_starts_a_child(cluster, tmp_path):
    began, may_go_on = tmp_path / "began", tmp_path / "may_go_on"
    os.mkfifo(began)
    os.mkfifo(may_go_on)
    with subprocess.Popen(lock_run(cluster, "locks:suspended", sys.executable, "-c", SPAWN, began, may_go_on), stdout=subprocess.PIPE) as run:
        try:
            group = int(run.stdout.readline())
            began.open().close()
            os.killpg(group, signal.SIGTSTP)
            may_go_on.open("w").close()
            assert run.wait(PATIENCE_S) == 0
        finally:
            run.kill()


def test_six_contenders_share_a_lock_without_polling(cluster, stubs):
    caches, key, tokens = stubs(cluster), "locks:contended", []

    def contend(number):
        for _ in range(20):
            tokens.append(take(caches[number % 3], key, str(number)))
            release(caches[number % 3], key, str(number), tokens[-1])

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(contend, range(6)))
    assert len(tokens) == 120
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("by_key", [False, True])
def test_a_retry_waits_again_and_takes_the_lock_once(cluster, stubs, by_key):
    caches, key = stubs(cluster), f"locks:retry:{by_key}"
    request_id = None if by_key else pb.RequestId(session=b"locks-retry-0001", sequence=1, sent_before_ms=1)
    again = request(key, "retry", wait=pb.Ttl(nanos=50_000_000), request_id=request_id)
    options = {"timeout": PATIENCE_S, "metadata": [("idempotency-key", "locks-retry")] if by_key else []}
    held = take(caches[0], key)
    assert not caches[0].Lock(again, **options).held
    release(caches[0], key, "holder", held)
    taken = caches[1].Lock(again, **options)
    release(caches[0], key, "retry", taken.token)
    assert caches[2].Lock(again, **options) == taken
    take(caches[0], key, wait=None)


def test_a_bad_wait_is_refused(cluster, stubs):
    cache = stubs(cluster)[0]
    for call, message in (
        (cache.Lock, request("locks:bad", "me", wait=pb.Ttl(seconds=86_401))),
        (cache.Lock, request("locks:bad", "me", wait=pb.Ttl(seconds=-1))),
        (cache.Batch, pb.BatchRequest(operations=[pb.BatchOperation(lock=request("locks:bad", "me"))])),
    ):
        with pytest.raises(grpc.RpcError) as refused:
            call(message, timeout=PATIENCE_S)
        assert refused.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert "wait" in refused.value.details()


def test_a_wait_needs_its_rights_to_the_end(secure_cluster, stubs):
    secure_cluster.add_user("locker", "secret", "~locks:own", "+lock.acquire")
    admin, user = stubs(secure_cluster)[0], stubs(secure_cluster, user="locker", password="secret")[1]
    take(admin, "locks:own")
    take(admin, "locks:other")
    assert user.Lock.future(request("locks:other", "me")).exception(PATIENCE_S).code() == grpc.StatusCode.PERMISSION_DENIED
    waiting = user.Lock.future(request("locks:own", "me"))
    await_blocked(secure_cluster, 1)
    admin.Call(pb.CallRequest(args=["ACL", "SETUSER", "locker", "-lock.acquire"]), timeout=PATIENCE_S)
    assert waiting.exception(PATIENCE_S).code() == grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.long
def test_waits_outlast_their_leader_and_a_flush_serves_them(new_cluster, stubs):
    cluster, key = new_cluster({"clients.deadline_max": "5s"}), "lock"
    caches, waiters = stubs(cluster), []
    token = take(caches[0], key)
    for number, at in enumerate((2, 1, 0)):
        waiters.append(caches[at].Lock.future(request(key, str(number))))
        await_blocked(cluster, number + 1)
    cluster.kill_leader(cluster.nodes[2])
    assert waiters[0].exception(PATIENCE_S).code() == grpc.StatusCode.UNAVAILABLE
    # A wait may exceed `clients.deadline_max`.
    assert not caches[0].Lock(request(key, "patient", wait=pb.Ttl(seconds=6)), timeout=PATIENCE_S).held
    caches[0].Flush(pb.FlushRequest(), timeout=PATIENCE_S)
    second = grpc_token(waiters[1])
    release(caches[0], key, "1", second)
    assert token < second < grpc_token(waiters[2])


@pytest.mark.long
def test_many_waiters_hold_up_no_renewal(cluster, stubs):
    cache, key = stubs(cluster)[1], "locks:crowd"
    token = take(cache, key)
    crowd = [cache.Lock.future(request(key, str(number))) for number in range(1000)]
    await_blocked(cluster, len(crowd))
    assert cache.Renew(pb.RenewRequest(key=key, owner=b"holder", token=token, ttl=HOUR), timeout=PATIENCE_S).held
    for waiter in crowd:
        waiter.cancel()
    await_blocked(cluster, 0)
