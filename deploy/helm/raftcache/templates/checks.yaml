{{- /* Rules between values. The schema would refuse these too vaguely. */ -}}
{{- with .Values -}}
{{- $minPods := max .cluster.minPods .cluster.replicas -}}
{{- if and .replicaCount (lt (int .replicaCount) $minPods) -}}
  {{- fail (printf "replicaCount is %v, but cluster.replicas and cluster.minPods need at least %d" .replicaCount $minPods) -}}
{{- end -}}
{{- if and (not .persistence.enabled) (or (ne .durability "memory") (eq (int .cluster.replicas) 1)) -}}
  {{- fail "persistence.enabled=false needs durability=memory, and cluster.replicas of 3 or 5" -}}
{{- end -}}
{{- if and .purpose .maxmemoryPolicy (ne (eq (toString .purpose) "store") (eq (toString .maxmemoryPolicy | lower) "noeviction")) -}}
  {{- fail (printf "purpose=%s contradicts maxmemoryPolicy=%s: a cache evicts, and a store does not" .purpose .maxmemoryPolicy) -}}
{{- end -}}
{{- if and (eq (toString .purpose) "store") (eq .durability "memory") -}}
  {{- fail "purpose=store needs durability=wal or wal-async, because it must not restart empty" -}}
{{- end -}}
{{- if and (or .auth.aclKey .auth.clusterSecretKey) (not .auth.existingSecret) -}}
  {{- fail "auth.aclKey and auth.clusterSecretKey need auth.existingSecret" -}}
{{- end -}}
{{- with .backup -}}
{{- if and .follow (not .url) -}}
  {{- fail "backup.follow needs backup.url" -}}
{{- end -}}
{{- if and .url (not .existingSecret) (not .serviceAccountName) -}}
  {{- fail "backup.url needs credentials: backup.existingSecret or backup.serviceAccountName" -}}
{{- end -}}
{{- end -}}
{{- if and .serviceMonitor.enabled (include "raftcache.passwordFile" $) (not .auth.openMetrics) (not .serviceMonitor.basicAuthSecret) -}}
  {{- fail "with a password, the ServiceMonitor needs serviceMonitor.basicAuthSecret or auth.openMetrics=true" -}}
{{- end -}}
{{- end -}}
