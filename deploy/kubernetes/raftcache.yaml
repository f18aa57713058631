# Rendered from deploy/helm/raftcache by `make manifests`. Do not edit.
# The pods wait for the Secret raftcache-credentials, which you create: see docs/operate/kubernetes.md.
---
# Source: raftcache/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftcache
      app.kubernetes.io/instance: "raftcache"
      app.kubernetes.io/component: node
---
# Source: raftcache/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
---
# Source: raftcache/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "raftcache:raftcache:zone"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
# Source: raftcache/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "raftcache:raftcache:zone"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "raftcache:raftcache:zone"}
subjects:
  - {kind: ServiceAccount, name: raftcache, namespace: "raftcache"}
---
# Source: raftcache/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
rules:
  # The preStop hook tells a scale-down from a restart, and reports why it waits.
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [raftcache], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
# Source: raftcache/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: raftcache}
subjects:
  - {kind: ServiceAccount, name: raftcache, namespace: "raftcache"}
---
# Source: raftcache/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
    app.kubernetes.io/component: node
  ports:
    - {name: grpc, port: 8080, targetPort: grpc}
    - {name: http, port: 8081, targetPort: http}
    - {name: resp, port: 7001, targetPort: resp}
    - {name: resp-cluster, port: 7101, targetPort: resp-cluster}
    - {name: resp-sentinel, port: 27101, targetPort: resp-sentinel}
    - {name: sentinel, port: 27001, targetPort: sentinel}
---
# Source: raftcache/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: raftcache-headless
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # Nodes must find each other before they are ready, and while they drain.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
    app.kubernetes.io/component: node
  ports:
    - {name: grpc, port: 8080, targetPort: grpc}
    - {name: http, port: 8081, targetPort: http}
    - {name: peer, port: 9001, targetPort: peer}
    - {name: resp, port: 7001, targetPort: resp}
    - {name: resp-cluster, port: 7101, targetPort: resp-cluster}
    - {name: resp-sentinel, port: 27101, targetPort: resp-sentinel}
    - {name: sentinel, port: 27001, targetPort: sentinel}
---
# Source: raftcache/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftcache
  namespace: "raftcache"
  labels:
    app.kubernetes.io/name: raftcache
    app.kubernetes.io/instance: "raftcache"
  annotations:
    raftcache/fixed: '{"cluster.replicas":3,"cluster.shardSize":"806Mi","cluster.shards":"auto","durability":"wal","maxmemory":"806Mi","persistence.enabled":true,"persistence.size":"5Gi"}'
    raftcache/generated: '["password","cluster-secret"]'
spec:
  replicas: 3
  serviceName: raftcache-headless
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: raftcache
      app.kubernetes.io/instance: "raftcache"
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: raftcache
        app.kubernetes.io/name: raftcache
      annotations:
        kubectl.kubernetes.io/default-container: raftcache
    spec:
      serviceAccountName: raftcache
      # The preStop hook, shutdown.heal_timeout with durability memory, and a minute for the hand-over.
      terminationGracePeriodSeconds: 960
      topologySpreadConstraints:
        - topologyKey: "topology.kubernetes.io/zone"
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: raftcache
              app.kubernetes.io/instance: "raftcache"
              app.kubernetes.io/component: node
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - podAffinityTerm:
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/component: node
                    app.kubernetes.io/instance: raftcache
                    app.kubernetes.io/name: raftcache
                topologyKey: kubernetes.io/hostname
              weight: 100
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      volumes:
        - name: credentials
          secret: {secretName: "raftcache-credentials", defaultMode: 288}  # 0440
        - {name: config, emptyDir: {}}
      initContainers:
        - name: init
          args:
            - kubernetes
            - init
            - --to=/etc/raftcache/pod/node.toml
            - --http=raftcache.raftcache.svc.cluster.local:8081
            - --zone-label=topology.kubernetes.io/zone
          image: "raftcache:0.1.6"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: credentials, mountPath: /etc/raftcache/credentials, readOnly: true}
            - {name: config, mountPath: /etc/raftcache/pod}
          env:
            - {name: RAFTCACHE_ADDR, value: "127.0.0.1:8080"}
            - {name: RAFTCACHE_PASSWORD_FILE, value: "/etc/raftcache/credentials/password"}
            - name: POD_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
      containers:
        - name: raftcache
          args: [serve]
          image: "raftcache:0.1.6"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: credentials, mountPath: /etc/raftcache/credentials, readOnly: true}
            - {name: config, mountPath: /etc/raftcache/pod, readOnly: true}
            - {name: data, mountPath: /var/lib/raftcache}
          env:
            - {name: RAFTCACHE_ADDR, value: "127.0.0.1:8080"}
            - {name: RAFTCACHE_PASSWORD_FILE, value: "/etc/raftcache/credentials/password"}
            - name: POD_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - {name: RAFTCACHE_CONFIG, value: /etc/raftcache/pod/node.toml}
            - name: RAFTCACHE_ADVERTISE__GRPC
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:8080"
            - name: RAFTCACHE_ADVERTISE__HTTP
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:8081"
            - name: RAFTCACHE_ADVERTISE__PEER
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:9001"
            - name: RAFTCACHE_ADVERTISE__RESP
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:7001"
            - name: RAFTCACHE_ADVERTISE__RESP_CLUSTER
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:7101"
            - name: RAFTCACHE_ADVERTISE__RESP_SENTINEL
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:27101"
            - name: RAFTCACHE_ADVERTISE__SENTINEL
              value: "$(POD_NAME).raftcache-headless.raftcache.svc.cluster.local:27001"
            - name: RAFTCACHE_AUTH__OPEN_METRICS
              value: "false"
            - name: RAFTCACHE_AUTH__PASSWORD_FILE
              value: "/etc/raftcache/credentials/password"
            - name: RAFTCACHE_AUTH__REQUIRED
              value: "true"
            - name: RAFTCACHE_CLUSTER__EXPECTED_NODES
              value: "3"
            - name: RAFTCACHE_CLUSTER__MAXMEMORY
              value: "806Mi"
            - name: RAFTCACHE_CLUSTER__REPLICAS
              value: "3"
            - name: RAFTCACHE_CLUSTER__SECRET_FILE
              value: "/etc/raftcache/credentials/cluster-secret"
            - name: RAFTCACHE_CLUSTER__SEEDS
              value: "raftcache-0.raftcache-headless.raftcache.svc.cluster.local:9001,raftcache-1.raftcache-headless.raftcache.svc.cluster.local:9001,raftcache-2.raftcache-headless.raftcache.svc.cluster.local:9001"
            - name: RAFTCACHE_CLUSTER__SHARDS
              value: "auto"
            - name: RAFTCACHE_DURABILITY
              value: "wal"
            - name: RAFTCACHE_LISTEN__GRPC
              value: "0.0.0.0:8080"
            - name: RAFTCACHE_LISTEN__HTTP
              value: "0.0.0.0:8081"
            - name: RAFTCACHE_LISTEN__PEER
              value: "0.0.0.0:9001"
            - name: RAFTCACHE_LISTEN__RESP
              value: "0.0.0.0:7001"
            - name: RAFTCACHE_LISTEN__RESP_CLUSTER
              value: "0.0.0.0:7101"
            - name: RAFTCACHE_LISTEN__RESP_SENTINEL
              value: "0.0.0.0:27101"
            - name: RAFTCACHE_LISTEN__SENTINEL
              value: "0.0.0.0:27001"
            - name: RAFTCACHE_MEMORY__PROCESS_MAX
              value: "1740Mi"
            - name: RAFTCACHE_NODE__DATA_DIR
              value: "/var/lib/raftcache"
            - name: RAFTCACHE_NODE__ID
              value: "from-hostname"
            - name: RAFTCACHE_SHUTDOWN__HEAL_TIMEOUT
              value: "900s"
            - name: RAFTCACHE_SHUTDOWN__UNREADY
              value: "5s"
          ports:
            - {name: grpc, containerPort: 8080}
            - {name: http, containerPort: 8081}
            - {name: peer, containerPort: 9001}
            - {name: resp, containerPort: 7001}
            - {name: resp-cluster, containerPort: 7101}
            - {name: resp-sentinel, containerPort: 27101}
            - {name: sentinel, containerPort: 27001}
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
          lifecycle:
            preStop:
              exec:
                command: [/usr/bin/raftcache, kubernetes, pre-stop, --wait=900s]
          startupProbe:
            httpGet: {path: /live, port: http, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
            terminationGracePeriodSeconds: 60
          # Never /ready: a restart does not restore a quorum.
          livenessProbe:
            httpGet: {path: /live, port: http, scheme: HTTP}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: HTTP}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
  # If a drain is cut short, the volume still holds replicas.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "5Gi"
