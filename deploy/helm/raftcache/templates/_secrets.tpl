{{/* The Secret that an install generates. */}}
{{- define "raftcache.generatedName" -}}
{{ include "raftcache.name" . }}-credentials
{{- end }}

{{/* "true" or empty. With --reuse-values, an older release has no such value. */}}
{{- define "raftcache.isProtected" -}}
{{- if ne (toString .Values.auth.protectedMode) "false" }}true{{ end -}}
{{- end }}

{{/* The keys of the generated Secret that the pods use, as a JSON list. An upgrade adds none: a running cluster needs
several rounds for that. It drops one only for the user's own, so that no other value opens the cluster. */}}
{{- define "raftcache.generatedKeys" -}}
{{- $auth := .Values.auth -}}
{{- $installed := include "raftcache.installed" . | fromJson -}}
{{- $had := dig "metadata" "annotations" "raftcache/generated" "[]" $installed | fromJsonArray -}}
{{- $config := dict -}}
{{- include "raftcache.flatten" (list $config "" .Values.config) -}}
{{- $hasPeerTls := and .Values.tls.existingSecret (not (has (get $config "tls.peer") (list "off" "accept"))) -}}
{{- $keys := list -}}
{{- $missing := list -}}
{{- if not $auth.existingSecret -}}
  {{- if has "password" $had }}{{ $keys = append $keys "password" }}{{ else }}{{ $missing = append $missing "password" }}{{ end -}}
{{- end -}}
{{- if not $auth.clusterSecretKey -}}
  {{- if has "cluster-secret" $had -}}
    {{- $keys = append $keys "cluster-secret" -}}
  {{- else if not $hasPeerTls -}}
    {{- $missing = append $missing "cluster-secret" -}}
  {{- end -}}
{{- end -}}
{{- if and $missing (include "raftcache.isProtected" .) -}}
  {{- if $installed -}}
    {{- $texts := dict "password" "no password (auth.existingSecret)" "cluster-secret" "no proof between nodes (auth.clusterSecretKey or tls.existingSecret)" -}}
    {{- $lacks := list -}}
    {{- range $missing }}{{ $lacks = append $lacks (get $texts .) }}{{ end -}}
    {{- fail (printf "the release has %s, so its new pods would not start. Set auth.protectedMode=false to keep it open. docs/operate/kubernetes.md says how to secure a running cluster" (join " and " $lacks)) -}}
  {{- end -}}
  {{- $keys = $missing -}}
{{- end -}}
{{- toJson $keys -}}
{{- end }}

{{/* The Secrets that a pod mounts, by their directory in /etc/raftcache, as JSON. With `hasOwnUser` in the context,
the pod gets no password of `default`. */}}
{{- define "raftcache.secrets" -}}
{{- $secrets := dict -}}
{{- with .Values.tls.existingSecret }}{{ $_ := set $secrets "tls" . }}{{ end -}}
{{- if not .hasOwnUser -}}
  {{- with .Values.auth.existingSecret }}{{ $_ := set $secrets "auth" . }}{{ end -}}
  {{- if include "raftcache.generatedKeys" . | fromJsonArray -}}
    {{- $_ := set $secrets "credentials" (include "raftcache.generatedName" .) -}}
  {{- end -}}
{{- end -}}
{{- toJson $secrets -}}
{{- end }}

{{/* The file with the password of `default`; empty if there is none. */}}
{{- define "raftcache.passwordFile" -}}
{{- if .Values.auth.existingSecret -}}
/etc/raftcache/auth/{{ .Values.auth.passwordKey }}
{{- else if has "password" (include "raftcache.generatedKeys" . | fromJsonArray) -}}
/etc/raftcache/credentials/password
{{- end -}}
{{- end }}
