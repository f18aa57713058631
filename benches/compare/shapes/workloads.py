"""One turn of a shape or a queue library against one side. A wrong reply or a failed job raises RuntimeError."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from ..clusters import Cluster, Raftcache
from ..machine import ROOT, cpu_s, output

HERE = Path(__file__).resolve().parent
LIBRARY_TIMEOUT_S = 120


@dataclass(frozen=True)
class Side:
    name: str
    cluster: Cluster
    # Sends WAIT 1 with each request that writes.
    waits: bool = False
    # The port of a proxy that the clients dial instead of the cluster's entry.
    through: int | None = None

    @property
    def port(self) -> int:
        return self.through or int(self.cluster.resp_ports()[self.cluster.entry])

    def entries(self) -> float:
        """The log entries that all shards have applied."""
        if not isinstance(self.cluster, Raftcache):
            return 0
        return float(sum(self.cluster.metric(self.cluster.entry, "raftcache_shard_applied_index").values()))


@dataclass(frozen=True)
class Turn:
    per_second: float
    entries_per_operation: float
    # Of all server processes, and of the load generator. Libraries have neither.
    cpu_us_per_operation: tuple[float, float] | None = None


@dataclass(frozen=True)
class Shape:
    title: str
    name: str
    program: Path
    has_wait: bool

    def run(self, side: Side, seconds: float) -> Turn:
        """See benches/shape_load/turn.rs for the dialogue."""
        command = [self.program, "load", self.name, side.port, seconds, "wait" if side.waits else "plain"]
        pipe = subprocess.PIPE
        with subprocess.Popen(list(map(str, command)), stdin=pipe, stdout=pipe, stderr=pipe, text=True) as load:
            assert load.stdin and load.stdout
            if load.stdout.readline():
                before = (side.entries(), sum(map(cpu_s, side.cluster.pids())), cpu_s(load.pid))
                print(file=load.stdin, flush=True)
                result = load.stdout.readline()
                servers_s = sum(map(cpu_s, side.cluster.pids()))
                after = (side.entries(), servers_s, cpu_s(load.pid))
            _, errors = load.communicate()
        if load.returncode:
            raise RuntimeError(f"{side.name}: {errors}")
        per_second, operations = map(float, result.split())
        entries, servers_s, load_s = ((now - then) / operations for now, then in zip(after, before, strict=True))
        return Turn(per_second, entries, (servers_s * 1e6, load_s * 1e6))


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
        before = side.entries()
        done = subprocess.run(
            self.command, env=environment, capture_output=True, text=True, timeout=LIBRARY_TIMEOUT_S + seconds, check=False,
        )
        if done.returncode or "Traceback" in done.stderr:
            raise RuntimeError(f"{side.name}: {(done.stderr or done.stdout)[-2000:]}")
        return Turn(jobs / float(done.stdout.splitlines()[-1]), (side.entries() - before) / jobs)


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
    return {name: Shape(title, name, program, writes == "true") for name, title, writes in rows}
