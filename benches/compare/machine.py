"""This machine: its description, ports, processor time and installed programs."""

import os
import platform
import random
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEBIAN_PACKAGES = {
    "etcd": "etcd-server", "redis-server": "redis-server", "redis-cli": "redis-tools", "redis-benchmark": "redis-tools",
}
CORES = len(os.sched_getaffinity(0))
# Below the ports of outgoing connections, also with the 10000 that Redis adds for its cluster bus.
_unused_ports = random.sample(range(10240, 20000), 9000)


class LeftOut(Exception):
    """This machine lacks what a row needs."""


def output(*command):
    """What a command prints. Raises RuntimeError if it fails."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command[0]} {command[1]}: {done.stderr or done.stdout}")
    return done.stdout


def require(program):
    """Installs a missing program from Debian's packages, if this user may."""
    package = DEBIAN_PACKAGES[program]
    if not shutil.which(program) and os.geteuid() == 0 and shutil.which("apt-get"):
        print(f"installing {package}; Debian may also start it as a service", file=sys.stderr)
        environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        for words in (["update"], ["install", "--yes", "--no-install-recommends", package]):
            subprocess.run(["apt-get", "-qq", *words], env=environment, stdout=sys.stderr)
    if not shutil.which(program):
        raise LeftOut(f"{program} is not installed (apt-get install {package})")


def peer_program(kind: str) -> str:
    """The server, cli or benchmark of Valkey where that is installed, else of Redis."""
    if shutil.which("valkey-server") and shutil.which(f"valkey-{kind}"):
        return f"valkey-{kind}"
    require(f"redis-{kind}")
    return f"redis-{kind}"


def free_ports(count):
    found = []
    while len(found) < count:
        port = _unused_ports.pop()
        try:
            for candidate in (port, port + 10000):
                socket.create_server(("127.0.0.1", candidate)).close()
        except OSError:
            continue
        found.append(port)
    return found


def cpu_s(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_bytes(field):
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/meminfo").read_text())[1]) * 1024


def tmpfs():
    if shutil.disk_usage("/dev/shm").free < 2**30:
        raise LeftOut("etcd needs 1 GiB in /dev/shm")
    return Path("/dev/shm")


def file_system(path):
    return output("df", "--output=fstype", path).split()[-1]


def describe():
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    memory_gib = memory_bytes("MemTotal") / 2**30
    return f"{CORES} cores ({processor}), {memory_gib:.0f} GiB, Linux {platform.release().split('-')[0]}"
