"""The workload `counter` through redis-py; redis_py.rs starts it. Prints lines of a history."""

import json
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

# Above the numbers of all other processes.
FIRST_PROCESS = 100_000

name, began_us, deadline_s, *addresses = sys.argv[1:]
keys = [f"{name}:redis-py:{number}" for number in range(6)]
# Behind the run's clock by the time that Python took to start. No verdict depends on it: nobody else has these keys.
zero_us = time.monotonic_ns() // 1000 - int(began_us)
ended = threading.Event()
printing = threading.Lock()


def now_us():
    return time.monotonic_ns() // 1000 - zero_us


def ask(client, op, key):
    try:
        answer = client.incr(key) if op == "increment" else client.get(key)
        return {"ok": None if answer is None else int(answer)}
    except redis.RedisError as error:
        refused = isinstance(error, redis.ResponseError) and not str(error).startswith("UNKNOWN")
        return {"rejected" if refused or op == "read" else "unknown": f"redis-py {type(error).__name__}"}


def work(process, address):
    host, port = address.rsplit(":", 1)
    # By default redis-py sends again what got no answer, and an increment would count twice.
    client = redis.Redis(host, int(port), socket_timeout=float(deadline_s), retry=Retry(NoBackoff(), 0))

    def step(op, key):
        line = dict(process=process, workload="counter", key=key, op=op, protocol="resp", node=address)
        line.update(call_us=now_us(), result=ask(client, op, key), return_us=now_us())
        with printing:
            print(json.dumps(line))

    while not ended.wait(random.uniform(0, 0.2)):
        step(random.choice(["increment", "increment", "read"]), random.choice(keys))
    for key in keys:
        step("read", key)


with ThreadPoolExecutor(len(addresses)) as pool:
    clients = [pool.submit(work, *client) for client in enumerate(addresses, FIRST_PROCESS)]
    try:
        sys.stdin.read()
    finally:
        ended.set()
    for client in clients:
        client.result()
