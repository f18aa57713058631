"""Checks the Helm chart without a cluster: python3 tests/kubernetes/chart.py BINARY"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/raftcache"
SECURED = ("tls.existingSecret=t,auth.existingSecret=a,auth.clusterSecretKey=password,serviceMonitor.enabled=true,"
           "serviceMonitor.basicAuthSecret=m,prometheusRule.enabled=true")
OPEN = "auth.protectedMode=false"
BACKUP = "backup.url=s3://bucket/shop,backup.existingSecret=s3"
REFUSALS = {
    "backup.url=s3://bucket": "needs credentials",
    f"{BACKUP},backup.url=/tmp": "url",
    f"{BACKUP},backup.keep=0": "keep",
    "backup.follow=true": "backup.follow needs backup.url",
    f"{BACKUP},backup.retain=2": "retain",
    f"{BACKUP},backup.retain=1w": "retain",
    "replicas=5": "replicas",
    "durability=disk": "durability",
    "purpose=queue": "purpose",
    "purpose=store,maxmemoryPolicy=allkeys-lru": "contradicts",
    "purpose=cache,maxmemoryPolicy=noeviction": "contradicts",
    "purpose=cache,config.cluster.eviction=noeviction": "contradicts",
    "purpose=store,durability=memory": "must not restart empty",
    "purpose=store,config.cluster.eviction=lru": "the chart manages cluster.eviction",
    "service.trafficDistribution=near": "trafficDistribution",
    "cluster.replicas=2": "replicas",
    "resources.limits.memory=512m": "memory",
    "resources.limits.memory=128Mi": "at least 256Mi",
    "replicaCount=2": "need at least 3",
    "cluster.minPods=4": "need at least 4",
    "cluster.shardSize=1GiB": "need 14608Mi",
    "maxmemory=1gb": "need 2560Mi",
    "cluster.shards=many": "shards",
    "cluster.shards=1024": "below 1Mi",
    "tier.size=8Gi,cluster.shardSize=1GiB": "need 12288Mi",
    "tier.size=8Gi,persistence.size=8Gi": "must exceed tier.size",
    "persistence.enabled=false": "needs durability=memory",
    "auth.aclKey=users": "need auth.existingSecret",
    "auth.existingSecret=a,serviceMonitor.enabled=true": "basicAuthSecret",
    "serviceMonitor.enabled=true": "basicAuthSecret",
    "config.cluster.seeds=a:1": "the chart manages cluster.seeds",
    "config.auth.password=a": "the chart manages auth.password",
    "config.tls.http=mutual": "probes and hooks",
}
# Values, and a line of the configuration that the node then has.
SETTINGS = {
    "durability=memory,persistence.enabled=false,ipv6=true": 'maxmemory = "806MiB"',
    "resources.limits.memory=1.5G": 'maxmemory = "543MiB"',
    "resources.limits.memory=268435456": 'maxmemory = "44MiB"',
    "replicaCount=5": 'shards = "auto"',
    "cluster.shards=4": "shards = 4",
    "cluster.pauseSplits=true": "shards = 1",
    "cluster.shards=auto,tier.size=12Gi": "shards = 6",
    "maxmemory=100mb": 'maxmemory = "100MiB"',
    "maxmemoryPolicy=noeviction": 'eviction = "noeviction"',
    "replicaCount=9,cluster.minPods=9": 'shard_size_max = "403MiB"',
    "replicaCount=5,cluster.replicas=5,cluster.shardSize=32 MB": 'shard_size_max = "32MiB"',
    "tier.size=12Gi": 'shard_size_max = "1GiB"',
    "tier.size=20 GB": 'size_max = "20GiB"',
    "config.http.allowed_hosts={a,b}": 'allowed_hosts = ["a", "b"]',
    r"config.raft\.pre_vote=false": "pre_vote = false",
    SECURED: "required = true",
    "auth.protectedMode=null": "required = true",
    "auth.existingSecret=a": "protected_mode = true",
    "tls.existingSecret=t": "protected_mode = true",
    OPEN: "protected_mode = false",
    "purpose=cache,maxmemoryPolicy=allkeys-lfu": 'eviction = "lfu"',
}


def call(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def output(*command, **options):
    done = call(*command, **options)
    assert done.returncode == 0 and "warning:" not in done.stderr, done.stdout + done.stderr
    return done.stdout


def template(values, chart=CHART):
    return "helm", "template", "shop", chart, "--namespace", "test", "--set", values


def connected(values: str, installed: str | None = None, has_secret: bool = False) -> str:
    """The manifests of an install, or of an upgrade from the values `installed`. Files stand in for the cluster."""
    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(CHART, Path(directory, "chart"))
        before = output(*template(installed), "--show-only", "templates/statefulset.yaml") if installed else ""
        for name, pattern, content in [
            ("list", r'lookup "apps/v1" "StatefulSet" \S+ ""', "items: []"),
            ("installed", r'lookup "apps/v1" "StatefulSet" [^|]*', before),
            ("secret", r'lookup "v1" "Secret" \S+ \$name', "kind: Secret" if has_secret else ""),
        ]:
            (chart / f"{name}.yaml").write_text(content)
            for file in (chart / "templates").iterdir():
                file.write_text(re.sub(pattern, f'.Files.Get "{name}.yaml" | fromYaml ', file.read_text()))
        return str(output(*template(values, chart), *["--is-upgrade"] * bool(installed)))


def notes(values: str, has_volume: bool = False, is_upgrade: bool = False) -> str:
    """What Helm prints. `helm template` omits it, so a manifest includes it."""
    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(CHART, Path(directory, "chart"))
        file = chart / "templates/NOTES.txt"
        volume = '(eq (printf "data-%s-0" $name) "data-shop-raftcache-0")' if has_volume else "false"
        file.write_text(re.sub(r'\(lookup "v1" "PersistentVolumeClaim" .*?\)\)', volume, file.read_text()))
        (chart / "templates/notes.yaml").write_text('notes: {{ include "raftcache/templates/NOTES.txt" . | toJson }}')
        return str(output(*template(values, chart), "--show-only", "templates/notes.yaml", *["--is-upgrade"] * is_upgrade))


def scaled_down(before: str, after: str) -> str:
    """The manifests of an upgrade from five pods to three."""
    return connected(f"replicaCount=3,{after}", f"replicaCount=5,{before}", has_secret=True)


def variables(rendered: str) -> dict[str, str]:
    """The settings of the first pod."""
    found = re.findall(r"name: (RAFTCACHE_\w+)\s+value: (.*)", rendered.replace("$(POD_NAME)", "shop-raftcache-0"))
    return {name: json.loads(value) for name, value in found} | {"RAFTCACHE_NODE__ID": "1"}


def credentials(rendered: str) -> tuple[str, str]:
    """The directories of a node's password and of its cluster secret."""
    env = variables(rendered)
    password, secret = (Path(env.get(f"RAFTCACHE_{key}_FILE", "")).parent.name for key in ("AUTH__PASSWORD", "CLUSTER__SECRET"))
    return password, secret


def scale_down_limits(before, after):
    """The limits of the Job from five pods to three."""
    return dict(re.findall(r"--node-(\w+)-max=(\w+)", scaled_down(before, after)))


class Chart(unittest.TestCase):
    def test_lint(self):
        output("helm", "lint", "--strict", CHART, "--set", f"{SECURED},{BACKUP}")
        output("helm", "lint", "--strict", CHART, "--set", f"{SECURED},{BACKUP},backup.follow=true")

    def test_the_manifests_are_the_rendered_chart(self):
        manifests = (ROOT / "deploy/kubernetes/raftcache.yaml").read_text()
        self.assertEqual(manifests, output(ROOT / "deploy/kubernetes/render.sh"), "run make manifests")
        self.assertIn(f'image: "raftcache:{output(BINARY, "--version").split()[1]}"', manifests)

    def test_wrong_values_are_refused(self):
        for values, message in REFUSALS.items():
            done = call(*template(values))
            self.assertTrue(done.returncode and message in done.stderr, f"{values}: {done.stderr}")

    def test_only_the_service_of_clients_prefers_their_zone(self) -> None:
        near = output(*template("service.trafficDistribution=PreferClose"))
        line = "  trafficDistribution: PreferClose\n"
        self.assertEqual(near.count(line), 1)
        self.assertEqual(near.replace(f"  type: ClusterIP\n{line}", "  type: ClusterIP\n"), output(*template("ipv6=false")))

    def test_scaling_restarts_no_pod(self):
        three, five = (output(*template(f"replicaCount={count}")) for count in (3, 5))
        self.assertEqual(three.replace("  replicas: 3\n", "  replicas: 5\n"), five)

    def test_a_scale_down_must_fit_the_old_and_the_new_pods(self):
        for before, after, limits in [
            ("tier.size=", "resources.limits.memory=4Gi", {"size": "806Mi"}),
            ("tier.size=12Gi", "tier.size=12Gi", {"size": "6144Mi", "memory": "682Mi"}),
            ("tier.size=12Gi", "tier.size=24Gi", {"size": "6144Mi", "memory": "682Mi"}),
            ("tier.size=", "tier.size=12Gi", {"size": "806Mi", "memory": "682Mi"}),
        ]:
            self.assertEqual(scale_down_limits(before, after), limits, f"{before} to {after}")

    def test_an_upgrade_keeps_the_installed_shards(self) -> None:
        for shards in "6", "auto":
            self.assertRegex(scaled_down(f"cluster.shards={shards}", "ipv6=false"), rf'CLUSTER__SHARDS\s+value: "{shards}"')
        with self.assertRaisesRegex(AssertionError, "cluster.shards was 6 at the install"):
            scaled_down("cluster.shards=6", "cluster.shards=auto")

    def test_the_rules_select_the_job_of_the_release(self):
        rendered = output(*template(SECURED))
        self.assertIn("replacement: raftcache/test/shop-raftcache}", rendered)
        self.assertEqual(set(re.findall(r'job=~?"([^"]*)"', rendered)), {"raftcache/test/shop-raftcache"})

    def test_only_scheduled_backups_can_be_missing(self) -> None:
        def alerts(text: str) -> set[str]:
            return set(re.findall(r"- alert: (\w+)", text))

        every = alerts((CHART / "files/alerts.yml").read_text())
        self.assertEqual(alerts(output(*template(f"{SECURED},{BACKUP}"))), every)
        for values in (SECURED, f"{SECURED},backup=null"):
            self.assertEqual(every - alerts(output(*template(values))), {"RaftcacheBackupMissing"})

    def test_the_backup_job_gets_its_command_and_only_its_own_password(self) -> None:
        def job(values: str) -> str:
            return str(output(*template(f"{SECURED},{BACKUP},{values}"), "--show-only", "templates/backup.yaml"))

        self.assertNotIn("CronJob", output(*template("backup=null")))
        rendered = job("backup.keep=3,backup.env.AWS_REGION=eu-west-1")
        for text in ('["backup","create","--keep=3","s3://bucket/shop"]', 'secretRef: {name: "s3"}', "suspend: false",
                     '"AWS_REGION", value: "eu-west-1"', "RAFTCACHE_CACERT", "RAFTCACHE_PASSWORD_FILE"):
            self.assertIn(text, rendered)
        rendered = job("backup.userSecret=u")
        self.assertIn('{name: "u", key: password}', rendered)
        self.assertNotIn("auth", rendered)
        generated = output(*template(f"{BACKUP},backup.userSecret=u"), "--show-only", "templates/backup.yaml")
        self.assertNotIn("credentials", generated)
        self.assertIn('secretName: "a"', output(*template(f"{SECURED},{BACKUP},backup.userSecret=u")))
        self.assertIn("suspend: true", job("replicaCount=0"))
        self.assertRegex(job(f"fullnameOverride={'a' * 52}"), r"name: \w{45}-backup\n")

    def test_one_following_pod_replaces_the_backup_job(self) -> None:
        def backup(values: str) -> str:
            return str(output(*template(f"{SECURED},{BACKUP},{values}"), "--show-only", "templates/backup.yaml"))

        rendered = backup("backup.follow=true,backup.retain=36h,backup.userSecret=u")
        self.assertEqual(re.findall(r"(?m)^kind: (\w+)", rendered), ["Deployment"])
        for text in ('["backup","follow","--retain=36h","s3://bucket/shop"]', "replicas: 1\n", "{type: Recreate}",
                     "restartPolicy: Always", 'secretRef: {name: "s3"}', '{name: "u", key: password}', "RAFTCACHE_CACERT"):
            self.assertIn(text, rendered)
        self.assertNotIn("auth", rendered)
        self.assertEqual(rendered.count("component: backup-follow\n"), 2)
        self.assertIn("replicas: 0\n", backup("backup.follow=true,replicaCount=0"))
        # With --reuse-values from an older chart, the keys are absent.
        self.assertIn('"--retain=2d"', backup("backup.follow=true,backup.retain=null"))
        self.assertEqual(backup("backup.follow=null,backup.retain=null"), backup("backup.follow=false"))

    def test_a_purpose_gives_the_settings_of_init(self) -> None:
        def chosen(*arguments: str, **options) -> list[str]:
            keys = "eviction|on_majority_loss|pop_delivery|linearizable_reads|standalone|durability"
            return re.findall(rf"(?m)^(?:{keys}) = \S+", output(BINARY, "serve", "--print-config", *arguments, **options))

        for flags, values in [
            (["--cache"], "purpose=cache"),
            (["--store"], "purpose=store,maxmemoryPolicy=noeviction"),
            (["--store", "--lease-reads"], "purpose=store,leaseReads=true"),
        ]:
            rendered = output(*template(values))
            self.assertIn("{name: redis, port: 6379, targetPort: resp}", rendered)
            env = variables(rendered)
            with tempfile.TemporaryDirectory() as directory:
                output(BINARY, "init", *flags, "--dir", f"{directory}/new", "a,b,c")
                of_init = chosen("--config", f"{directory}/new/nodes/a/node.toml", env={})
            self.assertEqual((len(of_init), chosen(env=env)), (6, of_init), values)

    def test_the_notes_name_a_policy_only_for_a_new_cluster(self) -> None:
        for printed in notes("purpose=store", has_volume=True), notes("purpose=store", is_upgrade=True):
            self.assertNotIn("refuses writes", printed)
            self.assertIn("raftcache eviction show", printed)
        self.assertIn("eviction set noeviction", notes("purpose=store", has_volume=True))
        for values, full in {
            "ipv6=false": "evicts cache entries",
            "purpose=store": "refuses writes",
            "purpose=cache": "evicts keys",
            "config.cluster.eviction=noeviction": "refuses writes",
            "config.cluster.eviction=lfu": "evicts keys",
            "maxmemoryPolicy=volatile-lru": "evicts keys with a TTL",
        }.items():
            self.assertIn(f"{full} beyond that", notes(values), values)

    def test_the_defaults_of_a_node_stay_unnamed(self) -> None:
        self.assertNotRegex(output(*template("ipv6=false")), "EVICTION|MAJORITY_LOSS|POP_DELIVERY|CROSS_SHARD|PROTECTED")
        # That image would refuse the variable.
        self.assertNotIn("PROTECTED", output(*template(f"{OPEN},image.tag=0.1.5")))

    def test_only_an_install_generates_credentials(self) -> None:
        def generated(rendered: str) -> list[str]:
            return re.findall(r'(?m)^  (?:password|cluster-secret): "(\w{40})"', rendered)

        self.assertEqual(len({*generated(connected("ipv6=false")), *generated(connected("ipv6=false"))}), 4)
        for rendered in (output(*template("ipv6=false")), connected("ipv6=false", has_secret=True),
                         scaled_down("ipv6=false", "ipv6=true"), connected(SECURED), connected(OPEN)):
            self.assertNotIn("kind: Secret", rendered)

    def test_an_install_generates_what_is_not_given(self) -> None:
        for values, expected in {
            "ipv6=false": ("credentials", "credentials"),
            "auth.existingSecret=a": ("auth", "credentials"),
            "tls.existingSecret=t": ("credentials", ""),
            "tls.existingSecret=t,config.tls.peer=off": ("credentials", "credentials"),
            SECURED: ("auth", "auth"),
            OPEN: ("", ""),
        }.items():
            self.assertEqual(credentials(connected(values)), expected, values)

    def test_an_upgrade_keeps_the_credentials_and_needs_them(self) -> None:
        for after in OPEN, "tls.existingSecret=t":
            self.assertEqual(credentials(scaled_down("ipv6=false", after)), ("credentials", "credentials"), after)
        self.assertEqual(credentials(connected(OPEN, OPEN)), ("", ""))
        for before, after, lacks in [
            (OPEN, "ipv6=false", "no password .* and no proof"),
            (f"{OPEN},auth.existingSecret=a", "auth.existingSecret=a", "has no proof"),
            (SECURED, "tls.existingSecret=t", "has no password"),
            ("ipv6=false", "ipv6=false", "credentials is missing"),
        ]:
            with self.assertRaisesRegex(AssertionError, f"{lacks}.*{OPEN}"):
                connected(after, before)

    def test_a_store_is_fixed_at_the_install(self) -> None:
        self.assertIn("noeviction", scaled_down("purpose=store", "purpose=store"))
        self.assertIn("RESP__STANDALONE", scaled_down("purpose=", "purpose=cache"))
        for before, after in ("cache", "store"), ("store", "cache"):
            with self.assertRaisesRegex(AssertionError, "purpose was (not )?store at the install"):
                scaled_down(f"purpose={before}", f"purpose={after}")

    def test_a_node_takes_the_settings(self):
        with tempfile.TemporaryDirectory() as mounted:
            output(BINARY, "cert", "create", "--dir", f"{mounted}/tls", "--node", "tls")
            for name in "auth/password", "credentials/password", "credentials/cluster-secret":
                Path(mounted, name).parent.mkdir(exist_ok=True)
                Path(mounted, name).write_text("0123456789abcdef")
            Path(mounted, "node.toml").touch()
            for values, line in SETTINGS.items():
                env = variables(output(*template(values)).replace("/etc/raftcache", mounted))
                self.assertIn(f"\n{line} ", output(BINARY, "serve", "--print-config", env=env), values)
                checked = call(BINARY, "config", "check", f"{mounted}/node.toml", env=env, cwd=mounted)
                self.assertEqual(checked.stdout, "OK\n", f"{values}: {checked.stderr}")


if __name__ == "__main__":
    BINARY = Path(sys.argv.pop(1)).resolve()
    if shutil.which("helm"):
        unittest.main()
    else:
        print("skipped: helm is not installed")
