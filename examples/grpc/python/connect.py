import base64
import os
import uuid
from pathlib import Path

import grpc
from cache_pb2_grpc import CacheServiceStub


class Login(grpc.AuthMetadataPlugin):
    def __init__(self, user: str, password: str) -> None:
        self.header = "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        callback((("authorization", self.header),), None)


def connect() -> CacheServiceStub:
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(Path(os.environ["RAFTCACHE_CACERT"]).read_bytes()),
        grpc.metadata_call_credentials(Login(os.environ["RAFTCACHE_USER"], os.environ["RAFTCACHE_PASSWORD"])),
    )
    options = [
        ("grpc.service_config", Path(__file__).with_name("service_config.json").read_text()),
        # The certificate of every node has this name.
        ("grpc.default_authority", "node.raftcache.internal"),
        # A watch gets all events of a transaction in one message.
        ("grpc.max_receive_message_length", 1 << 30),
        # Leave a node that hangs.
        ("grpc.keepalive_time_ms", 2000),
        ("grpc.http2.ping_timeout_ms", 3000),
        ("grpc.http2.max_pings_without_data", 0),
    ]
    return CacheServiceStub(grpc.secure_channel("ipv4:" + os.environ["RAFTCACHE_ADDR"], credentials, options))


def once() -> tuple[tuple[str, str]]:
    """The metadata of one write. With it, the write applies once, however often gRPC sends it."""
    return (("idempotency-key", str(uuid.uuid4())),)
