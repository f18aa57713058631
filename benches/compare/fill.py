"""Writes numbered keys of an exact size, each once, to the nodes that lead them."""

import binascii
import socket
from collections.abc import Sequence
from contextlib import ExitStack

from .protocols import resp

SLOTS = 16384
IN_FLIGHT = 768
TIMEOUT_S = 60
ATTEMPTS_MAX = 100


def bulk(word: bytes) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(word), word)


def slot_leaders(ports: Sequence[int]) -> list[int]:
    """The port for each slot."""
    leaders = [ports[0]] * SLOTS
    if len(ports) > 1:
        for first, last, leader, *_ in resp(ports[0], "CLUSTER SLOTS"):
            leaders[first : last + 1] = [leader[1]] * (last + 1 - first)
    return leaders


def write_keys(
    ports: Sequence[int], pattern: bytes, keys: int, value_bytes: int, options: Sequence[bytes] = (), in_flight: int = IN_FLIGHT,
) -> None:
    """Sets `pattern % n` for each n below `keys`. `options` are those of SET."""
    run_on_keys(ports, b"SET", pattern, keys, [b"v" * value_bytes, *options], in_flight)


def run_on_keys(
    ports: Sequence[int], command: bytes, pattern: bytes, keys: int, arguments: Sequence[bytes], in_flight: int = IN_FLIGHT,
) -> None:
    """`command` must create its key and reply OK. Refused writes are sent again."""
    head = b"*%d\r\n" % (2 + len(arguments)) + bulk(command)
    tail = b"".join(map(bulk, arguments))
    with ExitStack() as held:
        sockets = {port: held.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S)) for port in ports}
        replies = {port: held.enter_context(sockets[port].makefile("rb")) for port in ports}
        leaders = slot_leaders(ports)
        for first in range(0, keys, in_flight):
            for _ in range(ATTEMPTS_MAX):
                batches: dict[int, list[bytes]] = {port: [] for port in ports}
                for number in range(first, min(first + in_flight, keys)):
                    key = pattern % number
                    batches[leaders[binascii.crc_hqx(key, 0) % SLOTS]].append(head + bulk(key) + tail)
                for port, batch in batches.items():
                    sockets[port].sendall(b"".join(batch))
                errors = {replies[port].readline() for port, batch in batches.items() for _ in batch} - {b"+OK\r\n"}
                if not errors:
                    break
                leaders = slot_leaders(ports)
            else:
                raise RuntimeError(f"{command.decode()} failed {ATTEMPTS_MAX} times: {errors.pop()!r}")
    if (found := resp(ports[0], "DBSIZE")) != keys:
        raise RuntimeError(f"{keys} keys were written, but the server holds {found}")
