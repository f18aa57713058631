{{- define "raftcache.ports" -}}
grpc: 8080
http: 8081
resp: 7001
resp-cluster: 7101
{{- if .Values.sentinelPorts }}
sentinel: 27001
resp-sentinel: 27101
{{- end }}
peer: 9001
{{- end }}

{{/* The fields that every pod has. Ends inside `volumes`. */}}
{{- define "raftcache.pod" -}}
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
volumes:
  {{- range $name, $secret := include "raftcache.secrets" . | fromJson }}
  - name: {{ $name }}
    secret: {secretName: {{ quote $secret }}, defaultMode: 288}  # 0440
  {{- end }}
{{- end }}

{{/* The fields that every container has. Ends inside `volumeMounts`. */}}
{{- define "raftcache.container" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion | toJson | trimAll "\"" -}}
image: {{ printf "%s:%s" .Values.image.repository $tag | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
volumeMounts:
  {{- range $name, $_ := include "raftcache.secrets" . | fromJson }}
  - {name: {{ $name }}, mountPath: /etc/raftcache/{{ $name }}, readOnly: true}
  {{- end }}
{{- end }}

{{/* Variables of the command line: for hooks, tests and `kubectl exec`. Takes the context and the host to ask. */}}
{{- define "raftcache.clientEnv" -}}
{{- $values := (first .).Values -}}
- {name: RAFTCACHE_ADDR, value: "{{ last . }}:8080"}
{{- if $values.tls.existingSecret }}
- {name: RAFTCACHE_CACERT, value: /etc/raftcache/tls/ca.crt}
- {name: RAFTCACHE_TLS_SERVER_NAME, value: node.raftcache.internal}
{{- end }}
{{- with and (not (first .).hasOwnUser) (include "raftcache.passwordFile" (first .)) }}
- {name: RAFTCACHE_PASSWORD_FILE, value: {{ quote . }}}
{{- end }}
{{- end }}

{{/* A container that runs one command against the client Service. */}}
{{- define "raftcache.clientContainer" -}}
{{ include "raftcache.container" . }}
env:
  {{- include "raftcache.clientEnv" (list . (include "raftcache.host" .)) | nindent 2 }}
resources:
  requests: {cpu: 50m}
  limits: {memory: 128Mi}
{{- end }}

{{/* Variables of the containers in a node's pod. */}}
{{- define "raftcache.podEnv" -}}
{{ include "raftcache.clientEnv" (list . "127.0.0.1") }}
{{- range $name, $path := dict "POD_NAME" "metadata.name" "POD_UID" "metadata.uid" "POD_HOST" "spec.nodeName" }}
- name: {{ $name }}
  valueFrom: {fieldRef: {fieldPath: {{ $path }}}}
{{- end }}
{{- end }}
