apiVersion: v1
kind: Pod
metadata:
  {{- include "raftcache.metadata" (list . "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "raftcache.pod" . | nindent 2 }}
  initContainers:
    - name: set
      args: [set, "raftcache:helm-test", ok, --ttl=5m]
      {{- include "raftcache.clientContainer" . | nindent 6 }}
    - name: get
      args: [get, "raftcache:helm-test"]
      {{- include "raftcache.clientContainer" . | nindent 6 }}
  containers:
    - name: status
      args: [status]
      {{- include "raftcache.clientContainer" . | nindent 6 }}
