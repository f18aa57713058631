{{- $name := include "raftcache.generatedName" . -}}
{{- $isAbsent := and (include "raftcache.generatedKeys" . | fromJsonArray) (not (lookup "v1" "Secret" .Release.Namespace $name)) -}}
{{- /* The second lookup gives a list, also of no items, unless there is no cluster. `helm template` must print no secret. */ -}}
{{- if and $isAbsent (lookup "apps/v1" "StatefulSet" .Release.Namespace "") -}}
{{- if .Release.IsUpgrade -}}
  {{- fail (printf "the Secret %s is missing, and only an install generates it. Create it with the password and the cluster-secret in use. If the cluster has none, set auth.protectedMode=false" $name) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftcache.metadata" (list . "-credentials") | nindent 2 }}
  annotations:
    # A hook is no part of the release. So upgrades and rollbacks leave it alone, and it stays with the volumes.
    helm.sh/hook: pre-install
stringData:
  password: {{ randAlphaNum 40 | quote }}
  cluster-secret: {{ randAlphaNum 40 | quote }}
{{- end }}
