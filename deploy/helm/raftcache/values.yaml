# docs/operate/kubernetes.md explains these values.

image:
  # No image is published: build deploy/Dockerfile, and push it to your registry.
  repository: raftcache
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Pods. 0 stops the cluster and drains nothing.
replicaCount: 3

# Opens the ports for Sentinel clients.
sentinelPorts: true

# Empty: a full cluster evicts only cache entries, and keeps queues, locks and counters. As with `raftcache init`, a store
# evicts nothing, and a cache evicts any key and restarts a lost shard empty. Choose at the install. With either, the
# Service presents a plain Redis on port 6379.
purpose: ""
# Faster reads. The risk: a machine that is paused with its clocks can answer with old values for a moment.
leaseReads: false

# wal, wal-async or memory.
durability: wal

# The data of one pod at the install, such as 512Mi. Empty: derived from the memory limit.
maxmemory: ""
# The policy at the install, such as noeviction. Empty: that of purpose.
maxmemoryPolicy: ""

cluster:
  # The fewest pods that you will run. The shards are sized to fit on them. 0: cluster.replicas.
  minPods: 0
  # Replicas of each shard: 1, 3 or 5. To change it, run `raftcache replicas set` first.
  replicas: 3
  # The next two are fixed at the install.
  # A number, or auto. Empty: as installed, or else auto. With shardSize, a tier or more minPods, auto means 6.
  shards: ""
  # Empty: derived from maxmemory, or else from tier.size.
  shardSize: ""
  # Stops automatic splits, as a tier does.
  pauseSplits: false

resources:
  requests:
    cpu: 500m
  limits:
    # Kubernetes also uses it as the request.
    memory: 2Gi

# Fixed at the install.
persistence:
  # false needs durability memory. Then a cluster whose pods are all deleted starts empty, without an alarm.
  enabled: true
  # Empty: four times tier.size, or else twice the memory limit; plus 1Gi.
  size: ""
  # Empty: the default class.
  storageClass: ""

tier:
  # Space for cold values on the volume of each pod, such as 64Gi. Empty: no disk tier.
  size: ""

# How long a stopping pod may drain, or wait for the replicas of other pods.
stopTimeoutSeconds: 900
# How long a starting pod may read its logs.
startTimeoutSeconds: 600

tls:
  # A Secret with tls.crt, tls.key and ca.crt. The certificate needs the name node.raftcache.internal.
  existingSecret: ""

# An install generates the password and the cluster secret that you do not give, in the Secret NAME-credentials.
auth:
  # false: generate nothing, and let the pods start without them. Then whoever reaches a pod has all keys.
  protectedMode: true
  # A Secret with the keys below.
  existingSecret: ""
  # The password of the user `default`. The hooks log in with it.
  passwordKey: password
  # An ACL file with further users.
  aclKey: ""
  # cluster.secret, which authenticates nodes without TLS.
  clusterSecretKey: ""
  # Serve /metrics without a user.
  openMetrics: false

zones:
  label: topology.kubernetes.io/zone
  # Place the replicas of a shard in different zones. Creates a ClusterRole that may get nodes.
  fromNode: true
  # ScheduleAnyway or DoNotSchedule, when pods cannot be spread evenly over zones.
  whenUnsatisfiable: ScheduleAnyway
# hard: never two pods on one Kubernetes node. soft: only if there is no other node.
podAntiAffinity: soft

service:
  type: ClusterIP
  annotations: {}
  # PreferClose sends clients to a node in their own zone, from Kubernetes 1.31 on. Empty: to any node.
  trafficDistribution: ""
clusterDomain: cluster.local
# Listen on IPv6 as well.
ipv6: false

podDisruptionBudget:
  enabled: true

# A CronJob, or with `follow` a Deployment: see docs/operate/backup.md.
backup:
  # s3://BUCKET/PREFIX. Empty: no backups.
  url: ""
  schedule: "0 3 * * *"
  keep: 7
  # Stores every write, for docs/operate/point-in-time.md. Replaces the CronJob, so `schedule` and `keep` do not apply.
  follow: false
  # With `follow`: how far back a restore can go.
  retain: 2d
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  existingSecret: ""
  # Instead of the Secret: a ServiceAccount that has an IAM role.
  serviceAccountName: ""
  # Further variables, such as AWS_REGION and AWS_ENDPOINT_URL.
  env: {}
  # A Secret with `username` and `password` of a user with the preset backup. Empty: the user `default`.
  userSecret: ""

# These two need the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # A Secret with `username` and `password` of a user with the preset monitor.
  basicAuthSecret: ""
prometheusRule:
  enabled: false
  # Where your team reads the runbook.
  runbookUrl: docs/operate/runbook.md
  labels: {}

# Other settings of docs/reference/configuration.md, nested or with dots: {log.filter: debug}.
config: {}
extraEnv: []

fullnameOverride: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
