{{- if .Values.prometheusRule.enabled -}}
{{- $rules := .Files.Get "files/alerts.yml" | replace "docs/operate/runbook.md" .Values.prometheusRule.runbookUrl -}}
{{- if not (contains "groups:" $rules) -}}
  {{- fail "files/alerts.yml must be a link to deploy/prometheus/alerts.yml, or a copy of it" -}}
{{- end -}}
{{- if not (.Values.backup | default dict).url -}}
  {{- /* Removes the rule with its comment: a cache may need no backups. */ -}}
  {{- $rules = regexReplaceAll `( *#.*\n)* *- alert: RaftcacheBackupMissing\s(?s:.*?)runbook_url: .*` $rules "" -}}
{{- end -}}
{{- if .Values.serviceMonitor.enabled -}}
  {{- /* Otherwise two releases would each alert for both. */ -}}
  {{- $rules = replace `job=~".*raftcache.*"` (printf "job=%q" (include "raftcache.job" .)) $rules -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "raftcache.metadata" (list . "") | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $rules | trim | nindent 2 }}
{{- end }}
