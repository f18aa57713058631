"""A channel of a real gRPC library: its targets, its limits, and the faults of its node."""

import re
import shutil
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import cache_pb2 as pb
import grpc
import pytest
from cache_pb2_grpc import CacheServiceStub
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from benches.local_cluster import PATIENCE_S

# The default of `clients.streams_per_connection_max`.
LONG_CALLS_MAX = 1024
MINUTE = pb.Ttl(seconds=60)
Code = grpc.StatusCode


def program(name):
    return shutil.which(name) or pytest.skip(f"no {name}")


def get(cache, key="channels:absent", **options):
    return cache.Get(pb.GetRequest(key=key), timeout=PATIENCE_S, **options)


def put(cache, key):
    assert cache.Set(pb.SetRequest(key=key, value="1"), timeout=PATIENCE_S).applied


def watch(cache, **request):
    """A watch that has started."""
    stream = cache.Watch(pb.WatchRequest(**request), timeout=2 * PATIENCE_S)
    assert next(stream).HasField("started")
    return stream


def next_key(stream):
    return next(response.events[0].key for response in stream if response.events)


def failure(call):
    """The code and the reason with which `call` fails."""
    with pytest.raises(grpc.RpcError) as raised:
        call()
    return raised.value.code(), dict(raised.value.trailing_metadata()).get("raftcache-reason")


def test_one_target_names_all_nodes(cluster):
    ports = cluster.ports["grpc"]
    targets = [cluster.target()]
    if socket.has_dualstack_ipv6():
        targets.append("ipv6:" + ",".join(f"[::ffff:127.0.0.1]:{port}" for port in ports))
    for target in targets:
        with grpc.insecure_channel(target, [("grpc.lb_policy_name", "round_robin")]) as channel:
            cache, seen = CacheServiceStub(channel), set()
            cluster.wait(
                f"a reply of each node of {target}",
                lambda cache=cache, seen=seen: seen.add(cache.Health(pb.HealthRequest(), timeout=PATIENCE_S).node_id) or len(seen) == 3,
            )


@pytest.mark.parametrize("authority", ["a:1,b:2", "run%2Fraftcache.sock", "/run/raftcache.sock", "a:1," * 100])
def test_any_authority_is_accepted_as_the_table_of_headers_turns_over(cluster, authority):
    with cluster.channel(cluster.entry, options=[("grpc.default_authority", authority)]) as channel:
        for number in range(0, 400, 8):
            assert not get(CacheServiceStub(channel), metadata=[("note", "x" * number)]).found


def test_any_authority_is_accepted_with_tls(secure_cluster):
    options = [("grpc.ssl_target_name_override", "localhost"), ("grpc.default_authority", secure_cluster.addresses("grpc"))]
    credentials = grpc.ssl_channel_credentials(secure_cluster.ca.read_bytes())
    with grpc.secure_channel(secure_cluster.target(), credentials, options) as channel:
        assert HealthStub(channel).Check(HealthCheckRequest(), timeout=PATIENCE_S).status == HealthCheckResponse.SERVING


def test_an_authority_in_huffman_codes_is_accepted(cluster):
    """Go's library compresses it, and Python's does not."""
    command = [program("grpcurl"), "-plaintext", "-authority", cluster.addresses("grpc"), cluster.entry.address["grpc"]]
    reply = subprocess.run([*command, "cache.CacheService/Health"], capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert "SERVING" in reply.stdout, reply.stderr


@pytest.mark.parametrize("calls", [100, pytest.param(6000, marks=pytest.mark.long)])
def test_calls_that_time_out_during_a_pause_end_nothing_else(cluster, calls):
    key = f"channels:pause:{calls}"
    with cluster.channel(cluster.entry) as channel:
        cache = CacheServiceStub(channel)
        changes = watch(cache, key=key)
        cluster.pause(cluster.entry)
        patient = cache.Get.future(pb.GetRequest(key=key), timeout=PATIENCE_S, wait_for_ready=True)
        for first in range(0, calls, 1000):
            hasty = [cache.Get.future(pb.GetRequest(key=key), timeout=0.1) for _ in range(min(1000, calls - first))]
            assert {call.code() for call in hasty} == {Code.DEADLINE_EXCEEDED}
        cluster.resume(cluster.entry)
        # Only an error of the node has a reason.
        assert patient.code() == Code.OK or "raftcache-reason" in dict(patient.trailing_metadata()), patient.details()
        cluster.heal()
        put(cache, key)
        assert next_key(changes) == key


@pytest.mark.long
def test_a_pipeline_with_a_backlog_outlasts_a_pause(cluster):
    count, paused, sent = 8000, threading.Event(), threading.Event()

    def requests():
        for number in range(count):
            yield pb.PipelineRequest(id=number, get=pb.GetRequest(key="channels:absent"))
            assert paused.wait(PATIENCE_S)
        sent.set()

    with cluster.channel(cluster.entry) as channel:
        replies = CacheServiceStub(channel).Pipeline(requests(), timeout=2 * PATIENCE_S)
        assert next(replies).id == 0
        cluster.pause(cluster.entry)
        paused.set()
        assert sent.wait(PATIENCE_S)
        cluster.resume(cluster.entry)
        assert sorted(reply.id for reply in replies) == list(range(1, count))


def test_long_calls_leave_room_for_a_renewal(cluster):
    key, fill = "channels:lock", pb.GetOrFillRequest(key="channels:fill", wait=MINUTE)
    with cluster.channel(cluster.entry) as channel:
        cache = CacheServiceStub(channel)
        token = cache.Lock(pb.LockRequest(key=key, owner=b"a", ttl=MINUTE), timeout=PATIENCE_S).token
        with ThreadPoolExecutor(16) as pool:
            watches = list(pool.map(lambda _: watch(cache, key="channels:watched"), range(LONG_CALLS_MAX)))
        assert cache.Renew(pb.RenewRequest(key=key, owner=b"a", token=token, ttl=MINUTE), timeout=PATIENCE_S).held

        refused = (Code.RESOURCE_EXHAUSTED, "resource_exhausted")
        assert failure(lambda: watch(cache, key=key)) == refused
        assert failure(lambda: next(cache.Pipeline(iter([pb.PipelineRequest()]), timeout=PATIENCE_S))) == refused
        assert failure(lambda: cache.Lock(pb.LockRequest(key=key, owner=b"b", ttl=MINUTE, wait=MINUTE), timeout=PATIENCE_S)) == refused
        assert failure(lambda: cache.Call(pb.CallRequest(args=["BLPOP", "channels:jobs", "0"]), timeout=PATIENCE_S)) == refused
        states = [cache.GetOrFill(fill, timeout=PATIENCE_S).state for _ in range(2)]
        assert states == [pb.GetOrFillResponse.FILL, pb.GetOrFillResponse.BUSY]

        watches.pop().cancel()
        pop = pb.CallRequest(args=["BLPOP", "channels:jobs", "0.01"])
        cluster.wait("the place of the watch", lambda: cache.Call.future(pop, timeout=PATIENCE_S).code() == Code.OK)
        put(cache, "channels:watched")
        assert {next_key(stream) for stream in watches} == {"channels:watched"}


def test_a_node_without_a_quorum_ends_its_watches_and_its_health(cluster):
    key = "channels:quorum"
    with cluster.channel(cluster.entry) as channel:
        cache = CacheServiceStub(channel)
        health = HealthStub(channel).Watch(HealthCheckRequest(), timeout=2 * PATIENCE_S)
        assert next(health).status == HealthCheckResponse.SERVING
        changes = cache.Watch(pb.WatchRequest(key=key, progress_interval=MINUTE), timeout=PATIENCE_S)
        cursor = next(changes).cursor
        for node in cluster.nodes[1:]:
            cluster.pause(node)
        no_quorum = (Code.UNAVAILABLE, "no_quorum")
        assert failure(lambda: list(changes)) == no_quorum
        assert next(health).status == HealthCheckResponse.NOT_SERVING
        assert failure(lambda: watch(cache, key=key)) == no_quorum

        cluster.heal()
        put(cache, key)
        assert next_key(watch(cache, key=key, cursor=cursor)) == key


@pytest.mark.long
def test_a_failover_ends_no_watch(cluster):
    with cluster.channel(cluster.entry) as channel:
        cache = CacheServiceStub(channel)
        changes = watch(cache, prefix="channels:failover:")
        for node in cluster.nodes[1:]:
            cluster.kill_leader(node)
            put(cache, f"channels:failover:{node.number}")
            assert next_key(changes) == f"channels:failover:{node.number}"


@pytest.mark.long
def test_keepalive_pings_at_any_rate_end_nothing(cluster):
    options = [("grpc.keepalive_time_ms", 10), ("grpc.keepalive_permit_without_calls", 1), ("grpc.http2.max_pings_without_data", 0)]
    with cluster.channel(cluster.entry, options=options) as channel:
        cache = CacheServiceStub(channel)
        changes = watch(cache, key="channels:pings", progress_interval=pb.Ttl(seconds=1))
        for _ in range(5):
            assert next(changes).HasField("progress")


def test_a_preface_that_arrives_in_parts_is_not_taken_for_http_1(cluster):
    preface, settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 4
    with socket.create_connection(("127.0.0.1", cluster.entry.port["grpc"]), PATIENCE_S) as connection:
        connection.sendall(preface[:16])
        # The node reads the first part while it serves a later connection.
        assert cluster.key_count(cluster.entry)
        connection.sendall(preface[16:])
        assert connection.recv(4, socket.MSG_WAITALL)[3] == settings


def curl(*words):
    """The version, the status, and the URL in the body."""
    command = [program("curl"), "--silent", "--show-error", "--noproxy", "*", "--write-out", "%{http_version} %{http_code}", *words]
    reply = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    found = re.fullmatch(r"this port serves gRPC; the HTTP API is at (\S+)\n(\S+) (\d+)", reply.stdout)
    assert found, reply
    return found[2], found[3], found[1]


def test_curl_is_sent_to_the_http_port(cluster):
    url, http = (f"http://{cluster.entry.address[port]}" for port in ("grpc", "http"))
    assert curl(url) == curl("--request", "PUT", "--data", "1", f"{url}/cache/a") == ("1.1", "400", http)
    assert curl("--header", "content-type: application/grpc", "--data", "", f"{url}/cache.CacheService/Health") == ("1.1", "400", http)
    assert curl("--http2-prior-knowledge", url) == ("2", "400", http)


def test_curl_is_sent_to_the_http_port_with_tls(secure_cluster):
    url, http = (f"https://{secure_cluster.entry.address[port]}" for port in ("grpc", "http"))
    assert curl("--cacert", secure_cluster.ca, url) == ("2", "400", http)
    assert curl("--cacert", secure_cluster.ca, "--http1.1", url) == ("1.1", "400", http)
