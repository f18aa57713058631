"""What one client saw during one event, and the verdict on it."""

import math
import re
from collections import Counter
from dataclasses import dataclass, field

# Redis gives MOVED, ASK, NOSCRIPT and LOADING too.
REFUSAL = re.compile(r"\b(TRYAGAIN|CLUSTERDOWN|UNKNOWN|OOM|ERR|READONLY|EXECABORT|BUSY|TryAgainError|ClusterDownError|ResponseError)\b.*")
# The libraries' words for a server that is away. Any other failure counts as an error reply.
DISCONNECTION = re.compile(
    r"Connect(ion)?\w*Error|BrokenPipe|broken pipe|[Cc]onnection (refused|reset|lost|closed)|ECONN|EPIPE|\bEOF\b|Socket closed"
    r"|read error on connection|socket error on read socket|went away|Error processing response from Redis node|No master found"
    r"|LOADING|BusyLoadingError"
)
# go-redis reports a redirect that comes in its last attempt, after it has spent the others on a dead node. It does so on Valkey
# Cluster too.
REDIRECT = re.compile(r"\bMOVED \d+ ")
TIMEOUT = re.compile(r"TimeoutError|i/o timeout")


@dataclass
class Tally:
    client: str
    follows_redirects: bool = False
    # Whether the client's own node stops, and so closes connections.
    may_close: bool = False
    # Whether its own node fails. A client that times out closes its connection.
    may_time_out: bool = False
    # Whether the fault is within the window in which an abandoned write may run late.
    may_return: bool = False
    wait_max_s: float = math.inf
    # For a bystander, its library and mode. The clients of that kind on the control set its `wait_max_s`.
    kind: tuple | None = None
    acknowledged: int = 0
    errors: Counter = field(default_factory=Counter)
    closed: Counter = field(default_factory=Counter)
    exited: int = 0
    lost: int = 0
    doubled: int = 0
    # The doubled writes that a library may have sent again, because its node failed.
    resent: int = 0
    returned: int = 0
    lost_jobs: int = 0
    longest_s: float = 0

    def fail(self, failure, count=1):
        """Counts an exception or a text. Texts that differ only in numbers count as one."""
        text = failure if isinstance(failure, str) else f"{type(failure).__name__}: {failure}"
        gave_up = self.may_time_out and (TIMEOUT.search(text) or (self.follows_redirects and REDIRECT.search(text)))
        is_closed = (DISCONNECTION.search(text) or gave_up) and not REFUSAL.search(text)
        (self.closed if is_closed else self.errors)[re.sub(r"\d+", "N", " ".join(text.split()))[:240]] += count

    def waited(self, seconds):
        self.longest_s = max(self.longest_s, seconds)

    def compare(self, is_acknowledged, times_applied):
        """A write that failed may have been applied, but only once."""
        self.lost += is_acknowledged and times_applied == 0
        self.doubled += times_applied > 1

    def unexpected(self):
        return self.errors if self.may_close else self.errors + self.closed

    def is_late(self):
        return self.longest_s > self.wait_max_s

    def passes(self):
        damage = self.exited + self.lost + self.doubled - self.resent + self.lost_jobs + (0 if self.may_return else self.returned)
        return self.acknowledged > 0 and not damage and not self.unexpected() and not self.is_late()
