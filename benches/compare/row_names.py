"""What --rows accepts: the name or number of a row, a range of numbers, or a suite."""

from argparse import ArgumentTypeError

NAMES = {
    1: "grpc", 2: "smart-client", 3: "wal", 4: "get", 5: "set", 6: "pipelined-get", 7: "pipelined-set",
    8: "reads-under-writes", 9: "open-loop", 10: "hot-key", 11: "failover", 12: "scale", 13: "idle-cpu",
    14: "large-values", 15: "snapshot", 16: "full-shards", 17: "throughput", 18: "latency", 19: "key-memory",
    20: "size-shift", 21: "many-keys", 22: "plain", 23: "leader-kill", 24: "ttl-memory", 25: "nodes", 26: "serial-share",
    27: "commands", 28: "modules",
}
GROUPS = {
    "valkey": [17, 18, 19, 22, 23],
    "compare": [1, 2, 4, 5, 6, 7, 13, 14],
    "long": [3, 8, 9, 10, 11, 12, 15, 16],
    "growth": [20, 21, 24],
    "nodes": [25],
    "serial-share": [26],
    "commands": [27],
    "modules": [28],
}
SUITES = GROUPS | {"compare": GROUPS["valkey"] + GROUPS["compare"] + GROUPS["growth"]}
# These repeat by --fills, and no load generator runs.
FILLED_ONLY = {19, 20, 24}
CHOICES = f"suites ({', '.join(SUITES)}), rows ({', '.join(NAMES.values())}), or their numbers such as 1,4-7"


def parse(text: str) -> list[int]:
    named = SUITES | {name: [number] for number, name in NAMES.items()}
    chosen: set[int] = set()
    for part in map(str.strip, text.lower().split(",")):
        first, _, last = part.partition("-")
        last = last or first
        if part in named:
            chosen.update(named[part])
        elif first.isdecimal() and last.isdecimal() and 1 <= int(first) <= int(last) <= len(NAMES):
            chosen.update(range(int(first), int(last) + 1))
        else:
            raise ArgumentTypeError(f"no row {part!r}; give {CHOICES}")
    return sorted(chosen)
