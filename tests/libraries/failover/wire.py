"""A RESP connection that sends only what it is told to, and keeps the types of replies apart."""

import select
import socket

HOST = "127.0.0.1"


class ErrorReply(Exception):
    pass


class Status(str):
    pass


class Verbatim(str):
    pass


class Push(list):
    pass


def fields(reply):
    """A map of RESP2 or RESP3."""
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def info_fields(text):
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)


def port_of(host, port):
    """All servers of the test are on one host, so a port stands for an address."""
    assert host == HOST, f"a reply names the host {host!r}"
    return int(port)


class Connection:
    def __init__(self, port, timeout_s):
        self.port, self.buffer = port, b""
        self.socket = socket.create_connection((HOST, port), timeout_s)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def call(self, line):
        """The reply, which may be an error."""
        words = line.encode().split()
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return self.read()

    def ask(self, line):
        reply = self.call(line)
        if isinstance(reply, ErrorReply):
            raise reply
        return reply

    def messages(self):
        """Channel and payload of each message that has arrived. Fails if the server has closed the connection."""
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        while self.buffer or poll.poll(0):
            reply = self.read()
            if reply[0] in ("message", "pmessage"):
                yield reply[-2], reply[-1]

    def line(self, length_min=0):
        while (end := self.buffer.find(b"\r\n", length_min)) < 0:
            received = self.socket.recv(1 << 16)
            if not received:
                raise ConnectionError(f"port {self.port} closed the connection")
            self.buffer += received
        line, self.buffer = self.buffer[:end], self.buffer[end + 2 :]
        return line.decode()

    def read(self):
        line = self.line()
        kind, rest = line[0], line[1:]
        if line in ("_", "$-1", "*-1"):
            return None
        if kind == "$":
            return self.line(int(rest))
        if kind == "=":
            return Verbatim(self.line(int(rest)).removeprefix("txt:"))
        if kind == "%":
            return {self.read(): self.read() for _ in range(int(rest))}
        if kind in "*~>":
            return (Push if kind == ">" else list)(self.read() for _ in range(int(rest)))
        return {"+": Status, "-": ErrorReply, ":": int}[kind](rest)
