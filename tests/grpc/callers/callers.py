"""100 callers and a watch on the example in Python, until standard input ends. The watch goes on until the kill.

Each write adds 1 to a key with the prefix that the argument gives. Five callers share a key. The lines are `wrote KEY VALUE`,
`event KEY VALUE`, `turn CALLER`, `error TEXT`, and `stopped` once all callers have ended.
"""

import contextlib
import itertools
import logging
import os
import sys
import threading

import cache_pb2 as pb
from cache_aside import cached
from compare_and_set import update
from connect import connect, once
from fenced_lock import locked, set_fenced
from watch import watch

CALLERS = 100
cache, prefix, stop = connect(), sys.argv[1], threading.Event()


def say(line):
    # One system call, so that the lines of threads do not mix.
    os.write(1, f"{line}\n".encode())


def plus_one(value):
    return str(int(value or 0) + 1)


def fill(key):
    """A load fails, a delete overtakes the second, and the third is stored. Or another caller comes first."""

    def fail():
        raise LookupError

    def overtaken():
        cache.Delete(pb.DeleteRequest(key=key), metadata=once())
        return key

    with contextlib.suppress(LookupError):
        assert cached(cache, key, fail) == key
    assert cached(cache, key, overtaken) == key
    assert cached(cache, key, lambda: key) == key


def call(caller, turn):
    key = f"{prefix}{caller % 10}-{caller // 50}"
    match caller % 10:
        case 0:

            def change(value):
                # Compare-and-set is not fair, so a lost round counts too.
                say(f"turn {caller}")
                return plus_one(value)

            say(f"wrote {key} {update(cache, key, change)}")
        case 1:
            with locked(cache, f"shop:lock:{key}") as fence:
                value = plus_one(cache.Get(pb.GetRequest(key=key)).value)
                if set_fenced(cache, fence, key, value):
                    say(f"wrote {key} {value}")
        case 2:
            fill(f"shop:page:{prefix}{turn}")
        case _:
            say(f"wrote {key} {cache.Increment(pb.IncrementRequest(key=key, delta=1), metadata=once()).value}")


def work(caller):
    for turn in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        try:
            call(caller, turn)
        except Exception as error:  # noqa: BLE001
            say(f"error caller {caller}: {str(error)!r}")
        say(f"turn {caller}")


def report(changes):
    try:
        for response in changes:
            if response.HasField("resync"):
                say(f"error resync {response.resync.reason}")
            for event in response.events:
                say(f"event {event.key} {event.value}")
    except Exception as error:  # noqa: BLE001
        say(f"error watch {str(error)!r}")


# A failed Fill is only logged.
logging.basicConfig(stream=sys.stdout, format="error %(message)s")
changes = watch(cache, prefix)
next(changes)
threading.Thread(target=report, args=[changes]).start()
threads = [threading.Thread(target=work, args=[caller]) for caller in range(CALLERS)]
for thread in threads:
    thread.start()
sys.stdin.read()
stop.set()
for thread in threads:
    thread.join()
say("stopped")
