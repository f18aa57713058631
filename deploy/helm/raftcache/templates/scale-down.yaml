{{- /* Unlike the preStop hook, this Job can refuse: if it fails, Helm deletes no pod. */ -}}
{{- $installed := include "raftcache.installed" . | fromJson -}}
{{- $pods := int .Values.replicaCount -}}
{{- if and $pods (lt $pods (dig "spec" "replicas" 0 $installed | int)) -}}
{{- /* The drain runs before the pods get a new memory limit. */ -}}
{{- $before := include "raftcache.mib" (first $installed.spec.template.spec.containers).resources.limits.memory -}}
{{- $memory := min $before (include "raftcache.mib" .Values.resources.limits.memory) -}}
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
            - --node-size-max={{ div $memory 4 }}Mi
            - --wait={{ .Values.stopTimeoutSeconds }}s
            - --http={{ include "raftcache.host" . }}:8081
          {{- include "raftcache.clientContainer" . | nindent 10 }}
{{- end }}
