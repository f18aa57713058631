"""Runs one case at one size, on raftcache and on a peer."""

import re
from dataclasses import dataclass, field
from itertools import count

from .cases import Case
from .meter import Command, Meter, Usage, Waits, pipeline
from .values import KINDS, ORIGINAL, STRING_ELEMENT_BYTES, keyspace, words

# Operations that share one round trip. Fewer do if they would take longer than `BATCH_CPU_S`.
BATCH_MAX = 200
BATCH_CPU_S = 0.004
# Operations in one script that each count up to 16 MiB against its work limit.
CHARGED_BATCH_MAX = 32
# Noise or a cold start can explain a lower cost, so such an operation is not judged by one attempt.
REPEATED_CPU_S_MAX = 0.02
SIZE_FACTOR = 10
# The operations take turns on so many copies that these have about this many elements together.
COPIED_ELEMENTS = 20_000
CONSUMED_COPIES_MAX = 16
# From this size on, a server may go on working after its reply, as it does to free a value.
LARGE_SIZE_MIN = 10_000
# A prime, so that the operations on one copy meet different elements all over it.
STRIDE = 37
NEW_KEY = "{v}new"
# Runs the commands in ARGV, each of which follows its length.
SCRIPT = b"local at = 1 while at <= #ARGV do local last = at + ARGV[at] redis.call(unpack(ARGV, at + 1, last)) at = last + 1 end"


@dataclass(frozen=True)
class Cost:
    """Of one operation. Its CPU time is the lowest of its batches, because noise only adds time."""

    cpu_s: float
    # The longest of all batches, so that a rare stall shows.
    waits: Waits
    # The CPU time of a batch of one, which includes the whole round trip.
    single_s: float
    # The size of the batch that `cpu_s` is from.
    operations: int

    def with_batch(self, batch: Usage, operations: int) -> "Cost":
        cpu_s, size = min((self.cpu_s, self.operations), (batch.cpu_s / operations, operations))
        return Cost(cpu_s, self.waits.longest(batch.waits), min(self.single_s, batch.cpu_s), size)


def as_format(line: str) -> str:
    return re.sub(r"<(\w+)>", r"{\1}", line.replace("{", "{{").replace("}", "}}")).replace("{member}", "m{i:06}")


def copy_key(number: int) -> bytes:
    return b"{v}%d" % number


@dataclass
class Side:
    """A server, and the value that it holds."""

    meter: Meter
    keys: int = 0
    value: tuple[str, int] | None = None
    # Whether the copies equal the original.
    has_copies: bool = False
    words: dict[str, Command] = field(default_factory=dict)

    def run(self, commands: list[Command]) -> None:
        for first in range(0, len(commands), 1000):
            self.meter.send(pipeline(commands[first : first + 1000]))

    def grow_keyspace(self, keys: int) -> None:
        if self.keys < keys:
            self.run(list(keyspace(self.keys, keys)))
            self.keys = keys


class Trial:
    """The operations of one case at one size."""

    def __init__(self, case: Case, size: int, far_key: str) -> None:
        self.case, self.size, self.far_key = case, size, far_key
        self.kind, self.consumes = KINDS[case.kind], "consumes" in case.notes
        self.copies = max(1, min(COPIED_ELEMENTS // size, BATCH_MAX)) if self.kind.has_value else 1
        self.is_large = size >= LARGE_SIZE_MIN
        self.numbers = count()

    def prepare(self, side: Side, writes: bool) -> None:
        side.grow_keyspace(self.size)
        scratch = [NEW_KEY.encode(), self.far_key.encode()]
        if side.value != (self.case.kind, self.size):
            side.run([[b"DEL", ORIGINAL, *scratch, *map(copy_key, range(BATCH_MAX))], *self.kind.build(self.size)])
            side.value, side.has_copies, side.words = (self.case.kind, self.size), False, {}
            side.meter.settle()
        copied = range(self.copies if self.kind.has_value and not side.has_copies and not self.consumes else 0)
        side.run([[b"DEL", *scratch], *([b"COPY", ORIGINAL, copy_key(number), b"REPLACE"] for number in copied)])
        if copied and self.is_large:
            side.meter.settle()
        side.has_copies = not writes

    def _renew(self, side: Side, operations: int) -> None:
        """Unlike COPY, RESTORE makes a value that shares no memory with the original."""
        if self.kind.has_value:
            [payload] = self._word(side, "payload")
            side.run([[b"RESTORE", copy_key(number), b"0", payload, b"REPLACE"] for number in range(operations)])
        else:
            side.grow_keyspace(self.size)
            side.keys = 0
        if self.is_large:
            side.meter.settle()
            # The first write after a long log entry pays for some of that entry.
            side.run([[b"DEL", NEW_KEY.encode()]])
            side.meter.settle()

    def _word(self, side: Side, name: str) -> Command:
        if name not in side.words:
            dump = (b"DUMP", ORIGINAL) if self.kind.has_value else (b"FUNCTION", b"DUMP")
            side.words[name] = [side.meter.ask(*dump)] if name == "payload" else words(self.size)[name]()
        return side.words[name]

    def _expanded(self, side: Side, word: bytes) -> Command:
        return self._word(side, word[1:].decode()) if word.startswith(b"@") else [word]

    def _lines(self, operations: int) -> list[str]:
        size, template, lines = self.size, as_format(self.case.line), []
        fixed = {"other": ORIGINAL.decode(), "new": NEW_KEY, "far": self.far_key, "n": size, "half": size // 2}
        fixed["under_half"] = size // 2 - 2
        for position in range(operations):
            number = next(self.numbers)
            j, copy = (0, position) if self.consumes else divmod(number, self.copies)
            i = (size // 2 + j * STRIDE) % size
            byte = STRING_ELEMENT_BYTES * i
            line = template.format(key=f"{{v}}{copy}", i=i, j=j, byte=byte, bit=8 * byte, last=size - j - 1, unique=number, **fixed)
            lines.extend(line.split("; "))
        return lines

    def _request(self, side: Side, lines: list[str], in_script: bool) -> bytes:
        commands: list[Command] = [line.encode().split() for line in lines]
        if "@" in self.case.line:
            commands = [[part for word in command for part in self._expanded(side, word)] for command in commands]
        if in_script:
            arguments = (word for command in commands for word in (b"%d" % len(command), *command))
            commands = [[b"EVAL", SCRIPT, b"1", ORIGINAL, *arguments]]
        return pipeline(commands)

    def measure(self, sides: list[Side], in_script: bool, is_pipelined: bool, earlier: list[Cost]) -> list[Cost]:
        """The cost on each side. All get the same batches, which grow from one operation until work outweighs the round trip.

        `earlier` has raftcache's costs at the smaller sizes.
        """
        operations_max = min(self.copies, CONSUMED_COPIES_MAX) if self.consumes else BATCH_MAX if is_pipelined else 1
        if in_script and self.is_large and "charged-whole" in self.case.notes:
            operations_max = min(operations_max, CHARGED_BATCH_MAX)
        operations = 1
        costs: list[Cost] = []
        while True:
            is_first = not costs
            usages = self._batch(sides, operations, in_script)
            costs = costs or [Cost(usage.cpu_s, usage.waits, usage.cpu_s, 1) for usage in usages]
            costs = [cost.with_batch(usage, operations) for cost, usage in zip(costs, usages, strict=True)]
            ours, dearest_s = costs[0], operations * max(cost.cpu_s for cost in costs)
            round_trip_s = min(cost.single_s for cost in [ours, *earlier])
            batch_s = max(BATCH_CPU_S, 3 * round_trip_s)
            if operations < operations_max and dearest_s < batch_s:
                # A guess of what one more operation adds.
                least_s = earlier[-1].cpu_s if is_first and earlier else dearest_s / operations / 8
                further_s = max((dearest_s - round_trip_s) / operations, least_s, 1e-9)
                operations = min(max(4 * operations, int(batch_s / further_s)), operations_max)
                operations = operations_max if 3 * operations > operations_max else operations
            elif not (is_first and self.is_cheap(ours, earlier)):
                return costs

    def is_cheap(self, cost: Cost, earlier: list[Cost]) -> bool:
        """Whether the case can be measured again at little cost, by this size or by the previous one."""
        expected_s = min([cost.cpu_s, *(SIZE_FACTOR * previous.cpu_s for previous in earlier[-1:])])
        return expected_s < REPEATED_CPU_S_MAX and not (self.consumes and self.copies == 1 and self.is_large)

    def _batch(self, sides: list[Side], operations: int, in_script: bool) -> list[Usage]:
        lines, request, usages = self._lines(operations), b"", []
        for side in sides:
            if not request or "@payload" in self.case.line:
                request = self._request(side, lines, in_script)
            if self.consumes:
                self._renew(side, operations)
            usages.append(side.meter.measure(request, with_background=self.consumes and self.is_large))
        return usages
