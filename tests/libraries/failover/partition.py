"""Relays the connections between nodes, so that one node can be cut off while its clients still reach it.

A cut link is silent, as in a network that drops packets. Linux's /proc tells which node has opened a connection.
"""

import os
import socket
import threading
from contextlib import suppress
from pathlib import Path

from .wire import HOST


def background(call, *arguments):
    threading.Thread(target=call, args=arguments, daemon=True).start()


class PeerRelay:
    def __init__(self, nodes, ports):
        self.nodes, self.listeners = nodes, {}
        self.port = {node: next(ports) for node in nodes}
        self.connected = {node: threading.Event() for node in nodes}

    def open(self, node):
        self.listeners[node] = socket.create_server((HOST, self.port[node]))
        self.connected[node].set()
        background(self.accept, self.listeners[node], node)

    def close(self, node):
        """The port of a dead node refuses connections."""
        if listener := self.listeners.pop(node, None):
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def accept(self, listener, node):
        with suppress(OSError):
            while True:
                background(self.relay, listener.accept()[0], node)

    def caller(self, connection):
        ends = [f"{port:04X}" for _, port in (connection.getpeername(), connection.getsockname())]
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        names = {f"socket:[{row[9]}]" for row in rows if [row[1][-4:], row[2][-4:]] == ends}
        for node in self.nodes:
            process = node.process
            for descriptor in Path(f"/proc/{process.pid}/fd").iterdir() if process else []:
                with suppress(FileNotFoundError):
                    if os.readlink(descriptor) in names:
                        return node
        raise ConnectionError("the caller has closed the connection")

    def relay(self, near, node):
        # The nodes see each failure as a closed connection.
        with suppress(OSError), near, socket.create_connection((HOST, node.port["peer"])) as far:
            ends = (self.caller(near), node)
            background(self.copy, far, near, ends)
            self.copy(near, far, ends)

    def copy(self, source, sink, ends):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.await_link(ends)
                sink.sendall(data)
        self.await_link(ends)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def await_link(self, ends):
        for node in ends:
            self.connected[node].wait()
