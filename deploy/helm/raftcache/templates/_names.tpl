{{/* At most 52 characters: the label controller-revision-hash adds 11. */}}
{{- define "raftcache.name" -}}
{{- $name := ternary .Release.Name (printf "%s-raftcache" .Release.Name) (contains "raftcache" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The host of the client Service. */}}
{{- define "raftcache.host" -}}
{{ include "raftcache.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The domain of the pods. */}}
{{- define "raftcache.domain" -}}
{{ include "raftcache.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Alerts and dashboards take each Prometheus job with "raftcache" in its name as one cluster. */}}
{{- define "raftcache.job" -}}
raftcache/{{ .Release.Namespace }}/{{ include "raftcache.name" . }}
{{- end }}

{{- define "raftcache.labels" -}}
app.kubernetes.io/name: raftcache
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the pods of hooks and tests. */}}
{{- define "raftcache.selector" -}}
{{ include "raftcache.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Takes the context and a suffix for the name. Ends inside `labels`. */}}
{{- define "raftcache.metadata" -}}
{{- $root := first . -}}
name: {{ include "raftcache.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "raftcache.labels" $root | nindent 2 }}
{{- end }}
