"""Takes a node's CPU profile, and reads its stacks from the format of pprof."""

import gzip
import io
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from http.client import OK, HTTPConnection
from typing import Any

# Field numbers of profile.proto.
SAMPLE, LOCATION, FUNCTION, STRING = 2, 4, 5, 6
ID, LOCATION_IDS, VALUES, LINE, NAME = 1, 1, 2, 4, 2
SYMBOLS_TIMEOUT_S = 60


def _varints(stream: io.BytesIO) -> Iterator[int]:
    number = shift = 0
    while byte := stream.read(1):
        number, shift = number | (byte[0] & 0x7F) << shift, shift + 7
        if byte[0] < 0x80:
            yield number
            number = shift = 0


def _fields(message: bytes) -> dict[int, list[Any]]:
    """A profile has only varints, and fields with a length."""
    stream = io.BytesIO(message)
    fields: dict[int, list[Any]] = defaultdict(list)
    numbers = _varints(stream)
    for tag in numbers:
        fields[tag >> 3].append(stream.read(next(numbers)) if tag & 7 else next(numbers))
    return fields


def stacks(port: int, seconds: int) -> Iterator[tuple[list[str], int]]:
    """The functions of each stack, callers first, and its samples."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=seconds + SYMBOLS_TIMEOUT_S)) as connection:
        connection.request("GET", f"/debug/pprof/profile?seconds={seconds}")
        response = connection.getresponse()
        if response.status != OK:
            raise RuntimeError(f"no CPU profile: {response.read().decode()}")
        profile = _fields(gzip.decompress(response.read()))
    functions = {each[ID][0]: profile[STRING][each[NAME][0]].decode() for each in map(_fields, profile[FUNCTION])}
    locations = map(_fields, profile[LOCATION])
    names = {each[ID][0]: functions[_fields(line)[ID][0]] for each in locations for line in each[LINE]}
    for sample in map(_fields, profile[SAMPLE]):
        ids, values = (list(_varints(io.BytesIO(b"".join(sample[field])))) for field in (LOCATION_IDS, VALUES))
        yield [names.get(location, "") for location in reversed(ids)], values[0]
