"""100 callers of each example work through faults of each node. The two languages share one run, which mostly waits."""

import subprocess
import threading
import time
import uuid
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager

import cache_pb2 as pb
import pytest
from cache_pb2_grpc import CacheServiceStub
from programs import EXAMPLES, build, login

from benches.local_cluster import PATIENCE_S

CALLERS = 100
# Two keys for each of the nine in ten callers that write.
KEYS = 18
# Above the time that gRPC for Go needs to leave a paused node, and the TTL of a lock whose holder waits there.
RECOVERY_S = 90


class Callers:
    """A process of tests/grpc/callers, and what it has printed."""

    def __init__(self, name, command, environment):
        self.name = name
        self.turns, self.errors, self.stopped = Counter(), [], False
        self.values = {"wrote": defaultdict(list), "event": defaultdict(list)}
        prefix = f"shop:{uuid.uuid4().hex}:"
        self.process = subprocess.Popen([*command, prefix], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    def read(self):
        for line in self.process.stdout:
            match line.split():
                case ["turn", caller]:
                    self.turns[int(caller)] += 1
                case ["wrote" | "event" as kind, key, value]:
                    self.values[kind][key].append(int(value))
                case ["stopped"]:
                    self.stopped = True
                case _:
                    self.errors.append(line)

    def count(self, kind):
        return sum(map(len, list(self.values[kind].values())))

    def close(self):
        self.process.kill()
        self.reader.join()
        self.process.wait()


def wait_for_progress(cluster, groups, turns=1):
    """Until each caller has ended so many turns, and each watch has reported as many writes as there were then."""
    goals = {(group, caller): group.turns[caller] + turns for group in groups for caller in range(CALLERS)}

    def have_progressed():
        late = [f"{group.name} {caller}" for (group, caller), goal in goals.items() if group.turns[caller] < goal]
        if late:
            raise TimeoutError(f"{late}, after the errors {[group.errors[:3] for group in groups]}")
        return True

    cluster.wait("a turn of each caller", have_progressed, RECOVERY_S)
    wait_for_watches(cluster, groups)


def wait_for_watches(cluster, groups):
    writes = {group: group.count("wrote") for group in groups}
    cluster.wait("the watches", lambda: all(group.errors or group.count("event") >= writes[group] for group in groups), RECOVERY_S)


def kill(_cluster, node):
    node.kill()


def pause(cluster, node):
    cluster.pause(node)


def stop(_cluster, node):
    node.terminate()


@contextmanager
def calling(examples, cluster):
    commands = {kind: example.callers() for kind, example in examples.items()}
    user, groups = login(cluster), {}
    with ExitStack() as stack:
        for kind, command in commands.items():
            groups[kind] = Callers(kind.language, command, examples[kind].environment | user)
            stack.callback(groups[kind].close)
        yield groups
        for group in groups.values():
            group.process.stdin.close()
        cluster.wait("the callers to stop", lambda: all(group.stopped for group in groups.values()), RECOVERY_S)
        wait_for_watches(cluster, groups.values())


@pytest.fixture(scope="module", params=[[kill], pytest.param([pause, stop, kill], marks=pytest.mark.long)], ids=["kills", "long"])
def groups(request, shared_secure_cluster, tmp_path_factory):
    """By example, its callers after the faults, or the reason to skip it."""
    cluster, examples, skipped = shared_secure_cluster, {}, {}
    for kind in EXAMPLES:
        try:
            examples[kind] = build(kind, tmp_path_factory)
        except pytest.skip.Exception as skip:
            skipped[kind] = skip
    with calling(examples, cluster) as groups:
        wait_for_progress(cluster, groups.values())
        for fault in request.param:
            for node in cluster.nodes:
                try:
                    fault(cluster, node)
                    began = time.monotonic()
                    # The second turn surely begins after the fault.
                    wait_for_progress(cluster, groups.values(), turns=2)
                    print(f"{fault.__name__} node {node.number}: all callers went on within {time.monotonic() - began:.1f} s")
                finally:
                    cluster.heal()
                wait_for_progress(cluster, groups.values())
    return groups | skipped


@pytest.fixture(params=EXAMPLES)
def group(request, groups):
    if isinstance(found := groups[request.param], pytest.skip.Exception):
        raise found
    return found


def test_no_call_fails(group):
    assert not group.errors, f"{len(group.errors)} errors:\n{''.join(group.errors[:10])}"


def test_every_write_applies_once(group, secure_cluster):
    print(f"{group.count('wrote')} writes")
    assert len(group.values["wrote"]) == KEYS
    with secure_cluster.channel() as channel:
        for key, values in group.values["wrote"].items():
            stored = int(CacheServiceStub(channel).Get(pb.GetRequest(key=key), timeout=PATIENCE_S).value)
            assert sorted(values) == list(range(1, stored + 1)), key


def test_the_watch_reports_every_write_once_and_in_order(group):
    assert len(group.values["event"]) == KEYS
    for key, values in group.values["wrote"].items():
        assert group.values["event"][key] == list(range(1, len(values) + 1)), key
