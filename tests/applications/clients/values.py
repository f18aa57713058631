"""redis-py clients that read or write a value of one size before each token."""

import itertools
import random

from servers import PLAIN

from .base import Failure
from .counters import RedisPy


class Sized(RedisPy):
    """Its keys are in turn at its own node and at another."""

    pause_s = 0.2

    def __init__(self, servers, mode=PLAIN, node=None, *, size_bytes):
        self.library = f"{self.command} {size_bytes:,} B"
        super().__init__(servers, mode, node)
        self.value = random.randbytes(size_bytes)

    def start(self):
        super().start()
        keys = [f"{{{tag}}}{self.directory.name}" for tag in self.servers.near_and_far_keys()]
        for key in keys:
            self.client.set(key, self.value)
        self.keys = itertools.cycle(keys)


class Getter(Sized):
    command = "GET"

    def add(self, token):
        if self.client.get(next(self.keys)) != self.value:
            raise Failure("GET returns another value than was set")
        super().add(token)


class NewcomerGetter(Getter):
    """The server knows nothing of its pace, because each GET has a new connection."""

    command = "new GET"

    def add(self, token):
        self.client.connection_pool.disconnect()
        super().add(token)


class Setter(Sized):
    command = "SET"

    def add(self, token):
        self.client.set(next(self.keys), self.value)
        super().add(token)
