"""Installs, scales and rolls the chart while a client writes. run.sh starts it."""

import base64
import json
import re
import secrets
import sys
import time
from pathlib import Path

import machine
from machine import Failed, run, until
from writer import Connection, Writer

CHART = "deploy/helm/raftcache"
SET = "statefulset/raftcache"
# A CPU request that lets five pods share a small machine.
SMALL = "resources.requests.cpu=100m,resources.limits.memory=1Gi,cluster.shards=6"


def get(what):
    return json.loads(run(f"kubectl get {what} -o json"))


def pods():
    return {pod["metadata"]["name"]: pod for pod in get("pods -l app.kubernetes.io/component=node")["items"]}


def uids():
    return {pod["metadata"]["uid"] for pod in pods().values()}


def cli(command):
    return run(f"kubectl exec raftcache-0 -- raftcache {command}")


def table():
    return json.loads(cli("status --json"))["table"]


def replica_ids():
    return {replica["replica"] for shard in table()["shards"] for replica in shard["replicas"]}


def helm(values):
    return run(f"helm upgrade --install raftcache {CHART} --reuse-values --set {values}")


def generated_password() -> str:
    return base64.b64decode(get("secret/raftcache-credentials")["data"]["password"]).decode()


def refused(message, action, *arguments):
    try:
        action(*arguments)
    except Failed as error:
        assert message in str(error), error
    else:
        raise AssertionError(f"not refused: {arguments}")


def delayed(pod, message):
    events = f"kubectl get events --field-selector involvedObject.uid={pods()[pod]['metadata']['uid']},reason=StopDelayed"
    until(f"{pod} reports: {message}", lambda: message in run(events))


def is_settled(count):
    run(f"kubectl rollout status {SET} --timeout 60s")
    if ["deletionTimestamp" in pod["metadata"] for pod in pods().values()] != [False] * count:
        return False
    # `status` fails if a node is missing or not ready, or an alarm is active.
    now = table()
    nodes = [(node["node"], node["state"], node["zone"]) for node in now["nodes"]]
    held = [node["holds"] for node in now["nodes"]]
    return (nodes == [(node + 1, "member", machine.ZONE) for node in range(count)] and max(held) - min(held) <= 1
            and sum(held) == sum(len(shard["replicas"]) for shard in now["shards"]))


class Release:
    def __init__(self, namespace):
        self.host, self.writer, self.began = f"raftcache.{namespace}.svc.cluster.local", None, time.monotonic()
        self.credentials = ()
        run(f"kubectl create namespace {namespace}")
        run(f"kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted")
        run(f"kubectl config set-context --current --namespace {namespace}")

    def check(self, step, count):
        until(step, lambda: is_settled(count))
        self.writer = self.writer or Writer(self.host, *(self.credentials or (None, generated_password())))
        assert all(shard["generation"] == 1 for shard in until("the status", table)["shards"])
        assert not any(pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods().values())
        assert not get("events --field-selector reason=FailedPreStopHook")["items"]
        print(f"  {time.monotonic() - self.began:4.0f} s {step}: {self.writer.check()}")

    def scale(self, count, step="kubectl scale"):
        run(f"kubectl scale {SET} --replicas {count}")
        self.check(f"{step} to {count}", count)

    def roll(self, count, values="resources.limits.memory=1100Mi"):
        before = uids()
        assert "raftcache upgrade finish" in helm(values)
        self.check("helm upgrade rolls", count)
        assert not before & uids()

    def uninstall(self):
        self.writer.stop.set()
        run("helm test raftcache")
        run("helm uninstall raftcache")
        until("the pods are gone", lambda: not pods())


def wal():
    release = Release("wal")
    helm(SMALL)
    release.check("install", 3)
    first = uids()
    helm("replicaCount=5")
    release.check("helm scales to 5", 5)
    cli("shard add 3")
    refused("remove shards or add memory", helm, "replicaCount=3")
    release.check("a scale-down without room is refused", 5)
    for shard in 6, 7, 8:
        cli(f"shard remove {shard}")
    helm("replicaCount=3")
    release.check("helm scales to 3", 3)
    assert uids() == first, "scaling restarted a pod"
    helm("replicaCount=5")
    release.check("helm scales to 5 over kept volumes", 5)
    before = replica_ids()
    # A new memory limit would change the weights of the nodes, and so move replicas.
    release.roll(5, "config.clients.connections_max=2000")
    assert replica_ids() == before, "a restart moved replicas"
    refused("cluster.shards was 6 at the install", helm, "cluster.shards=7")
    refused("durability was wal at the install", helm, "durability=memory")
    refused("resources.limits.memory is 512Mi", helm, "resources.limits.memory=512Mi")
    # This also moves a replica of the controller to a pod that will leave.
    cli("node drain 3")
    run("kubectl delete pod raftcache-2")
    release.check("a new pod cancels a drain", 5)
    release.scale(3)
    run(f"kubectl scale {SET} --replicas 0")
    until("the pods are gone", lambda: not pods())
    release.scale(3, "from 0")
    release.uninstall()


def memory():
    """Without volumes, so every restart begins with an empty directory."""
    release = Release("memory")
    helm(f"{SMALL},durability=memory,persistence.enabled=false")
    release.check("install", 3)
    release.roll(3)
    release.scale(5)
    release.scale(3)
    run("kubectl delete pod raftcache-0 raftcache-1 --wait=false")
    release.check("two pods are deleted together", 3)
    run(f"kubectl scale {SET} --replicas 1")
    delayed("raftcache-2", "keep more pods")
    release.scale(3, "back from too few pods")
    run("kubectl cordon machine")
    run("kubectl delete pod raftcache-0")
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "raftcache-1"}})
    refused("disruption budget", run, "kubectl create --raw /api/v1/namespaces/memory/pods/raftcache-1/eviction -f -", eviction)
    run(f"kubectl rollout restart {SET}")
    delayed("raftcache-2", "no quorum without this node")
    run("kubectl uncordon machine")
    release.check("a roll waits for a missing pod", 3)
    release.scale(5, "removed ids return,")
    run(f"kubectl rollout restart {SET}")
    release.scale(3, "during a roll, kubectl scale")
    release.uninstall()


def secured():
    release = Release("secured")
    certs, password = machine.STATE / "certs", secrets.token_hex(16)
    run(f"/raftcache cert create --dir {certs} --host {release.host}")
    run(f"kubectl create secret generic tls --from-file tls.crt={certs}/node.crt,tls.key={certs}/node.key,{certs}/ca.crt")
    users = machine.write("users", f"user shop on >{password}-shop ~key* +@read +@write\n")
    run(f"kubectl create secret generic auth --from-literal password={password} --from-file {users}")
    release.credentials = (certs / "ca.crt", f"shop {password}-shop")
    helm(f"{SMALL},replicaCount=5,durability=memory,tls.existingSecret=tls,auth.existingSecret=auth,auth.aclKey=users,"
         "auth.openMetrics=true,serviceMonitor.enabled=true,prometheusRule.enabled=true")
    release.check("install with 5 pods", 5)
    refused("exit code 2", cli, "get key0 --password wrong")
    labels = get("servicemonitor/raftcache")["spec"]["selector"]["matchLabels"]
    assert len(get("services -l " + ",".join(map("=".join, labels.items())))["items"]) == 1
    assert get("prometheusrule/raftcache")["spec"]["groups"]
    helm("replicaCount=3")
    release.check("helm scales to 3", 3)
    release.roll(3)
    release.scale(5, "over kept volumes")
    release.scale(3)
    run("helm test raftcache")
    run("kubectl delete pods -l app.kubernetes.io/component=node --grace-period 1")
    until("an alarm for the lost keys", reports_loss)
    release.writer.stop.set()
    run("helm uninstall raftcache")
    until("the pods are gone", lambda: not pods())


def reports_loss():
    try:
        cli("alarm list")
    except Failed as error:
        return "majority_lost" in str(error)
    return False


def overdue():
    """Pods that cannot drain stop at the timeout, and their volumes bring the keys back."""
    release = Release("overdue")
    helm(f"{SMALL},replicaCount=4,stopTimeoutSeconds=10")
    release.check("install", 4)
    run(f"kubectl scale {SET} --replicas 2")
    until("two pods are gone", lambda: len(pods()) == 2)
    assert len(get("events --field-selector reason=StopForced")["items"]) == 2
    run("kubectl delete events --field-selector reason=FailedPreStopHook")
    release.scale(4, "after a forced stop")
    release.uninstall()


def single():
    release = Release("single")
    run(f"kubectl create secret generic auth --from-literal password=pass --from-literal peers={secrets.token_hex(16)}")
    release.credentials = (None, "pass")
    helm(f"{SMALL},replicaCount=1,cluster.replicas=1,durability=wal-async,podAntiAffinity=hard,ipv6=true,"
         "auth.existingSecret=auth,auth.clusterSecretKey=peers,config.clients.connections_max=2000")
    release.check("install", 1)
    assert "connections_max = 2000" in cli("serve --print-config")
    release.roll(1)
    release.uninstall()


def generated() -> None:
    """The credentials of an install outlast an upgrade, a rollback and the release."""
    release = Release("generated")
    helm(SMALL)
    release.check("install", 3)
    password = generated_password()
    assert password not in run("helm get manifest raftcache")
    stranger = Connection(release.host, None, None)
    stranger.file.write(b"GET key0\r\n")
    stranger.file.flush()
    assert stranger.file.readline().startswith(b"-NOAUTH")
    helm("podDisruptionBudget.enabled=false")
    run("helm rollback raftcache")
    run("helm uninstall raftcache")
    until("the pods are gone", lambda: not pods())
    # The uninstall has taken the rights of the hooks.
    run("kubectl delete events --field-selector reason=FailedPreStopHook")
    helm(SMALL)
    release.check("install over kept volumes", 3)
    assert generated_password() == password
    release.uninstall()


def unprotected() -> None:
    """An open release upgrades only if it says so, and gets its cluster secret in two rounds."""
    release = Release("unprotected")
    run(f"kubectl create secret generic auth --from-literal password=pass --from-literal peers={secrets.token_hex(16)}")
    release.credentials = (None, "pass")
    helm(f"{SMALL},auth.existingSecret=auth,auth.protectedMode=false")
    release.check("install", 3)
    before = get(SET)["metadata"]["generation"]
    refused("auth.protectedMode=false", helm, "auth.protectedMode=true")
    assert get(SET)["metadata"]["generation"] == before
    release.roll(3, "auth.protectedMode=true,auth.clusterSecretKey=peers,config.cluster.secret_required=false")
    release.roll(3, "config.cluster.secret_required=true")
    release.uninstall()


def manifests():
    release = Release("raftcache")
    keys = " ".join(f"--from-literal {key}={secrets.token_hex(16)}" for key in ("password", "cluster-secret"))
    run(f"kubectl create secret generic raftcache-credentials {keys}")
    run("kubectl apply --kustomize deploy/kubernetes")
    release.check("kubectl apply", 3)
    release.writer.stop.set()
    run("kubectl delete --kustomize deploy/kubernetes")
    until("the pods are gone", lambda: not pods())


def main():
    known = {scenario.__name__: scenario for scenario in (wal, memory, secured, overdue, single, generated, unprotected, manifests)}
    if set(sys.argv[1:]) - set(known):
        sys.exit(f"the scenarios are: {' '.join(known)}")
    machine.start(re.search(r'image: "(.*)"', Path("deploy/kubernetes/raftcache.yaml").read_text())[1])
    try:
        for name in sys.argv[1:] or known:
            print(name)
            known[name]()
    finally:
        Path("/logs/objects.txt").write_text(run("kubectl get pods,events --all-namespaces"))
        run("cp -r /var/log/pods /logs")
    print("ok")


if __name__ == "__main__":
    main()
