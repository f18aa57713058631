"""Takes three hosts from the Debian package to a healthy cluster, with the commands that `raftcache init` prints.

Usage: python3 tests/applications/from_package.py PACKAGE.deb
"""

import re
import shutil
import socket
import ssl
import sys
import tempfile
from pathlib import Path

sys.path[1:1] = [str(Path(__file__).resolve().parents[1] / "libraries"), str(Path(__file__).resolve().parents[2])]

from failover.deployments import eventually
from failover.wire import Connection, ErrorReply, fields, info_fields
from hosts import ADDRESSES, NAMES, SPARE, SPARE_NAME, Network, network
from namespaces import NAMESPACES
from programs import Unavailable, require, spawned

COMMANDS_MAX = 5
TIMEOUT_S = 10
# Names and bytes of the files in /etc/raftcache.
FILES = "cd /etc/raftcache; ls -lA --time-style=full-iso; md5sum *"
REDIS_CONF = """\
port 0
tls-port 6379
tls-cert-file old/node.crt
tls-key-file old/node.key
tls-ca-cert-file old/ca.crt
maxmemory 100mb
maxmemory-policy volatile-lru
notify-keyspace-events Ex
unixsocket /run/redis/redis.sock
user default off
user shop on ">secret" ~shop:* &* +@all
"""


class Client(Connection):
    def __init__(self, host, port, tls):
        self.port, self.buffer = port, b""
        self.socket = tls.wrap_socket(socket.create_connection((host, port), TIMEOUT_S), server_hostname=host)


def ask(host, port, tls, login, line):
    with Client(host, port, tls) as client:
        client.ask(login)
        return client.ask(line)


def assert_equal(found, expected):
    assert found == expected, f"{found} instead of {expected}"


def assert_healthy(hosts):
    def without_warnings():
        findings = hosts.shell(". raftcache-cluster/env; raftcache doctor")
        assert findings.endswith("errors: 0, warnings: 0\n"), findings

    # On a busy machine, a flush can be slow for a moment.
    eventually(without_warnings)


def assert_plain_redis(host, port, tls, login):
    """What rueidis and its like ask, before they choose between a cluster and one server."""
    with Client(host, port, tls) as client:
        assert str(client.call("GET a")).startswith("NOAUTH")
        client.ask(login)
        assert_equal(fields(client.ask("HELLO 3"))["mode"], "standalone")
        assert_equal(info_fields(client.ask("INFO cluster"))["cluster_enabled"], "0")
        refusal = client.call("CLUSTER SLOTS")
        assert isinstance(refusal, ErrorReply) and "cluster support disabled" in str(refusal), refusal
        client.ask(f"MSET a {host} b {port}")
        assert_equal(client.ask("MGET a b"), [host, str(port)])


def assert_private_secrets(hosts):
    for host in ADDRESSES:
        modes = hosts.at(host, "cd /etc/raftcache; stat -c '%a %U:%G' node.key password sentinel-password")
        assert_equal(set(modes.splitlines()), {"640 root:raftcache"})
        assert_equal(hosts.at(host, "stat -c %U /proc/$(cat /run/raftcache.pid)"), "raftcache\n")
        assert_equal(hosts.at(host, "find /tmp /etc/raftcache -name ca.key -o -name install.sh -o -name '.install*'"), "")


def fail_over_behind_the_proxy(hosts, tls, login):
    files = hosts.directory / "raftcache-cluster"
    hosts.shell("haproxy -c -f raftcache-cluster/haproxy.cfg")
    sentinel_login = f"AUTH {(files / 'sentinel-password').read_text()}"
    with spawned(["haproxy", "-q", "-db", "-f", files / "haproxy.cfg"]):
        eventually(lambda: assert_equal(ask("127.0.0.1", 6380, tls, login, "ROLE")[0], "master"))
        assert_plain_redis("127.0.0.1", 6380, tls, login)
        master, _ = ask(ADDRESSES[0], 26379, tls, sentinel_login, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")
        hosts.at(master, "kill -KILL $(cat /run/raftcache.pid); rm /run/raftcache.pid")
        eventually(lambda: assert_equal(ask("127.0.0.1", 6380, tls, login, "ROLE")[0], "master"))
        assert_equal(ask("127.0.0.1", 6380, tls, login, "GET b"), "6380")


def assert_commands_find_the_node(hosts: Network, host: str) -> None:
    hosts.at(host, "raftcache status; raftcache node list")
    stranger = "setpriv --reuid nobody --regid nogroup --clear-groups raftcache"
    assert "Use sudo" in hosts.at(host, f"{stranger} health; ! {stranger} status 2>&1")


def add_a_host(hosts: Network, host: str, flags: str = "") -> None:
    # An edit on a deployed host must not stop the addition.
    hosts.at(ADDRESSES[0], "echo '# mine' >> /etc/raftcache/node.toml")
    hosts.shell("\n".join(re.findall(r"(?m)^  (.*)", hosts.shell(f"raftcache init --add {flags} {host}"))))
    assert f"{host}:8080" in hosts.shell(". raftcache-cluster/env; raftcache node list --json")
    assert_healthy(hosts)
    assert_commands_find_the_node(hosts, host)
    hosts.shell("haproxy -c -f raftcache-cluster/haproxy.cfg")


def a_cluster_by_the_printed_commands(hosts):
    init = f"raftcache init --maxmemory 100MiB {' '.join(ADDRESSES)}"
    commands = re.findall(r"(?m)^  (.*)", hosts.shell(init))
    assert 1 + len(commands) <= COMMANDS_MAX and commands[-1] == "raftcache doctor", commands
    print("\n".join([init, *commands]), hosts.shell("\n".join(commands)).splitlines()[-1], sep="\n")
    assert_healthy(hosts)
    assert_private_secrets(hosts)
    assert_commands_find_the_node(hosts, ADDRESSES[1])
    files = hosts.directory / "raftcache-cluster"
    tls, login = ssl.create_default_context(cafile=files / "ca.crt"), f"AUTH {(files / 'password').read_text()}"
    for host in ADDRESSES:
        assert_plain_redis(host, 6379, tls, login)
    settings = fields(ask(ADDRESSES[2], 6379, tls, login, "CONFIG GET maxmemory-policy pop-delivery"))
    assert_equal(settings, {"maxmemory-policy": "volatile-cache-lru", "pop-delivery": "at-least-once"})
    fail_over_behind_the_proxy(hosts, tls, login)

    before = [hosts.at(host, FILES) for host in ADDRESSES]
    assert "exists and differs" in hosts.shell(f"{init} --dir other; other/deploy.sh", code=1)
    # Starts the killed node, and changes no file.
    hosts.shell("raftcache-cluster/deploy.sh")
    assert_equal([hosts.at(host, FILES) for host in ADDRESSES], before)
    add_a_host(hosts, SPARE)
    assert_equal(ask(SPARE, 6379, tls, login, "GET b"), "6380")


def a_converted_cache_after_failures(hosts):
    (hosts.directory / "redis.conf").write_text(REDIS_CONF, newline="\r\n")
    hosts.shell("raftcache cert create --dir old --client web")
    hosts.shell(f"raftcache init --cache --lease-reads --from redis.conf --ca old {' '.join(NAMES)}")
    last, packaged = max(NAMES), hosts.at(NAMES[0], "cat /etc/raftcache/node.toml")
    for obstacle, message, remedy in [
        ("echo '# mine' >> /etc/raftcache/node.toml", "node.toml exists and differs", "sed -i '$d' /etc/raftcache/node.toml"),
        ("echo mine > /etc/raftcache/node.key", "node.key exists and differs", "rm /etc/raftcache/node.key"),
        ("touch /var/lib/raftcache/mine", "data of an earlier node", "rm /var/lib/raftcache/mine"),
    ]:
        hosts.at(last, obstacle)
        before = hosts.at(last, FILES)
        assert message in hosts.shell("raftcache-cluster/deploy.sh", code=1)
        assert_equal(hosts.at(last, FILES), before)
        hosts.at(last, remedy)
    # This one fails after the secrets are installed, and removes them again.
    hosts.at(last, "chmod 500 /var/lib/raftcache")
    assert "cannot write in /var/lib/raftcache" in hosts.shell("raftcache-cluster/deploy.sh", code=1)
    assert_equal(hosts.at(last, "ls -A /etc/raftcache"), "backup.env\nnode.toml\n")
    assert_equal(hosts.at(last, "chmod 750 /var/lib/raftcache; cat /etc/raftcache/node.toml"), packaged)
    hosts.shell("raftcache-cluster/deploy.sh")
    assert_equal(hosts.at(last, "cat /etc/raftcache/node.toml.packaged"), packaged)
    assert_healthy(hosts)

    # A client of the old server, with its CA, its certificate and its password.
    tls = ssl.create_default_context(cafile=hosts.directory / "old/ca.crt")
    tls.load_cert_chain(hosts.directory / "old/client-web.crt", hosts.directory / "old/client-web.key")
    with Client(last, 6379, tls) as client:
        client.ask("AUTH shop secret")
        assert str(client.call("SET other 1")).startswith("NOPERM")
        settings = fields(client.ask("CONFIG GET maxmemory maxmemory-policy linearizable-reads"))
        assert_equal(settings, {"maxmemory": str(100 << 20), "maxmemory-policy": "volatile-lru", "linearizable-reads": "lease"})
        with Client(NAMES[0], 6379, tls) as subscriber:
            subscriber.ask("AUTH shop secret")
            subscriber.ask("SUBSCRIBE __keyevent@0__:expired")
            client.ask("SET shop:cart 1 PX 1000")
            assert_equal(subscriber.read()[-1], "shop:cart")
    assert "as --ca" in hosts.shell(f"raftcache init --add {SPARE_NAME}", code=2)
    add_a_host(hosts, SPARE_NAME, "--ca old")


def main(package):
    NAMESPACES.isolate()
    require("HAProxy", ["haproxy", "-v"])
    for story in a_cluster_by_the_printed_commands, a_converted_cache_after_failures:
        # Not in /tmp, which may be in memory.
        directory = Path(tempfile.mkdtemp(prefix="hosts-", dir=package.parent))
        try:
            with network(directory, package) as hosts:
                story(hosts)
        finally:
            shutil.rmtree(directory)
        print(f"ok: {story.__name__.replace('_', ' ')}")


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]).resolve())
    except Unavailable as missing:
        print(f"skipped: the test of the package on three hosts ({missing})")
