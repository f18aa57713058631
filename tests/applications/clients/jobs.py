"""Job queues, each with a worker process. A job appends its token to a file."""

import os
import sys
from collections import Counter

import job_apps
import redis
from failover.deployments import eventually
from failover.wire import HOST
from namespaces import local_ports
from programs import require
from servers import BY_SENTINEL, PLAIN

from .base import HERE, Client, Program


class JobQueue(Client):
    modes, runs_jobs, pause_s = (PLAIN, BY_SENTINEL), True, 0.5

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.queue, self.ledger = self.directory.name, self.directory / "ledger"
        self.ledger.touch()

    def counts(self, tokens):
        runs = Counter(self.ledger.read_text().split())
        return [runs[token] for token in tokens]

    def is_idle(self):
        """Whether the worker has sent the commands that follow its last job."""
        return True


class PythonQueue(JobQueue):
    def start(self):
        args = [f"redis://{self.addresses[0]}", self.queue]
        if self.mode == BY_SENTINEL:
            args = [";".join(f"sentinel://{address}" for address in self.addresses), self.queue, self.servers.master_name]
        self.spawn([sys.executable, job_apps.__file__, self.library.lower(), *args])
        self.app = job_apps.APPS[self.library.lower()](*args)

    def await_ready(self):
        def has_run():
            assert self.counts(["first"]) == [1], self.log.read_text()

        self.add("first")
        eventually(has_run)


class Celery(PythonQueue):
    library = "Celery"

    def add(self, token):
        # The ledger shows the result. A subscription to it would outlive the servers.
        self.app.task.apply_async((str(self.ledger), token), ignore_result=True)

    def is_idle(self):
        with self.servers.connect() as connection:
            return not any(self.queue in message for message in connection.ask("HVALS unacked"))


class Rq(PythonQueue):
    library = "rq"

    def add(self, token):
        self.app.enqueue(str(self.ledger), token)

    def is_idle(self):
        """rq calls itself idle some commands before it blocks."""
        own = {f"{HOST}:{port}" for port in local_ports(self.process.pid)}
        for node in self.nodes:
            with redis.Redis(HOST, self.servers.port_of(node)) as server:
                if any(client["addr"] in own and "b" in client["flags"] for client in server.client_list()):
                    return True
        return False


class Sidekiq(JobQueue, Program):
    library = "Sidekiq"

    def start(self):
        require("Sidekiq", ["sidekiq", "--version"])
        self.converse(["sidekiq", "--require", HERE / "sidekiq_app.rb", "--queue", self.queue], os.environ | {"QUEUE": self.queue})
