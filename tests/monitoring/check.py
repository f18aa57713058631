"""Checks the alerts, the dashboards and the Redis exporter against three nodes under load: make test-monitoring."""

import argparse
import json
import math
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benches.local_cluster import PATIENCE_S, unused_ports
from tests.libraries.cluster import Cluster
from tests.monitoring.programs import ROOT, RULES, Prometheus, background, get, run

SHARDS = 3
ONE_DOWN = ["NodeDown", "ReplicasMissing"]
TWO_DOWN = ["ControllerNoQuorum", "NoQuorum", "NodeDown", "NodeDown", "NodeNotReady", "ReplicasMissing"]
# A busy machine may cause these. And for some minutes after a start, failed probes are still in the range of their rule.
# The lag of the backup grows after the test has stopped `backup follow`.
INCIDENTAL = {
    "BackupLags", "DiskFillingUp", "DiskSlow", "HighLatency", "LeaderChurn", "LowHitRatio", "PeerSlow", "PeerUnreachable",
    "RequestsFailing", "RequestsRefused",
}
# Empty while the cluster is healthy.
ALERTS_PANEL = "cluster-overview/Alerts/A"
# Only a follower cluster has this series.
FOLLOW_LAG = "raftcache_follow_lag_seconds"


def expect(what, observe, expected, patience_s=2 * PATIENCE_S):
    deadline = time.monotonic() + patience_s
    while True:
        try:
            seen = observe()
        except OSError as error:
            seen = error
        if seen == expected:
            print(f"{what}: {seen}", flush=True)
            return
        assert time.monotonic() < deadline, f"{what}: {seen} after {patience_s} s, expected {expected}"
        time.sleep(0.3)


def check_files():
    tests = list(Path(__file__).parent.glob("*.test.yml"))
    run(sys.executable, ROOT / "deploy/grafana/generate.py", "--check")
    run("promtool", "check", "config", "--syntax-only", *RULES.parent.glob("prometheus*.yml"))
    run("promtool", "check", "rules", "--lint-fatal", RULES)
    run("promtool", "test", "rules", *tests)
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    runbook = "docs/operate/runbook.md"
    assert re.findall(r"runbook_url: (\S+)", RULES.read_text()) == [f"{runbook}#{name.lower()}" for name in alerts]
    for paths, pattern in (([ROOT / runbook], r"### (Raftcache\w+)"), (tests, r"alertname\W+(\w+)")):
        differing = {name for path in paths for name in re.findall(pattern, path.read_text())} ^ set(alerts)
        assert not differing, f"{paths} and {RULES} differ in {differing}"
    print(f"{len(set(alerts))} alerts have passing tests and a section in the runbook")


def dashboard_queries(node):
    """By name, each query with its variables replaced as Grafana does, and the labels that it must return."""
    queries = {}
    for path in ROOT.glob("deploy/grafana/dashboards/*.json"):
        text = path.read_text().replace("$job", "raftcache").replace("$instance", node.address["http"])
        dashboard = json.loads(text.replace("$__rate_interval", "1m"))
        for panel in dashboard["panels"]:
            for target in panel.get("targets", []):
                labels = re.findall(r"{{(\w+)}}", target["legendFormat"])
                queries[f"{path.stem}/{panel['title']}/{target['refId']}"] = (target["expr"], labels)
        for annotation in dashboard["annotations"]["list"]:
            queries[f"{path.stem}/{annotation['name']}"] = (annotation["expr"], ["instance"])
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                series, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]["query"]).groups()
                queries[f"{path.stem}/${label}"] = (series, [label])
    return queries


def check_data(cluster, prometheus, queries):
    # The unit tests invent their series, so they cannot find a selector that matches no real one.
    # An outcome has no series until it occurs.
    rules = RULES.read_text().replace('outcome="unknown"', 'outcome="ok"')
    selectors = {selector: (selector, []) for selector in re.findall(r"\w+{job=.*?}", rules)}
    missing = queries | selectors
    del missing[ALERTS_PANEL], missing[FOLLOW_LAG + '{job=~".*raftcache.*"}']

    def without_data():
        cluster.entry.request("/call", {"args": ["EVAL", "return 1", 1, "k"]})
        for name, (query, labels) in list(missing.items()):
            if any(math.isfinite(value) and set(labels) <= set(found) for found, value in prometheus.query(query)):
                del missing[name]
        return sorted(missing)

    expect(f"of {len(missing)} queries and selectors, without data", without_data, [])
    expect("slots on each node", lambda: prometheus.values("sum by (instance) (raftcache_shard_slots)"), [16384] * 3)
    for node in cluster.nodes:
        run("promtool", "check", "metrics", stdin=node.request("/metrics").decode())


def check_follower(binary, source, follower):
    def lag_series():
        return sum(node.request("/metrics").decode().count(f"\n{FOLLOW_LAG}{{shard=") for node in follower.nodes)

    try:
        follower.start()
        run(binary, "follow", "start", f"--from={source.entry.address['grpc']}", f"--addr={follower.entry.address['grpc']}")
        expect("series of a follower's lag", lag_series, 1)
    finally:
        follower.stop()


def check_exporter(redis_address, cluster_line, port, directory):
    if not shutil.which("prometheus-redis-exporter"):
        print("skipped: the test of the Redis exporter (no prometheus-redis-exporter)")
        return
    log, address = directory / "exporter.log", f"127.0.0.1:{port}"
    flags = [f"-redis.addr={redis_address}", f"-web.listen-address={address}", "-export-client-list", "-debug"]
    with background(log, "prometheus-redis-exporter", *flags):
        expect("the exporter's health", lambda: get(f"http://{address}/health"), "ok")
        page = get(f"http://{address}/metrics")
    for line in ("up 1", 'exporter_last_scrape_error{err=""} 0', "slowlog_length ", "config_maxmemory ", "db_keys{", cluster_line):
        assert f"\nredis_{line}" in page, f"no redis_{line} in:\n{page}"
    # The exporter logs some failed commands only at the level debug.
    errors = re.findall(r".*(?:level=(?:error|warn)|err: ).*", log.read_text())
    assert not errors, errors


def check_failures(cluster, prometheus, queries, until_firing):
    def alerts(state=".*"):
        found = prometheus.query(f'ALERTS{{alertstate=~"{state}"}}')
        names = (labels["alertname"].removeprefix("Raftcache") for labels, _ in found)
        return sorted(name for name in names if name not in INCIDENTAL)

    def health():
        titles = ("Nodes up", "Nodes not ready", "Shards without quorum", "Controller quorum")
        return alerts(), [value for title in titles for value in prometheus.values(queries[f"cluster-overview/{title}/A"][0])]

    healthy = ([], [3, 0, 0, 1])
    expect("healthy", health, healthy)
    cluster.nodes[2].kill()
    expect("one node killed", health, (ONE_DOWN, [2, 1, 0, 1]))
    cluster.nodes[1].kill()
    expect("two nodes killed", health, (TWO_DOWN, [1, 3, SHARDS, 0]))
    assert prometheus.query(queries[ALERTS_PANEL][0])
    expect("peers with failed probes", lambda: len(prometheus.query("raftcache_peer_probe_failures_total > 0")), 2)
    if until_firing:
        expect("firing", lambda: alerts("firing"), TWO_DOWN, patience_s=900)
    for group in prometheus.api("rules")["groups"]:
        for rule in group["rules"]:
            assert rule["health"] == "ok", rule
            for alert in rule["alerts"]:
                print(f"  {alert['state']} {rule['name']}: {alert['annotations']['description']}")
    for node in cluster.nodes[1:]:
        cluster.launch(node)
    expect("restarted", health, healthy)


def check_cluster(binary, until_firing):
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory, ports = Path(name), unused_ports()
        # Only the peers use TLS, so that there is a certificate to report.
        run(binary, "cert", "create", "--dir", directory)
        cluster = Cluster(binary, SHARDS, ports, directory / "cluster")
        cluster.settings |= {"tls.cert": directory / "node.crt", "tls.key": directory / "node.key", "tls.ca": directory / "ca.crt"}
        cluster.settings |= {f"tls.{listener}": "off" for listener in ("grpc", "http", "resp")}
        stack.callback(cluster.stop)
        prometheus = Prometheus(next(ports))
        stack.enter_context(prometheus.running(directory, cluster.nodes))
        cluster.start()
        run(binary, "backup", "create", directory / "backup", f"--addr={cluster.entry.address['grpc']}")
        queries = dashboard_queries(cluster.entry)
        load = ["--via=resp", f"--addr={cluster.entry.address['resp']}", "--connections=2", "--callers=8"]
        load += ["--reads=0.5", "--rate=100", "--keys=100", "--no-fill", "--duration=600"]
        with background(directory / "load.log", binary, "bench", *load):
            expect("targets up", lambda: prometheus.values("up"), [1] * 3)
            follow = ["backup", "follow", directory / "changes", f"--addr={cluster.entry.address['grpc']}"]
            with background(directory / "follow.log", binary, *follow):
                check_data(cluster, prometheus, queries)
            for listener, cluster_line in (("resp", "cluster_enabled 0"), ("resp_cluster", "cluster_state ")):
                check_exporter(cluster.entry.address[listener], cluster_line, next(ports), directory)
        check_follower(binary, cluster, Cluster(binary, 1, ports, directory / "follower"))
        check_failures(cluster, prometheus, queries, until_firing)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--until-firing", action="store_true", help="wait until the pending alerts fire: 5 minutes")
    arguments = parser.parse_args()
    if not (shutil.which("prometheus") and shutil.which("promtool") and sys.version_info >= (3, 11)):
        print("skipped: the test of alerts and dashboards (needs prometheus, promtool and Python 3.11)")
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # These may be set for another cluster.
    for name in [name for name in os.environ if name.startswith("RAFTCACHE_")]:
        del os.environ[name]
    check_files()
    check_cluster(arguments.binary, arguments.until_firing)


if __name__ == "__main__":
    main()
