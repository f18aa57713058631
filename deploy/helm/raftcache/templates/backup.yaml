{{- /* The defaults serve `helm upgrade --reuse-values` from a chart without backups. */ -}}
{{- $backup := .Values.backup | default dict -}}
{{- if $backup.url -}}
{{- /* With a user of its own, the pod does not get the password of `default`. */ -}}
{{- $values := deepCopy .Values -}}
{{- if $backup.userSecret }}{{ $_ := set $values.auth "existingSecret" "" }}{{ end -}}
{{- $client := dict "Values" $values "Chart" .Chart -}}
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
        metadata:
          labels:
            {{- include "raftcache.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- include "raftcache.pod" $client | nindent 10 }}
          containers:
            - name: backup
              args: {{ list "backup" "create" (printf "--keep=%d" ($backup.keep | default 7 | int)) $backup.url | toJson }}
              {{- include "raftcache.container" $client | nindent 14 }}
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              env:
                {{- include "raftcache.clientEnv" (list $client (include "raftcache.host" .)) | nindent 16 }}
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
{{- end }}
