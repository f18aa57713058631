"""Keeps clients writing during an event, and then compares what they were told with what is stored."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from servers import CLUSTER
from tally import Tally

from benches.local_cluster import PATIENCE_S

REMOVE_EVERY = 4
POLL_S = 0.05
SERIAL = itertools.count()


class Writer(threading.Thread):
    """Adds each token once, and removes some. It never retries: a library may."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.tally = client, Tally(client.name, follows_redirects=client.mode == CLUSTER)
        # By token, whether it must be stored.
        self.added, self.removed = {}, set()
        # The tokens that were under way while the client's node failed.
        self.is_failing, self.in_doubt = False, set()
        # The tally leaves out the part of a wait that lies before this time.
        self.timed_from, self.whole_wait_s = 0, 0
        self.stopping, self.succeeded, self.turn = threading.Event(), threading.Event(), threading.Lock()

    def attempt(self, action, token):
        started = time.monotonic()
        try:
            action(token)
        except Exception as error:  # noqa: BLE001 - the application would see any exception
            self.tally.fail(error)
            return False
        finally:
            self.whole_wait_s = max(self.whole_wait_s, time.monotonic() - started)
            self.tally.waited(time.monotonic() - max(started, self.timed_from))
        self.tally.acknowledged += 1
        self.succeeded.set()
        return True

    def run(self):
        while not self.stopping.is_set():
            with self.turn:
                token = f"{self.client.prefix}{next(SERIAL)}"
                self.added[token] = self.attempt(self.client.add, token)
                if self.is_failing:
                    self.in_doubt.add(token)
                if self.client.runs_jobs:
                    self.await_job(token)
                # A write that the client gave up is the likeliest to return.
                elif not self.added[token] or len(self.added) % REMOVE_EVERY == 0:
                    self.added[token] = False
                    if self.attempt(self.client.remove, token):
                        self.removed.add(token)
            self.stopping.wait(self.client.pause_s)

    def await_worker(self, condition):
        """Gives up without an error: `check` counts the consequences."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and not self.client.has_exited() and not condition():
            time.sleep(POLL_S)

    def await_job(self, token):
        """One job at a time, so that a slow machine builds no backlog."""
        started = time.monotonic()
        self.await_worker(lambda: not self.added[token] or any(self.client.counts([token])))
        self.tally.waited(time.monotonic() - started)

    def check(self):
        client, tally = self.client, self.tally
        self.join(2 * PATIENCE_S)
        assert not self.is_alive(), f"{client.name} hangs"
        tally.exited = int(client.has_exited())
        for text in client.logged_refusals():
            tally.fail(text)
        for (token, is_due), count in zip(self.added.items(), client.counts(list(self.added)), strict=True):
            tally.compare(is_due, count)
            tally.resent += count > 1 and client.resends and token in self.in_doubt
            tally.returned += token in self.removed and count > 0
        if client.runs_jobs:
            tally.lost_jobs, tally.lost = tally.lost, 0


class Traffic:
    """A context manager. Every client has a write acknowledged before the body, and another after it."""

    def __init__(self, clients, tallies):
        self.writers, self.tallies = [Writer(client) for client in clients], tallies
        tallies += [writer.tally for writer in self.writers]

    def __enter__(self):
        for writer in self.writers:
            writer.start()
        self.await_success()
        return self

    def __exit__(self, failure, *_):
        if not failure:
            self.await_progress()
        for writer in self.writers:
            writer.stopping.set()
        if not failure:
            with ThreadPoolExecutor(len(self.writers)) as pool:
                list(pool.map(Writer.check, self.writers))

    def compare_waits(self, after_s=0):
        """The clients are bystanders, which may not wait much longer than on the control."""
        for writer in self.writers:
            if after_s:
                writer.timed_from, writer.tally.longest_s = time.monotonic() + after_s, 0
            writer.tally.kind = (writer.client.library, writer.client.mode)

    def await_progress(self, but=()):
        for writer in self.writers:
            writer.succeeded.clear()
        self.await_success(but)

    def await_success(self, but=()):
        deadline = time.monotonic() + 2 * PATIENCE_S
        for writer in self.writers:
            if writer not in but and not writer.client.has_exited() and not writer.succeeded.wait(deadline - time.monotonic()):
                writer.tally.fail("the client makes no progress")

    @contextmanager
    def failing(self, writers):
        """The node of `writers` fails without warning. They may time out, lose connections and send commands again."""
        for writer in writers:
            writer.tally.may_close = writer.tally.may_time_out = writer.is_failing = True
        yield
        self.await_progress()
        for writer in writers:
            writer.is_failing = False

    @contextmanager
    def losing(self, node):
        """Allows closed connections for the clients of `node`.

        Its workers are idle meanwhile. With any server, a worker may drop its job or exit if it loses its connection in the job.
        """
        affected = [writer for writer in self.writers if node in writer.client.nodes]
        producers = [writer for writer in affected if writer.client.runs_jobs]
        for writer in affected:
            writer.tally.may_close = True
        with ExitStack() as stack:
            for writer in producers:
                assert writer.turn.acquire(timeout=2 * PATIENCE_S), f"{writer.client.name} hangs"
                stack.callback(writer.turn.release)
            for writer in producers:
                writer.await_worker(writer.client.is_idle)
            yield
        self.await_progress()
