"""Three processes with default settings, their faults, and channels to them."""

import base64
import signal

import grpc

from benches.local_cluster import PATIENCE_S, output
from tests.libraries.cluster import Cluster


def basic(user, password):
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class GrpcCluster(Cluster):
    def __init__(self, binary, ports, directory):
        super().__init__(binary, None, ports, directory)

    def start(self):
        super().start()
        self.wait_serving()

    def wait_serving(self):
        for node in self.nodes:
            self.wait(f"node {node.number} to reach every shard", lambda node=node: self.key_count(node))

    def pause(self, node):
        node.process.send_signal(signal.SIGSTOP)

    def resume(self, node):
        node.process.send_signal(signal.SIGCONT)

    def heal(self):
        """Resumes the paused nodes, and starts the killed ones."""
        for node in self.nodes:
            if node.process:
                self.resume(node)
            else:
                self.launch(node)
        self.wait_ready()
        self.wait_serving()

    def cli(self, *words):
        """The output of a `raftcache` command, run as the admin."""
        return output(self.binary, *words, f"--addr={self.addresses('grpc')}", *self.client_flags, timeout_s=PATIENCE_S)

    def target(self, *nodes):
        return nodes[0].address["grpc"] if len(nodes) == 1 else "ipv4:" + ",".join(node.address["grpc"] for node in nodes or self.nodes)

    def channel(self, *nodes, options=()):
        """To the given nodes, or to all. No other channel shares its connections."""
        return grpc.insecure_channel(self.target(*nodes), [("grpc.use_local_subchannel_pool", 1), *options])


class SecureCluster(GrpcCluster):
    """Has TLS, and needs a password."""

    admin_password = "only-the-admin-has-it"

    def __init__(self, binary, ports, directory):
        super().__init__(binary, ports, directory)
        certs = directory / "certs"
        output(binary, "cert", "create", "--dir", certs)
        self.ca = certs / "ca.crt"
        self.defaults |= {"tls.ca": self.ca, "tls.cert": certs / "node.crt", "tls.key": certs / "node.key"}
        # `Node.request` speaks plaintext.
        self.defaults |= {"tls.http": "accept", "auth.password": self.admin_password, "auth.required": "true"}
        self.client_flags = [f"--cacert={self.ca}", f"--password={self.admin_password}"]
        for node in self.nodes:
            node.headers["Authorization"] = basic("default", self.admin_password)

    def add_user(self, user, password, *rules):
        """Returns once every node admits the user."""
        order = ["call", f"--addr={self.addresses('grpc')}", *self.client_flags, "--", "ACL", "SETUSER", user, "reset", "on", f">{password}"]
        output(self.binary, *order, *rules)
        login = {"Authorization": basic(user, password)}
        for node in self.nodes:
            self.wait(f"node {node.number} to admit {user}", lambda node=node: node.request("/openapi.json", headers=login))

    def channel(self, *nodes, options=(), user="default", password=admin_password):
        login = grpc.metadata_call_credentials(lambda _, done: done([("authorization", basic(user, password))], None))
        credentials = grpc.composite_channel_credentials(grpc.ssl_channel_credentials(self.ca.read_bytes()), login)
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.default_authority", "localhost"), *options]
        return grpc.secure_channel(self.target(*nodes), credentials, options)
