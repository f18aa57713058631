"""The kinds of values, and how to build one of a size. The size counts elements, or 100 bytes of a string."""

import hashlib
import json
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import islice

from .meter import Command

# The value that the cases get copies of. All keys with its hash tag are in one shard.
ORIGINAL = b"{v}original"
# The other keys of the keyspace are in database 0 too. This one has a key in every shard.
OTHER_DATABASE = b"9"
STRING_ELEMENT_BYTES = 100
# Below the default of limits.script_size_max.
SCRIPT_BYTES_MAX = 250_000
# The number of elements in one command of a case.
MANY = 100


def member(number: int) -> bytes:
    return b"m%06d" % number


def batched(head: Command, elements: Iterable[Command]) -> Iterator[Command]:
    rest = iter(elements)
    while batch := list(islice(rest, 500)):
        yield [*head, *(word for element in batch for word in element)]


@cache
def text(size: int) -> bytes:
    """It has no line break, which could pass for the start of an error."""
    return random.Random(size).randbytes(size * STRING_ELEMENT_BYTES // 2).hex().encode()


def script(size: int) -> bytes:
    return b"return 1 --" + text(size)[: min(2 * size, SCRIPT_BYTES_MAX)]


def library(size: int) -> bytes:
    function = b"redis.register_function{function_name='one', callback=function() return 1 end, flags={'no-writes'}}"
    return b"#!lua name=costs\n" + function + script(size).removeprefix(b"return 1")


def document(size: int) -> bytes:
    members = {member(number).decode(): number for number in range(size)}
    return json.dumps({"array": list(range(size)), "object": members, "text": "t" * size, "number": 1, "flag": True}).encode()


def point(number: int) -> list[bytes]:
    """On a grid of about 1 km, so a search finds as many points at every size."""
    strip, rest = divmod(number, 10_000)
    row, column = divmod(rest, 10)
    return [b"%.2f" % (strip + column / 100), b"%.2f" % (row / 100)]


def hashes(size: int) -> Iterator[Command]:
    return batched([b"HSET", ORIGINAL], ([member(number), b"1000000"] for number in range(size)))


def expiring_hashes(size: int) -> Iterator[Command]:
    yield from hashes(size)
    for _, *fields in batched([b""], ([member(number)] for number in range(size))):
        yield [b"HEXPIRE", ORIGINAL, b"9000", b"FIELDS", b"%d" % len(fields), *fields]


def streams(size: int) -> Iterator[Command]:
    """Consumer `c` of group `g` has all entries pending. Group `new` has read none."""
    yield from ([b"XADD", ORIGINAL, b"%d-1" % number, b"f", b"v"] for number in range(size))
    yield from ([b"XGROUP", b"CREATE", ORIGINAL, group, b"0"] for group in (b"g", b"new"))
    yield from [[b"XREADGROUP", b"GROUP", b"g", b"c", b"COUNT", b"5000", b"STREAMS", ORIGINAL, b">"]] * (size // 5000 + 1)


def stream_start() -> list[Command]:
    """One entry, and the group `g`, which has read it."""
    return [[b"XADD", ORIGINAL, b"0-1", b"f", b"v"], [b"XGROUP", b"CREATE", ORIGINAL, b"g", b"$"]]


def groups(size: int) -> Iterator[Command]:
    """They have read every entry that will ever come."""
    return ([b"XGROUP", b"CREATE", ORIGINAL, member(number), b"9000000000000000"] for number in range(size))


def consumers(size: int) -> Iterator[Command]:
    """Each has one pending entry."""
    for number in range(size):
        yield [b"XADD", ORIGINAL, b"%d-2" % number, b"f", b"v"]
        yield [b"XREADGROUP", b"GROUP", b"g", member(number), b"STREAMS", ORIGINAL, b">"]


def messages(size: int, per_producer: int, duration_s: int = 86_400) -> Iterator[Command]:
    """The stream keeps one entry."""
    yield [b"XCFGSET", ORIGINAL, b"IDMP-DURATION", b"%d" % duration_s, b"IDMP-MAXSIZE", b"10000"]
    for number in range(size):
        yield [b"XADD", ORIGINAL, b"MAXLEN", b"1", b"IDMP", member(number // per_producer), member(number), b"*", b"f", b"v"]


def filters(size: int) -> Iterator[Command]:
    yield [b"BF.RESERVE", ORIGINAL, b"0.01", b"%d" % (100 * size)]
    yield from batched([b"BF.MADD", ORIGINAL], ([member(number)] for number in range(size)))


def scripts(size: int) -> list[Command]:
    return [[b"SCRIPT", b"LOAD", script(size)], [b"FUNCTION", b"LOAD", b"REPLACE", library(size)]]


def keyspace(first: int, end: int) -> Iterator[Command]:
    yield from batched([b"MSET"], ([b"key:%d" % number, b"1"] for number in range(first, end)))
    yield from ([b"SELECT", OTHER_DATABASE], [b"MSET", *(b"%d" % (number // 2) for number in range(100))], [b"SELECT", b"0"])


def words(size: int) -> dict[str, Callable[[], Command]]:
    """What `@name` in a case stands for."""
    many = [number * size // MANY for number in range(MANY)]
    return {
        "members": lambda: [member(number) for number in many],
        "integers": lambda: [b"%d" % number for number in many],
        "pairs": lambda: [word for number in many for word in (member(number), b"2000000")],
        "scored": lambda: [word for number in many for word in (b"%d" % number, member(number))],
        "text": lambda: [text(size)],
        "document": lambda: [document(size)],
        "script": lambda: [script(size)],
        "sha": lambda: [hashlib.sha1(script(size)).hexdigest().encode()],
        "library": lambda: [library(size)],
    }


@dataclass(frozen=True)
class Kind:
    build: Callable[[int], Iterable[Command]]
    # Sizes just below those at which raftcache stores the value in another way. They leave room for the cases' additions.
    thresholds: tuple[int, ...] = ()
    # Without a value, the cases work on the keyspace.
    has_value: bool = True

    def with_thresholds(self, sizes: list[int]) -> list[int]:
        """A threshold replaces a size just below it."""
        return [*self.thresholds, *(size for size in sizes if not any(size <= other <= 1.25 * size for other in self.thresholds))]


def each(command: bytes, element: Callable[[int], Command]) -> Callable[[int], Iterable[Command]]:
    return lambda size: batched([command, ORIGINAL], map(element, range(size)))


KINDS = {
    # A packed entry of 512 bytes, the 4 KiB that an edit copies, and a chunk of 16 KiB. The size 10,000 is just below 1 MiB.
    "string": Kind(lambda size: [[b"SET", ORIGINAL, text(size)]], (4, 40, 160)),
    "hash": Kind(hashes, (480,)),
    "expiring-hash": Kind(expiring_hashes),
    "list": Kind(each(b"RPUSH", lambda number: [member(number)]), (120,)),
    # Every second element is `x`.
    "repeating-list": Kind(each(b"RPUSH", lambda number: [member(number) if number % 2 else b"x"]), (120,)),
    "set": Kind(each(b"SADD", lambda number: [member(number)]), (480,)),
    "integer-set": Kind(each(b"SADD", lambda number: [b"%d" % number]), (480,)),
    "sorted-set": Kind(each(b"ZADD", lambda number: [b"%d" % number, member(number)]), (120,)),
    "geo": Kind(each(b"GEOADD", lambda number: [*point(number), member(number)]), (120,)),
    # The sparse form has 3,000 bytes at most.
    "hyperloglog": Kind(each(b"PFADD", lambda number: [member(number)]), (1500,)),
    "stream": Kind(streams),
    # The size counts what a stream has beside its entries.
    "stream-groups": Kind(lambda size: [*stream_start(), *groups(size)]),
    "stream-consumers": Kind(lambda size: [*stream_start(), *consumers(size)]),
    "stream-producers": Kind(lambda size: [*stream_start(), *messages(size, 1)]),
    "stream-messages": Kind(lambda size: [*stream_start(), *messages(size, 10_000)]),
    # One record, and packed records of 8 KiB.
    "json": Kind(lambda size: [[b"JSON.SET", ORIGINAL, b"$", document(size)]], (110, 280)),
    # Packed records of 1 KiB.
    "bloom": Kind(filters, (5,)),
    "script": Kind(scripts, has_value=False),
    "keyspace": Kind(lambda _: [], has_value=False),
}
