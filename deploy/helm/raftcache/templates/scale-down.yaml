{{- /* Unlike the preStop hook, this Job can refuse: if it fails, Helm deletes no pod. */ -}}
{{- $installed := include "raftcache.installed" . | fromJson -}}
{{- $pods := int .Values.replicaCount -}}
{{- if and $pods (lt $pods (dig "spec" "replicas" 0 $installed | int)) -}}
{{- /* The drain runs before the pods get their new sizes, so the shards must fit both. */ -}}
{{- $node := first $installed.spec.template.spec.containers -}}
{{- $oldMemory := include "raftcache.mib" $node.resources.limits.memory -}}
{{- $memory := include "raftcache.mib" .Values.resources.limits.memory -}}
{{- $oldTier := 0 -}}
{{- range $node.env -}}
  {{- if eq .name "RAFTCACHE_TIER__SIZE_MAX" }}{{ $oldTier = include "raftcache.mib" .value }}{{ end -}}
{{- end -}}
{{- $tier := include "raftcache.tierMib" . | int -}}
{{- /* The factors are those of raftcache.fixed. */ -}}
{{- $size := min (div $oldTier 2 | default (include "raftcache.dataMib" $oldMemory | max (div $oldMemory 4))) (div $tier 2 | default (include "raftcache.dataMib" $memory | max (div $memory 4))) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftcache.metadata" (list . "-scale-down") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add .Values.stopTimeoutSeconds 60 }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "raftcache.labels" . | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "raftcache.pod" . | nindent 6 }}
      containers:
        - name: drain
          args:
            - kubernetes
            - scale-down
            - --to={{ $pods }}
            - --node-size-max={{ $size }}Mi
            {{- if $tier }}
            - --node-memory-max={{ div (min $oldMemory $memory) 3 }}Mi
            {{- end }}
            - --wait={{ .Values.stopTimeoutSeconds }}s
            - --http={{ include "raftcache.host" . }}:8081
          {{- include "raftcache.clientContainer" . | nindent 10 }}
{{- end }}
