"""The workload `counter` through redis-py or grpcio; foreign.rs starts it. Prints lines of a history."""

import base64
import json
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Seconds in which some node must answer the last read of each key.
LAST_S = 120

library, name, began_us, deadline_s, *addresses = sys.argv[1:]
keys = [f"{name}:{library}:{number}" for number in range(6)]
# Behind the run's clock by the time that Python took to start. No verdict depends on it: nobody else has these keys.
zero_us = time.monotonic_ns() // 1000 - int(began_us)
tls = os.environ["RAFTCACHE_TLS"] == "true"
cacert, cert, cert_key, server_name, user = (
    os.environ[f"RAFTCACHE_{setting}"] or None for setting in ["CACERT", "CERT", "KEY", "TLS_SERVER_NAME", "USER"]
)
password = os.environb[b"RAFTCACHE_PASSWORD"]
ended = threading.Event()
printing = threading.Lock()


def now_us():
    return time.monotonic_ns() // 1000 - zero_us


def failure(op, refused, why):
    return {"rejected" if refused or op == "read" else "unknown": f"{library} {why}"}


class RedisPy:
    protocol = "resp"
    # Above the numbers of all other processes.
    first_process = 100_000

    def __init__(self, address):
        from redis import Redis
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        host, port = address.rsplit(":", 1)
        options = dict(username=user, password=password, ssl=tls, ssl_check_hostname=True)
        options.update(ssl_ca_certs=cacert, ssl_certfile=cert, ssl_keyfile=cert_key)
        # By default redis-py sends again what got no answer, and an increment would count twice.
        self.client = Redis(host, int(port), socket_timeout=float(deadline_s), retry=Retry(NoBackoff(), 0), **options)

    def ask(self, op, key):
        from redis import RedisError, ResponseError

        try:
            answer = self.client.incr(key) if op == "increment" else self.client.get(key)
            return {"ok": None if answer is None else int(answer)}
        except RedisError as error:
            refused = isinstance(error, ResponseError) and not str(error).startswith("UNKNOWN")
            return failure(op, refused, type(error).__name__)


def with_password(channel):
    """By an interceptor: call credentials need TLS, and reflection takes no metadata."""
    import grpc

    metadata = [("authorization", "Basic " + base64.b64encode(f"{user}:".encode() + password).decode())]

    class Authorize(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
        def intercept_unary_unary(self, proceed, details, request):
            return proceed(details._replace(metadata=metadata), request)

        intercept_stream_stream = intercept_unary_unary

    return grpc.intercept_channel(channel, Authorize())


class Grpcio:
    protocol = "grpc"
    first_process = 200_000

    def __init__(self, address):
        import grpc
        from google.protobuf.descriptor_pool import DescriptorPool
        from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

        # By default the pause before a new connection grows to two minutes.
        options = [("grpc.max_reconnect_backoff_ms", 1000)]
        if server_name:
            options.append(("grpc.ssl_target_name_override", server_name))
        if tls:
            files = [path and Path(path).read_bytes() for path in [cacert, cert_key or cert, cert]]
            channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options)
        else:
            channel = grpc.insecure_channel(address, options)
        self.channel = with_password(channel) if user else channel
        self.pool = DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel))

    def call(self, rpc, **fields):
        from google.protobuf.message_factory import GetMessageClass

        method = self.pool.FindServiceByName("cache.CacheService").methods_by_name[rpc]
        request, response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
        call = self.channel.unary_unary(f"/cache.CacheService/{rpc}", request.SerializeToString, response.FromString)
        return call(request(**fields), timeout=float(deadline_s))

    def ask(self, op, key):
        from grpc import RpcError

        try:
            if op == "increment":
                return {"ok": self.call("Increment", key=key, delta=1).value}
            read = self.call("Get", key=key)
            return {"ok": int(read.value or read.value_bytes) if read.found else None}
        except RpcError as error:
            # The status code does not say whether a write was applied.
            refused = dict(error.trailing_metadata() or ()).get("raftcache-outcome") == "rejected"
            return failure(op, refused, error.code().name)


Client = {"redis-py": RedisPy, "grpcio": Grpcio}[library]


def step(process, address, client, op, key):
    line = dict(process=process, workload="counter", key=key, op=op, protocol=Client.protocol, node=address)
    line.update(call_us=now_us(), result=client.ask(op, key), return_us=now_us())
    with printing:
        print(json.dumps(line))
    return "ok" in line["result"]


def work(caller):
    while not ended.wait(random.uniform(0, 0.2)):
        step(*caller, random.choice(["increment", "increment", "read"]), random.choice(keys))


callers = [(process, address, Client(address)) for process, address in enumerate(addresses, Client.first_process)]
with ThreadPoolExecutor(len(callers)) as pool:
    working = pool.map(work, callers)
    try:
        sys.stdin.read()
    finally:
        ended.set()
        # Ends this process, also within a call of reflection, which takes no deadline.
        signal.alarm(LAST_S)
    # Raises what a thread has raised.
    list(working)

unread = set(keys)
while unread:
    unread -= {key for caller in callers for key in keys if step(*caller, "read", key)}
    time.sleep(0.2)
