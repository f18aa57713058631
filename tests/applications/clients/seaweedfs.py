"""SeaweedFS, whose filer keeps its directories in Redis through go-redis. A token is a file."""

import json
import os
from urllib.error import HTTPError
from urllib.request import Request

from failover.deployments import eventually
from failover.wire import HOST
from programs import require
from servers import BY_SENTINEL, CLUSTER, PLAIN

from benches.local_cluster import HTTP, PATIENCE_S

from .base import Client, Failure

STORES = {PLAIN: "redis2", BY_SENTINEL: "redis2_sentinel", CLUSTER: "redis_cluster2"}
FLAGS = (
    f"-logtostderr server -dir=. -ip={HOST} -ip.bind={HOST} -master.telemetry=false -master.peers=none -volume.minFreeSpace=0 "
    "-filer -filer.localSocket=filer.sock -filer.saveToFilerLimit=1024"
)


class SeaweedFs(Client):
    library, pause_s = "SeaweedFS", 0.2
    # A file is a plain SET.
    needs_noeviction = True

    def start(self):
        require("weed", ["weed", "version"])
        store = {"enabled": True, "keyPrefix": f"{self.mode}:"}
        store |= {"address": self.addresses[0]} if self.mode == PLAIN else {"addresses": self.addresses}
        if self.mode == BY_SENTINEL:
            store["masterName"] = self.servers.master_name
        lines = [f"[{STORES[self.mode]}]", *(f"{key} = {json.dumps(value)}" for key, value in store.items())]
        (self.directory / "filer.toml").write_text("\n".join(lines))
        flags = [f"-{service}.{port}" for service in ("master", "volume", "filer") for port in ("port", "port.grpc")]
        ports = {flag: next(self.servers.free_ports) for flag in flags}
        self.url = f"http://{HOST}:{ports['-filer.port']}/files/"
        self.spawn(["weed", *FLAGS.split(), *(f"{flag}={port}" for flag, port in ports.items())], env={"PATH": os.environ["PATH"]})

    def await_ready(self):
        eventually(lambda: self.add("first"), (OSError, Failure))
        with self.servers.connect() as connection:
            assert connection.ask(f"EXISTS {self.mode}:/files/first"), "the filer uses another store"

    def request(self, method, path, body=None):
        headers = {"Accept": "application/json", "Content-Type": "text/plain"}
        try:
            with HTTP.open(Request(self.url + path, body, headers, method=method), timeout=2 * PATIENCE_S) as reply:
                return reply.read()
        except HTTPError as error:
            raise Failure(f"{error.reason}: {error.read().decode()}") from error

    def add(self, token):
        self.request("PUT", token, token.encode())

    def remove(self, token):
        self.request("DELETE", token)

    def counts(self, tokens):
        """A listed file has both its own key and its member in the directory's sorted set."""
        listed = {entry["FullPath"] for entry in json.loads(self.request("GET", "?limit=100000"))["Entries"]}
        return [int(f"/files/{token}" in listed) for token in tokens]
