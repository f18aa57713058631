"""Prints the table, a line for each client and event, and remembers what failed."""

import math
import time
import traceback
from contextlib import contextmanager

from programs import Unavailable

COLUMNS = ("answered", "errors", "closed", "exited", "lost", "doubled", "returned", "lost jobs", "longest wait", "limit")
# A bystander may wait so many times as long as on the control, and always so many seconds.
CONTROL_FACTOR, WAIT_ALLOWED_S = 3, 1


def print_line(verdict, server, event, client, cells):
    figures = "".join(f"{cell:>{max(len(title), 7) + 1}}" for cell, title in zip(cells, COLUMNS, strict=True))
    print(f"{verdict:7}{server:10}{event:16}{client:26}{figures}")


def note(text):
    print(f"{'':9}{text}")


class Report:
    def __init__(self):
        self.failures = []
        # By event and kind of bystander, the longest wait on the control.
        self.control_waits_s = {}
        print_line("", "server", "event", "client", COLUMNS)

    @contextmanager
    def guard(self, name):
        """Lets the run go on after a part that cannot finish."""
        try:
            yield
        except Unavailable as reason:
            print(f"skipped: {name} ({reason})")
        except Exception:  # noqa: BLE001 - any exception is the part's verdict
            self.failures.append(name)
            print(f"FAILED {name}\n{traceback.format_exc()}")

    @contextmanager
    def event(self, servers, name):
        """Yields a list for the tallies."""
        tallies, started = [], time.monotonic()
        with self.guard(f"{servers.label}, {name}"):
            try:
                yield tallies
            except Unavailable:
                tallies.clear()
                raise
            finally:
                for tally in tallies:
                    if tally.kind:
                        self.compare_wait(servers, (name, tally.kind), tally)
                    self.add(servers.label, name, tally)
            note(f"{name}: {time.monotonic() - started:.1f} s; peak RSS of the nodes in MiB: {servers.peaks_mib()}")

    def compare_wait(self, servers, key, tally):
        """The control runs first. Without it, a wait has no limit."""
        if servers.is_control:
            self.control_waits_s[key] = max(self.control_waits_s.get(key, 0), tally.longest_s)
        elif key in self.control_waits_s:
            tally.wait_max_s = max(CONTROL_FACTOR * self.control_waits_s[key], WAIT_ALLOWED_S)

    def add(self, server, event, tally):
        cells = [tally.acknowledged, tally.errors.total(), tally.closed.total(), tally.exited]
        cells += [tally.lost, tally.doubled, tally.returned, tally.lost_jobs, f"{tally.longest_s:.2f} s"]
        cells.append(f"{tally.wait_max_s:.2f} s" if math.isfinite(tally.wait_max_s) else "-")
        print_line("ok" if tally.passes() else "FAILED", server, event, tally.client, cells)
        if not tally.passes():
            self.failures.append(f"{server}, {event}, {tally.client}")
            for text, count in (tally.errors + tally.closed).most_common():
                note(f"{count} x {text}")
