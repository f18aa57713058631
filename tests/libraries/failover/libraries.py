"""The Sentinel clients that run unchanged.

Like a replay, each has `start`, which makes a new client, and `work`, which reads the keys and returns the port of its server.
With the role `master` it writes them first. Each key's value is its name. `work` raises OSError if the application should retry.
"""

import json
import subprocess
from pathlib import Path

import redis
from checks import equal, require

from .deployments import NAME, PASSWORD
from .wire import HOST

HERE = Path(__file__).parent


class RedisPy:
    roles = ("master", "slave")

    def start(self, sentinels, _name, role, timeout_s):
        options = {"socket_timeout": timeout_s} if timeout_s else {}
        group = redis.Sentinel([(HOST, port) for port in sentinels], password=PASSWORD, decode_responses=True, **options)
        self.role = role
        self.client = group.master_for(NAME) if role == "master" else group.slave_for(NAME)

    def work(self, keys):
        try:
            if self.role == "master":
                self.client.mset({key: key for key in keys})
            equal(self.client.mget(keys), keys)
            return int(self.client.client_info()["laddr"].split(":")[1])
        except (redis.ConnectionError, redis.TimeoutError) as error:
            raise ConnectionError from error

    def close(self):
        self.client = None


class Program:
    """Exchanges a line of JSON for each call."""

    roles = ("master", "slave")

    def __init__(self, *command):
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def exchange(self, **request):
        print(json.dumps(request), file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line.startswith("{"), f"the program has failed: {line}"
        return json.loads(line)

    def start(self, sentinels, name, role, timeout_s):
        self.exchange(host=HOST, sentinels=sentinels, name=name, role=role, password=PASSWORD, timeout=timeout_s)

    def work(self, keys):
        reply = self.exchange(keys=keys)
        if "lost" in reply:
            raise ConnectionError(reply["lost"])
        equal(reply["values"], keys)
        return int(reply["port"])

    def close(self):
        self.process.kill()
        self.process.wait()


def redis_rb():
    require("ruby with redis-rb", ["ruby", "-e", "require 'redis'"])
    return Program("ruby", HERE / "redis_rb.rb")


def predis():
    require("php with Predis", ["php", "-r", "require 'Predis/autoload.php';"])
    return Program("php", HERE / "predis.php")


LIBRARIES = {"redis: Sentinel port": RedisPy, "redis-rb: Sentinel port": redis_rb, "Predis: Sentinel port": predis}
