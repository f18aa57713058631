{{- $name := include "raftcache.name" . -}}
{{- $fixed := include "raftcache.fixed" . -}}
{{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.tls.existingSecret) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "raftcache.metadata" (list . "") | nindent 2 }}
  annotations:
    raftcache/fixed: {{ squote $fixed }}
    raftcache/generated: {{ include "raftcache.generatedKeys" . | squote }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-headless
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 0}
  selector:
    matchLabels:
      {{- include "raftcache.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "raftcache.selector" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: raftcache
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      # The preStop hook, shutdown.heal_timeout with durability memory, and a minute for the hand-over.
      terminationGracePeriodSeconds: {{ mul .Values.stopTimeoutSeconds (ternary 2 1 (eq .Values.durability "memory")) | add 60 }}
      topologySpreadConstraints:
        - topologyKey: {{ quote .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector:
            matchLabels:
              {{- include "raftcache.selector" . | nindent 14 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "raftcache.selector" . | fromYaml)) }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- toYaml (list $term) | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- toYaml (list (dict "weight" 100 "podAffinityTerm" $term)) | nindent 12 }}
          {{- end }}
      {{- include "raftcache.pod" . | nindent 6 }}
        - {name: config, emptyDir: {}}
        {{- if not .Values.persistence.enabled }}
        - {name: data, emptyDir: {}}
        {{- end }}
      initContainers:
        - name: init
          args:
            - kubernetes
            - init
            - --to=/etc/raftcache/pod/node.toml
            - --http={{ include "raftcache.host" . }}:8081
            {{- if .Values.zones.fromNode }}
            - --zone-label={{ .Values.zones.label }}
            {{- end }}
          {{- include "raftcache.container" . | nindent 10 }}
            - {name: config, mountPath: /etc/raftcache/pod}
          env:
            {{- include "raftcache.podEnv" . | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
      containers:
        - name: raftcache
          args: [serve]
          {{- include "raftcache.container" . | nindent 10 }}
            - {name: config, mountPath: /etc/raftcache/pod, readOnly: true}
            - {name: data, mountPath: /var/lib/raftcache}
          env:
            {{- include "raftcache.podEnv" . | nindent 12 }}
            - {name: RAFTCACHE_CONFIG, value: /etc/raftcache/pod/node.toml}
            {{- include "raftcache.settings" . | trim | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $port, $number := include "raftcache.ports" . | fromYaml }}
            - {name: {{ $port }}, containerPort: {{ $number }}}
            {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          lifecycle:
            preStop:
              exec:
                command: [/usr/bin/raftcache, kubernetes, pre-stop, --wait={{ .Values.stopTimeoutSeconds }}s]
          startupProbe:
            httpGet: {path: /live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div .Values.startTimeoutSeconds 2 }}
            terminationGracePeriodSeconds: 60
          # Never /ready: a restart does not restore a quorum.
          livenessProbe:
            httpGet: {path: /live, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
  {{- if .Values.persistence.enabled }}
  # If a drain is cut short, the volume still holds replicas.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ get (fromJson $fixed) "persistence.size" | quote }}
  {{- end }}
