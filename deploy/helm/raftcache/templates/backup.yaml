{{- /* The pod template of the CronJob and of the Deployment. */ -}}
{{- define "raftcache.backupPod" -}}
{{- $backup := .Values.backup -}}
{{- $client := dict "Values" .Values "Chart" .Chart "Release" .Release "hasOwnUser" (not (empty $backup.userSecret)) -}}
metadata:
  labels:
    {{- include "raftcache.labels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $backup.follow | default false | ternary "backup-follow" "backup" }}
spec:
  restartPolicy: {{ $backup.follow | default false | ternary "Always" "Never" }}
  automountServiceAccountToken: false
  {{- with $backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- include "raftcache.pod" $client | nindent 2 }}
  containers:
    - name: backup
      {{- if $backup.follow }}
      args: {{ list "backup" "follow" (print "--retain=" ($backup.retain | default "2d")) $backup.url | toJson }}
      {{- else }}
      args: {{ list "backup" "create" (printf "--keep=%d" ($backup.keep | default 7 | int)) $backup.url | toJson }}
      {{- end }}
      {{- include "raftcache.container" $client | nindent 6 }}
      {{- with $backup.existingSecret }}
      envFrom:
        - secretRef: {name: {{ quote . }}}
      {{- end }}
      env:
        {{- include "raftcache.clientEnv" (list $client (include "raftcache.host" .)) | nindent 8 }}
        {{- with $backup.userSecret }}
        - name: RAFTCACHE_USER
          valueFrom: {secretKeyRef: {name: {{ quote . }}, key: username}}
        - name: RAFTCACHE_PASSWORD
          valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
        {{- end }}
        {{- range $name, $value := $backup.env }}
        - {name: {{ quote $name }}, value: {{ quote $value }}}
        {{- end }}
      resources:
        requests: {cpu: 100m}
        limits: {memory: 512Mi}
{{- end -}}

{{- /* The defaults serve `helm upgrade --reuse-values` from a chart without backups. */ -}}
{{- $backup := .Values.backup | default dict -}}
{{- if and $backup.url $backup.follow -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftcache.metadata" (list . "-backup") | nindent 2 }}
spec:
  # S3 has no lock, so only one pod may write to the location.
  replicas: {{ min 1 .Values.replicaCount }}
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "raftcache.labels" . | nindent 6 }}
      app.kubernetes.io/component: backup-follow
  template:
    {{- include "raftcache.backupPod" . | nindent 4 }}
{{- else if $backup.url -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* The name of a CronJob has at most 52 characters. */}}
  {{- $name := include "raftcache.name" . }}
  name: {{ gt (len $name) 45 | ternary (print (trunc 37 $name) (sha256sum $name | trunc 8)) $name }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "raftcache.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "0 3 * * *" | quote }}
  suspend: {{ not .Values.replicaCount }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A pod that never starts would block all later backups.
      activeDeadlineSeconds: 82800
      template:
        {{- include "raftcache.backupPod" . | nindent 8 }}
{{- end }}
