"""One turn of a shape or a queue library against one side. A wrong reply or a failed job raises RuntimeError."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from ..clusters import Cluster
from ..counters import Costs, Counters
from ..machine import ROOT, cpu_s, output

HERE = Path(__file__).resolve().parent
LIBRARY_TIMEOUT_S = 120
VALUE_BYTES = 64


@dataclass(frozen=True)
class Side:
    name: str
    cluster: Cluster
    # Sends WAIT 1 with each request that writes.
    waits: bool = False
    # The port of a proxy that the clients dial instead of the cluster's entry.
    through: int | None = None
    # The clients of a shape take all nodes in turn.
    is_spread: bool = False

    @property
    def port(self) -> int:
        return self.through or int(self.cluster.resp_ports()[self.cluster.entry])

    @property
    def ports(self) -> list[int]:
        return list(self.cluster.resp_ports()) if self.is_spread else [self.port]


@dataclass(frozen=True)
class Turn:
    per_second: float
    costs: Costs
    # For one operation. Only shape_load has it.
    generator_cpu_us: float | None = None


def generate(command: list[object], cluster: Cluster, ports: list[int], seconds: float, clients: int, value_bytes: int) -> Turn:
    """Runs a command of shape_load. See benches/shape_load/turn.rs for the dialogue."""
    words = [*command, ",".join(map(str, ports)), seconds, clients, value_bytes]
    pipe = subprocess.PIPE
    with subprocess.Popen(list(map(str, words)), stdin=pipe, stdout=pipe, stderr=pipe, text=True) as load:
        assert load.stdin and load.stdout
        if load.stdout.readline():
            counters, load_before_s = Counters(cluster), cpu_s(load.pid)
            print(file=load.stdin, flush=True)
            result = load.stdout.readline()
            used, load_s = counters.used(), cpu_s(load.pid) - load_before_s
        _, errors = load.communicate()
    if load.returncode:
        raise RuntimeError(f"{cluster.name}: {errors}")
    per_second, operations = map(float, result.split())
    return Turn(per_second, used.per(operations), load_s * 1e6 / operations)


@dataclass(frozen=True)
class Shape:
    work: str
    name: str
    program: Path
    has_wait: bool
    clients: int
    value_bytes: int = VALUE_BYTES

    @property
    def title(self) -> str:
        return f"{self.work} ({self.clients})"

    def run(self, side: Side, seconds: float) -> Turn:
        command: list[object] = [self.program, "load", self.name, "wait" if side.waits else "plain"]
        return generate(command, side.cluster, side.ports, seconds, self.clients, self.value_bytes)


@dataclass(frozen=True)
class Library:
    """Its program enqueues JOBS jobs at REDIS_URL, runs them, and prints the seconds of both as its last line."""

    title: str
    command: tuple[str | Path, ...]
    # For each second of --seconds.
    jobs: int
    has_wait = False

    def count(self, seconds: float) -> int:
        return max(1, round(self.jobs * seconds))

    def run(self, side: Side, seconds: float) -> Turn:
        jobs = self.count(seconds)
        environment = os.environ | {"REDIS_URL": f"redis://127.0.0.1:{side.port}", "JOBS": str(jobs)}
        counters = Counters(side.cluster)
        done = subprocess.run(
            self.command, env=environment, capture_output=True, text=True, timeout=LIBRARY_TIMEOUT_S + seconds, check=False,
        )
        if done.returncode or "Traceback" in done.stderr:
            raise RuntimeError(f"{side.name}: {(done.stderr or done.stdout)[-2000:]}")
        return Turn(jobs / float(done.stdout.splitlines()[-1]), counters.used().per(jobs))


LIBRARIES = {
    "bullmq": Library("BullMQ for Python, jobs", (sys.executable, HERE / "jobs.py", "bullmq"), 250),
    "sidekiq": Library("Sidekiq, jobs", ("sidekiq", "--require", HERE / "jobs.rb"), 1000),
    "rq": Library("rq, jobs", (sys.executable, HERE / "jobs.py", "rq"), 50),
}


def build(directory: Path) -> Path:
    """Compiles the load generator and proxy, unless they are newer than their source."""
    source = ROOT / "benches/shape_load"
    program = directory / "shape_load"
    if not program.exists() or any(file.stat().st_mtime > program.stat().st_mtime for file in source.iterdir()):
        output("rustc", "--edition=2024", "-O", "-o", program, source / "main.rs")
    return program


def shapes(program: Path) -> dict[str, Shape]:
    rows = (line.split("\t") for line in output(program, "list").splitlines())
    return {name: Shape(work, name, program, writes == "true", int(clients)) for name, work, clients, writes in rows}
