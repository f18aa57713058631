{{/* Takes a dict to fill, a prefix, and settings that are nested or have dots. */}}
{{- define "raftcache.flatten" -}}
{{- range $key, $value := index . 2 -}}
  {{- $key = print (index $ 1) $key -}}
  {{- if kindIs "map" $value -}}
    {{- include "raftcache.flatten" (list (first $) (print $key ".") $value) -}}
  {{- else if not (kindIs "invalid" $value) -}}
    {{- $text := ternary (join "," $value) (toJson $value) (has (kindOf $value) (list "slice" "string")) -}}
    {{- /* Kubernetes expands $(NAME) in a variable. */ -}}
    {{- $_ := set (first $) $key (replace "$" "$$" $text) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The node's settings as variables. None depends on replicaCount, so scaling restarts no pod. */}}
{{- define "raftcache.settings" -}}
{{- $domain := include "raftcache.domain" . -}}
{{- $fixed := include "raftcache.fixed" . | fromJson -}}
{{- $seeds := list -}}
{{- range until (int .Values.cluster.replicas) -}}
  {{- $seeds = append $seeds (printf "%s-%d.%s:9001" (include "raftcache.name" $) . $domain) -}}
{{- end -}}
{{- $own := dict "durability" .Values.durability "node.id" "from-hostname" "node.data_dir" "/var/lib/raftcache"
  "cluster.seeds" (join "," $seeds) "cluster.expected_nodes" (len $seeds) "cluster.replicas" (len $seeds)
  "cluster.shards" (get $fixed "cluster.shards")
  "shutdown.unready" "5s" "shutdown.heal_timeout" (printf "%vs" .Values.stopTimeoutSeconds) -}}
{{- if and (kindIs "string" (get $fixed "cluster.shards")) (or (include "raftcache.tierMib" . | int) .Values.cluster.pauseSplits) -}}
  {{- $_ := set $own "cluster.shards" 1 -}}
{{- end -}}
{{- if $fixed.maxmemory -}}
  {{- $_ := set $own "cluster.maxmemory" $fixed.maxmemory -}}
{{- else -}}
  {{- $_ := set $own "cluster.shard_size_max" (get $fixed "cluster.shardSize") -}}
{{- end -}}
{{- range $name, $port := include "raftcache.ports" . | fromYaml -}}
  {{- $_ := set $own (print "listen." (snakecase $name)) (printf "%s:%v" (ternary "[::]" "0.0.0.0" $.Values.ipv6) $port) -}}
  {{- $_ = set $own (print "advertise." (snakecase $name)) (printf "$(POD_NAME).%s:%v" $domain $port) -}}
{{- end -}}
{{- with include "raftcache.tierMib" . | int -}}
  {{- $own = merge $own (dict "tier.dir" "/var/lib/raftcache/tier" "tier.size_max" (printf "%dMi" .)) -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
  {{- range $key, $file := dict "cert" "tls.crt" "key" "tls.key" "ca" "ca.crt" -}}
    {{- $_ := set $own (print "tls." $key) (print "/etc/raftcache/tls/" $file) -}}
  {{- end -}}
{{- end -}}
{{- $auth := .Values.auth -}}
{{- with include "raftcache.passwordFile" . -}}
  {{- $own = merge $own (dict "auth.password_file" . "auth.required" "true" "auth.open_metrics" (toString $auth.openMetrics)) -}}
{{- end -}}
{{- range $key, $file := dict "auth.acl_file" $auth.aclKey "cluster.secret_file" $auth.clusterSecretKey -}}
  {{- if $file }}{{ $_ := set $own $key (print "/etc/raftcache/auth/" $file) }}{{ end -}}
{{- end -}}
{{- if has "cluster-secret" (include "raftcache.generatedKeys" . | fromJsonArray) -}}
  {{- $_ := set $own "cluster.secret_file" "/etc/raftcache/credentials/cluster-secret" -}}
{{- end -}}
{{- /* Images before 0.1.6 are always open, and refuse this variable. */ -}}
{{- if not (or (include "raftcache.isProtected" .) (regexMatch "^v?0\\.1\\.[0-5]($|[-+_])" (toString .Values.image.tag))) -}}
  {{- $_ := set $own "auth.protected_mode" "false" -}}
{{- end -}}
{{- $config := dict "memory.process_max" (printf "%dMi" (div (mul 85 (include "raftcache.mib" .Values.resources.limits.memory)) 100)) -}}
{{- /* The choice of `raftcache init`. */ -}}
{{- if .Values.purpose }}{{ $_ := set $config "resp.standalone" "true" }}{{ end -}}
{{- if eq (toString .Values.purpose) "store" -}}
  {{- $_ := set $own "cluster.eviction" "noeviction" -}}
  {{- /* The default, but only after `upgrade finish`. An upgraded store must keep its order until then. */ -}}
  {{- $_ = set $config "resp.cross_shard" "ordered" -}}
{{- else if .Values.purpose -}}
  {{- $config = merge $config (dict "cluster.eviction" "allkeys-lru" "cluster.on_majority_loss" "empty") -}}
{{- end -}}
{{- if .Values.leaseReads }}{{ $_ := set $own "cluster.linearizable_reads" "lease" }}{{ end -}}
{{- with ternary "" .Values.maxmemoryPolicy (hasKey $own "cluster.eviction") }}{{ $_ := set $config "cluster.eviction" . }}{{ end -}}
{{- include "raftcache.flatten" (list $config "" .Values.config) -}}
{{- if and (eq (toString .Values.purpose) "cache") (eq (get $config "cluster.eviction" | toString | lower) "noeviction") -}}
  {{- fail "purpose=cache contradicts the policy noeviction: a cache evicts, and a store does not" -}}
{{- end -}}
{{- range $key, $value := $config -}}
  {{- if or (hasKey $own $key) (regexMatch "^(auth\\.|shutdown\\.|tls\\.(cert|key|ca)$|cluster\\.(secret(_file)?|maxmemory|shard_size_max)$)" $key) -}}
    {{- fail (printf "config: the chart manages %s; see values.yaml" $key) -}}
  {{- end -}}
  {{- if and (has $key (list "tls.http" "tls.grpc")) (not (has $value (list "auto" "on" "accept"))) -}}
    {{- fail (printf "config: %s must be \"on\" or \"accept\", because probes and hooks use that port" $key) -}}
  {{- end -}}
{{- end -}}
{{- range $key, $value := merge $own $config }}
- name: RAFTCACHE_{{ $key | replace "." "__" | upper }}
  value: {{ quote $value }}
{{- end -}}
{{- end }}
