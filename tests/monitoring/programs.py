"""Runs the programs of the test, and queries Prometheus."""

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
from contextlib import contextmanager
from pathlib import Path

from benches.local_cluster import HTTP, PATIENCE_S

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/prometheus/alerts.yml"


def run(*command, stdin=""):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=10 * PATIENCE_S, check=False)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


def get(url):
    with HTTP.open(url, timeout=PATIENCE_S) as reply:
        return reply.read().decode()


@contextmanager
def background(log, program, *arguments):
    command = [shutil.which(program), *arguments]
    with log.open("w") as out, subprocess.Popen(command, env={}, stdout=out, stderr=out) as process:
        try:
            yield
            assert process.poll() is None, f"{program} exited with {process.returncode}"
        except Exception:
            print(f"the log of {program}:\n{log.read_text()[-2000:]}")
            raise
        finally:
            process.kill()


class Prometheus:
    def __init__(self, port):
        self.address = f"127.0.0.1:{port}"

    def running(self, directory, nodes):
        """With the shipped rules and configuration. Only the targets and the intervals differ."""
        config = RULES.with_name("prometheus.yml").read_text().replace("15s", "1s")
        targets = json.dumps([node.address["http"] for node in nodes])
        path = directory / "prometheus.yml"
        path.write_text(re.sub(r"targets: .*", f"targets: {targets}", config))
        shutil.copy(RULES, directory)
        flags = [f"--config.file={path}", f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address={self.address}"]
        return background(directory / "prometheus.log", "prometheus", *flags)

    def api(self, path, **parameters):
        try:
            return json.loads(get(f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]
        except urllib.error.HTTPError as error:
            assert error.code == 503, f"{parameters}: {error.read()}"
            raise

    def query(self, query):
        """The labels and the value of each result."""
        return [(sample["metric"], float(sample["value"][1])) for sample in self.api("query", query=query)["result"]]

    def values(self, query):
        return [value for _, value in self.query(query)]
