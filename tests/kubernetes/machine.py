"""A Kubernetes of one node, inside the namespaces of run.sh. Its processes end with them."""

import json
import os
import secrets
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

ADDRESS = "10.200.0.1"
ZONE = "zone-a"
STATE = Path("/var/lib/test")
RUNTIME = "/run/containerd/containerd.sock"
# The kubelet writes these, and they belong to the whole host. So it gets files in their place.
HOST_SETTINGS = ["vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops"]
HOST_SETTINGS += ["kernel/keys/root_maxkeys", "kernel/keys/root_maxbytes"]


class Failed(Exception):
    pass


def run(command, stdin=None):
    done = subprocess.run(command.split(), input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def until(what, condition, seconds=400):
    deadline, problem = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (Failed, OSError) as error:
            problem = error
        time.sleep(1)
    raise AssertionError(f"timed out: {what} ({problem})")


def create(version, kind, name, **fields):
    run("kubectl create -f -", json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}))


def spawn(command):
    with open(f"/logs/{command.split()[0]}.log", "w") as log:
        return subprocess.Popen(command.split(), stdout=log, stderr=log)


def write(name, content):
    path = STATE / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def prepare():
    run("mount --make-rshared /")
    for setting in HOST_SETTINGS:
        run(f"mount --bind {write(setting, '0')} /proc/sys/{setting}")
    run("ip link add machine type bridge")
    run(f"ip address add {ADDRESS}/32 dev machine")
    run("ip link set machine up")
    run("ip route add default dev machine")
    write("/etc/resolv.conf", f"nameserver {ADDRESS}\n")
    write("/etc/machine-id", secrets.token_hex(16))


def start_control_plane():
    token, cert, key = secrets.token_hex(16), STATE / "api.crt", STATE / "api.key"
    run(f"openssl req -config /dev/null -x509 -newkey rsa:2048 -nodes -keyout {key} -out {cert} -subj /CN=api"
        f" -addext subjectAltName=IP:{ADDRESS},IP:10.96.0.1")
    os.environ["KUBECONFIG"] = config = str(STATE / "kubeconfig")
    run(f"kubectl config set-cluster test --server https://{ADDRESS}:6443 --certificate-authority {cert}")
    run(f"kubectl config set-credentials test --token {token}")
    run("kubectl config set-context test --cluster test --user test")
    run("kubectl config use-context test")
    spawn(f"etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --log-outputs stderr"
          f" --advertise-client-urls http://127.0.0.1:2379 --name {socket.gethostname()}")
    spawn(f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS} --authorization-mode RBAC"
          f" --tls-cert-file {cert} --tls-private-key-file {key} --service-cluster-ip-range 10.96.0.0/16"
          f" --token-auth-file {write('tokens', f'{token},admin,admin,system:masters')}"
          f" --service-account-key-file {key} --service-account-signing-key-file {key} --service-account-issuer test"
          # The watch cache needs a newer etcd than Debian's.
          " --watch-cache=false --kubelet-preferred-address-types InternalIP")
    until("the API server", lambda: run("kubectl get --raw /readyz"))
    common = f"--kubeconfig {config} --leader-elect=false --secure-port 0"
    spawn(f"kube-controller-manager {common} --root-ca-file {cert} --service-account-private-key-file {key}")
    spawn(f"kube-scheduler {common}")


def start_runtime(image):
    addresses = {"type": "host-local", "subnet": "10.244.0.0/16", "routes": [{"dst": "0.0.0.0/0"}]}
    write("/etc/cni/net.d/pods.conf", {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": addresses})
    write("/etc/containerd/config.toml", f"""version = 2
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{os.environ["IMAGES"]}:pause"
        restrict_oom_score_adj = true
        disable_apparmor = true
        [plugins."io.containerd.grpc.v1.cri".cni]
        bin_dir = "/usr/lib/cni"
        """)
    spawn("containerd")
    until("containerd", lambda: run("ctr version"))
    run("ctr -n k8s.io images import /images.tar")
    imported = next(name for name in run("ctr -n k8s.io images list -q").split() if name.endswith(":node"))
    run(f"ctr -n k8s.io images tag {imported} {imported.rpartition('/')[0]}/{image}")


def start_node():
    config = write("kubelet.json", {
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{RUNTIME}", "clusterDNS": [ADDRESS], "clusterDomain": "cluster.local",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"}, "failSwapOn": False, "failCgroupV1": False, "oomScoreAdj": 0,
        "evictionHard": {"memory.available": "1Mi"}, "imageGCHighThresholdPercent": 100,
    })
    access = f"--kubeconfig {os.environ['KUBECONFIG']}"
    spawn(f"kubelet {access} --config {config} --node-ip {ADDRESS} --node-labels topology.kubernetes.io/zone={ZONE}")
    spawn(f"kube-proxy {access} --oom-score-adj 0 --conntrack-max-per-core 0 --masquerade-all")
    until("the node", lambda: run("kubectl wait --for condition=Ready node/machine"), 120)


def start_dns():
    """Serves the records that CoreDNS would: Services, and the ready endpoints that have a host name."""
    hosts, records, lock = write("hosts", ""), {}, threading.Lock()
    server = spawn(f"dnsmasq --no-daemon --user=root --no-resolv --no-hosts --addn-hosts={hosts} --local=/#/")
    until("dnsmasq", lambda: str(hosts) in Path("/logs/dnsmasq.log").read_text(), 30)

    def names(item):
        meta = item["metadata"]
        domain = f"{meta['namespace']}.svc.cluster.local"
        if item["kind"] == "Service" and item["spec"]["clusterIP"] != "None":
            yield f"{item['spec']['clusterIP']} {meta['name']}.{domain}\n"
        for point in item.get("endpoints") or []:
            if "hostname" in point and point["conditions"]["ready"]:
                service = meta["labels"]["kubernetes.io/service-name"]
                yield f"{point['addresses'][0]} {point['hostname']}.{service}.{domain}\n"

    def watch(path):
        command = ["kubectl", "get", "--raw", f"{path}?watch=1&timeoutSeconds=3600"]
        for event in map(json.loads, subprocess.Popen(command, stdout=subprocess.PIPE).stdout):
            item = event["object"]
            with lock:
                records[item["metadata"]["uid"]] = "" if event["type"] == "DELETED" else "".join(names(item))
                write("hosts.new", "".join(records.values())).replace(hosts)
                server.send_signal(signal.SIGHUP)

    for path in "/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices":
        threading.Thread(target=watch, args=[path], daemon=True).start()


def add_resources():
    """Volumes that look like new ext4 file systems, and the kinds of the Prometheus Operator without their schemas."""
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(30):
        path = STATE / f"volume{number}"
        (path / "lost+found").mkdir(0o700, parents=True)
        create("v1", "PersistentVolume", path.name, spec={
            "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
        })
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in "ServiceMonitor", "PrometheusRule":
        plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
        create("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.{group}", spec={
            "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        })


def start(image):
    assert socket.gethostname() == "machine" and Path("/images.tar").exists(), "start this with run.sh"
    prepare()
    start_control_plane()
    start_runtime(image)
    start_node()
    start_dns()
    add_resources()
