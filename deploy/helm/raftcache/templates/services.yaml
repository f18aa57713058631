{{- $ports := include "raftcache.ports" . | fromYaml -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "raftcache.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.trafficDistribution }}
  trafficDistribution: {{ . }}
  {{- end }}
  selector:
    {{- include "raftcache.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := omit $ports "peer" }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
    {{- if .Values.purpose }}
    - {name: redis, port: 6379, targetPort: resp}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftcache.metadata" (list . "-headless") | nindent 2 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # Nodes must find each other before they are ready, and while they drain.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftcache.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
