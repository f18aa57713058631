"""What the clients have seen, collected from their threads."""

import threading
import time
from collections import Counter
from typing import TextIO

from tests.soak.levels import Check

STALL_MAX_S = 300
FAILURES_SHOWN = 10


class Tally:
    def __init__(self, events: TextIO) -> None:
        self.events = events
        self.lock = threading.Lock()
        self.started = time.monotonic()
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []
        # By client.
        self.steps: Counter[str] = Counter()
        self.last_step_s: dict[str, float] = {}
        self.stall_s: dict[str, float] = {}

    def now_s(self) -> float:
        return time.monotonic() - self.started

    def log(self, text: str) -> None:
        with self.lock:
            print(f"{time.strftime('%H:%M:%SZ', time.gmtime())}\t{self.now_s():.1f}\t{text}", file=self.events, flush=True)

    def count(self, name: str, amount: int = 1) -> None:
        with self.lock:
            self.counts[name] += amount

    def fail(self, text: str) -> None:
        self.log(f"FAILED {text}")
        with self.lock:
            self.failures.append(text)
            if len(self.failures) <= FAILURES_SHOWN:
                print(f"FAILED at {self.now_s():.0f} s: {text}", flush=True)

    def completed_step(self, client: str) -> None:
        with self.lock:
            self.steps[client] += 1
            self.stall_s[client] = self.longest_stall_s(client)
            self.last_step_s[client] = self.now_s()

    def longest_stall_s(self, client: str) -> float:
        return max(self.stall_s.get(client, 0), self.now_s() - self.last_step_s.get(client, 0))

    def progress(self, client: str, seconds: float) -> Check:
        """The client never stalled for long, and has completed a step after `seconds`."""
        stall_s = self.longest_stall_s(client)
        passed = stall_s <= STALL_MAX_S and self.last_step_s.get(client, 0) >= seconds
        return Check(passed, f"{client}: {self.steps[client]} steps, at most {stall_s:.0f} s apart")
