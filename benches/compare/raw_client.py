"""A Redis connection for pipelines that are encoded beforehand. One thread drives thousands of them with little CPU."""

import asyncio
import resource
import socket
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

CHUNK_BYTES = 1 << 16
CONNECT_TIMEOUT_S = 30


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class RawClient:
    """Reads only when asked to. So it sends a whole pipeline before it reads, as redis-py and go-redis do."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.buffer = bytearray()

    async def send(self, commands: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, commands)

    async def _receive(self) -> bytes:
        # A socket that always has data must not starve the others.
        await asyncio.sleep(0)
        chunk = await asyncio.get_running_loop().sock_recv(self.socket, CHUNK_BYTES)
        if not chunk:
            raise ConnectionError("the server closed the connection")
        return chunk

    async def exchange(self, commands: bytes, count: int) -> bytes:
        """Returns the replies to `count` commands, each of which answers with one line."""
        await self.send(commands)
        chunks = []
        while count > 0:
            chunks.append(await self._receive())
            count -= chunks[-1].count(b"\n")
        return b"".join(chunks)

    async def _line(self) -> bytes:
        while (end := self.buffer.find(b"\r\n")) < 0:
            self.buffer += await self._receive()
        line = bytes(self.buffer[:end])
        del self.buffer[: end + 2]
        return line

    async def checksum(self) -> int | bytes:
        """Reads the reply to a GET. Returns the value's CRC-32, or the line of any other reply."""
        line = await self._line()
        if not line.startswith(b"$") or line == b"$-1":
            return line
        left = int(line[1:])
        crc = 0
        while left:
            if not self.buffer:
                self.buffer += await self._receive()
            part = self.buffer[:left]
            del self.buffer[:left]
            crc = zlib.crc32(part, crc)
            left -= len(part)
        await self._line()
        return crc


def raise_file_limit() -> None:
    """Servers that start afterwards inherit the limit."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


@contextmanager
def connected(ports: Sequence[int], count: int) -> Iterator[list[RawClient]]:
    """Clients that take the loopback ports in turn."""
    with ExitStack() as stack:
        clients = []
        for number in range(count):
            address = ("127.0.0.1", ports[number % len(ports)])
            connection = stack.enter_context(socket.create_connection(address, CONNECT_TIMEOUT_S))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setblocking(False)
            clients.append(RawClient(connection))
        yield clients
