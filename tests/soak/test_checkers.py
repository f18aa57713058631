"""The checkers reject leaks and stale reads, and accept what a sound cluster does."""

import io
import unittest
from collections.abc import Callable, Iterator
from pathlib import Path

from benches.local_cluster import Node
from tests.libraries.failover.wire import ErrorReply
from tests.soak.client import Client, Rejected, Unknown, checked
from tests.soak.cluster import is_fatal
from tests.soak.levels import (
    JUDGED_S,
    Series,
    follows_data,
    is_purged,
    keeps_rising,
    levels_off,
    rewrites_are_bounded,
    stays_full,
)
from tests.soak.register import Violation
from tests.soak.tally import STALL_MAX_S, Tally


def hour(value: Callable[[int], float]) -> Series:
    return [(at_s, value(at_s)) for at_s in range(0, JUDGED_S, 5)]


def sawtooths(low: int, height: int, period_s: int, leak_an_hour: int = 0) -> Iterator[Series]:
    """One for each phase, after a warm-up of ten minutes."""
    for phase_s in range(0, period_s, 20):
        trend = hour(lambda at_s: low * min(at_s / 600, 1) + leak_an_hour * at_s / JUDGED_S)
        yield [(at_s, value + height * ((at_s + phase_s) % period_s) / period_s) for at_s, value in trend]


class Levels(unittest.TestCase):
    def test_a_sawtooth_passes_in_every_phase(self) -> None:
        for period_s in (130, 220, 480):
            for series in sawtooths(50, 128, period_s):
                self.assertTrue(levels_off("disk_mib", series, JUDGED_S).passed)
                self.assertTrue(is_purged(series, JUDGED_S).passed)
        for series in sawtooths(150, 48, 130):
            self.assertTrue(levels_off("memory_mib", series, JUDGED_S).passed)

    def test_a_leak_smaller_than_the_sawtooth_fails(self) -> None:
        for series in sawtooths(150, 48, 130, leak_an_hour=36):
            self.assertFalse(levels_off("memory_mib", series, JUDGED_S).passed)
        for series in sawtooths(80, 80, 220, leak_an_hour=64):
            self.assertFalse(levels_off("disk_mib", series, JUDGED_S).passed)

    def test_a_leak_of_one_for_each_kill_fails(self) -> None:
        for resource in ("files", "threads"):
            self.assertFalse(levels_off(resource, hour(lambda at_s: 60 + at_s // 200), JUDGED_S).passed)

    def test_rewrite_files_must_be_compacted(self) -> None:
        self.assertTrue(rewrites_are_bounded(hour(lambda at_s: at_s / 20 % 80)).passed)
        self.assertFalse(rewrites_are_bounded(hour(lambda at_s: at_s / 20)).passed)

    def test_missing_samples_fail(self) -> None:
        self.assertFalse(levels_off("files", hour(lambda _: 60)[:500], JUDGED_S).passed)

    def test_a_cluster_without_load_fails(self) -> None:
        flat = hour(lambda _: 20)
        self.assertFalse(is_purged(flat, JUDGED_S).passed)
        self.assertFalse(stays_full(flat, 32, JUDGED_S).passed)
        self.assertFalse(keeps_rising("evictions", hour(lambda at_s: min(at_s, 2000)), JUDGED_S).passed)


class Clients(unittest.TestCase):
    def setUp(self) -> None:
        self.node = Node(1, iter(()), Path(), listeners=())
        self.tally = Tally(io.StringIO())
        self.client = Client("test", [self.node], self.node, self.node, self.tally)

    def write(self, reply: object = "OK") -> str:
        with self.client.writing("key") as value, self.client.reaching(self.node):
            if isinstance(reply, OSError):
                raise reply
            checked(reply)
        return value

    def assert_only_last_is_stale(self, *reads: str | None) -> None:
        for value in reads[:-1]:
            self.client.observe("key", value)
        self.assertRaises(Violation, self.client.observe, "key", reads[-1])

    def test_an_overwritten_value_is_stale(self) -> None:
        old = self.write()
        self.write()
        self.assert_only_last_is_stale(old)

    def test_an_evicted_value_stays_absent(self) -> None:
        value = self.write()
        self.assert_only_last_is_stale(value, None, None, value)

    def test_a_rejected_write_never_applies(self) -> None:
        self.assertRaises(Rejected, self.write, ErrorReply("TRYAGAIN later"))
        self.assert_only_last_is_stale("1")

    def test_an_unknown_write_may_apply_late_but_once(self) -> None:
        self.assertRaises(Unknown, self.write, TimeoutError())
        self.assertRaises(Unknown, self.write, ErrorReply("UNKNOWN the leader changed"))
        self.assert_only_last_is_stale(self.write(), None, "2", "1", "1", "2")

    def test_other_errors_are_unexpected(self) -> None:
        for reply in (["OK", ErrorReply("OOM full")], ErrorReply("UNKNOWN internal error"), ConnectionResetError()):
            self.assertRaises(Violation, self.write, reply)

    def test_a_client_must_neither_stall_nor_end_early(self) -> None:
        self.tally.completed_step("test")
        self.assertTrue(self.tally.progress("test", 0).passed)
        self.assertFalse(self.tally.progress("test", JUDGED_S).passed)
        self.tally.started -= STALL_MAX_S + 1
        self.tally.completed_step("test")
        self.assertFalse(self.tally.progress("test", 0).passed)


class Drift(unittest.TestCase):
    def test_memory_must_follow_the_data(self) -> None:
        self.assertFalse(follows_data(341, 15).passed)
        self.assertFalse(follows_data(215, 100).passed)
        self.assertTrue(follows_data(214, 100).passed)


class Logs(unittest.TestCase):
    def test_a_mismatch_is_fatal_whatever_its_message(self) -> None:
        self.assertTrue(is_fatal('{"message":"reworded","mismatch":"Mismatch { index: 7 }"}'))

    def test_a_refusal_and_a_panic_need_no_field(self) -> None:
        self.assertTrue(is_fatal('{"error":"replica 2 differs from its leader at index 7"}'))
        self.assertTrue(is_fatal("thread 'main' panicked"))

    def test_other_lines_pass(self) -> None:
        for line in ('{"message":"mismatch"}', '{"message":"cut', "7", ""):
            self.assertFalse(is_fatal(line), line)
