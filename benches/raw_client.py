"""A Redis connection that sends prepared bytes, and compares the replies without parsing them."""

import socket

from compare.fill import bulk
from local_cluster import READY_S

OK = b"+OK\r\n"


def command(*words: bytes) -> bytes:
    return b"".join([b"*%d\r\n" % len(words), *map(bulk, words)])


class RawClient:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), READY_S)
        self.replies = self.socket.makefile("rb")

    def expect(self, request: bytes, expected: bytes) -> None:
        self.socket.sendall(request)
        at = 0
        while at < len(expected):
            piece = self.replies.read1(min(len(expected) - at, 1 << 20))
            if not piece or not expected.startswith(piece, at):
                raise RuntimeError(f"{request[:40]!r} got {piece[max(piece.find(b'-'), 0) :][:300]!r} after byte {at}")
            at += len(piece)
