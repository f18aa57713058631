"""Grows the state beside a value, ends its use, and checks that `MEMORY USAGE` falls again."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from .meter import Command
from .runner import Side
from .values import ORIGINAL, consumers, groups, member, messages, stream_start

# What may stay: this share of the growth, and the records that the first use adds.
KEPT_SHARE = 0.01
KEPT_BYTES = 512
# Longer than the state lives, and than its reaping takes.
TIMEOUT_S = 60
POLL_S = 0.1

Commands = Callable[[int], Iterable[Command]]


@dataclass(frozen=True)
class State:
    kind: str
    name: str
    grow: Commands
    # Without commands, the state must go by itself.
    release: Commands = lambda _: []


def for_members(*head: bytes) -> Commands:
    return lambda size: ([*head, member(number)] for number in range(size))


def backlog(size: int) -> Iterable[Command]:
    """Pending entries that the stream no longer has."""
    for number in range(size):
        yield [b"XADD", ORIGINAL, b"MAXLEN", b"1", b"%d-2" % number, b"f", b"v"]
        yield [b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", ORIGINAL, b">"]


def acknowledgements(size: int) -> Iterable[Command]:
    return ([b"XACK", ORIGINAL, b"g", b"%d-2" % number] for number in range(size))


def without_consumers(size: int) -> list[Command]:
    return [*for_members(b"XGROUP", b"DELCONSUMER", ORIGINAL, b"g")(size), [b"XTRIM", ORIGINAL, b"MAXLEN", b"1"]]


STATES = [
    State("stream", "pending entries, after XACK", backlog, acknowledgements),
    State("stream-groups", "groups, after XGROUP DESTROY", groups, for_members(b"XGROUP", b"DESTROY", ORIGINAL)),
    State("stream-consumers", "consumers, after XGROUP DELCONSUMER", consumers, without_consumers),
    State("stream-producers", "producers, after IDMP-DURATION", lambda size: messages(size, 1, duration_s=5)),
    State("stream-messages", "messages, after IDMP-DURATION", lambda size: messages(size, 10_000, duration_s=5)),
]


@dataclass(frozen=True)
class Footprint:
    state: State
    before: int
    grown: int
    after: int

    def is_freed(self) -> bool:
        return self.after <= self.before + KEPT_BYTES + KEPT_SHARE * (self.grown - self.before)


def measure(side: Side, state: State, size: int) -> Footprint:
    def usage() -> int:
        return int(side.meter.ask(b"MEMORY", b"USAGE", ORIGINAL))

    side.value = None
    side.run([[b"DEL", ORIGINAL], *stream_start()])
    before = usage()
    side.run(list(state.grow(size)))
    grown = usage()
    side.run(list(state.release(size)))
    deadline = time.monotonic() + TIMEOUT_S
    while not (footprint := Footprint(state, before, grown, usage())).is_freed() and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return footprint


def table(footprints: list[Footprint]) -> str:
    rows = [f"| {'' if it.is_freed() else 'LEAKS'} | {it.before:,} | {it.grown:,} | {it.after:,} | {it.state.name} |" for it in footprints]
    return "\n".join(["| marks | bytes before | grown | after | state |", "| --- | --- | --- | --- | --- |", *rows]) if rows else ""
