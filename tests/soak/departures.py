"""Clients that leave abruptly. Each uses new names, so that anything which a node keeps of them adds up."""

import socket
import struct
import time

from benches.local_cluster import PATIENCE_S
from tests.libraries.failover.wire import Connection
from tests.soak.client import Client, checked, encode


def departures(client: Client) -> None:
    key = f"{{{client.name}:{client.unique()}}}"
    pipeline = [f"SET {key} value", f"GET {key}", f"RPUSH {key}list a b", f"LPOP {key}list"] * 3
    # The commands whose replies the client reads, and the bytes that it sends last.
    states: dict[str, tuple[list[str], bytes]] = {
        "blocked on lists": (["PING"], encode(f"BLPOP {key} other:{client.unique()} 0")),
        "blocked on a stream": (["PING"], encode(f"XREAD BLOCK 0 STREAMS {key} $")),
        "subscribed": ([f"SUBSCRIBE {key}", f"PSUBSCRIBE {key}*"], b""),
        "tracking": (["HELLO 3", "CLIENT TRACKING ON", f"GET {key}"], b""),
        "in MULTI": ([f"WATCH {key}", "MULTI", f"SET {key} {'x' * 32_768}"], b""),
        "in a pipeline": (["PING"], encode(*pipeline, f"SET {key} {'x' * 32_768}")[:-100]),
    }
    state = client.random.choice(list(states))
    answered, unanswered = states[state]
    with client.reaching(client.home), Connection(client.home.port["resp"], PATIENCE_S) as connection:
        checked(client.exchange(connection, *answered))
        connection.socket.sendall(unanswered)
        # The close arrives before, while or after the node handles those bytes.
        time.sleep(client.random.choice((0, 0.002, 0.05, 0.3)))
        if client.random.random() < 0.5:
            # Closes with a reset.
            connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.tally.count(f"left while {state}")
