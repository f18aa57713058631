{{/* A size in whole MiB. */}}
{{- define "raftcache.mib" -}}
{{- $text := ternary . (toJson .) (kindIs "string" .) | nospace -}}
{{- $number := regexFind "^[0-9.]+" $text -}}
{{- $unit := trimPrefix $number $text | replace "iB" "i" | replace "B" "i" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- divf (mulf $number (get $units $unit)) 1048576 | floor | int64 -}}
{{- end }}

{{/* 0 without a tier. With --reuse-values, an older release has no such section. */}}
{{- define "raftcache.tierMib" -}}
{{- include "raftcache.mib" ((.Values.tier).size | default "0") -}}
{{- end }}

{{/* The installed StatefulSet as JSON; empty at an install and in `helm template`. */}}
{{- define "raftcache.installed" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (include "raftcache.name" .) | toJson -}}
{{- end }}

{{/* The values that an upgrade cannot change, as JSON. The factors are those of docs/operate/deploy.md. */}}
{{- define "raftcache.fixed" -}}
{{- $cluster := .Values.cluster -}}
{{- $old := include "raftcache.installed" . | fromJson | dig "metadata" "annotations" "raftcache/fixed" "{}" | fromJson -}}
{{- $memory := include "raftcache.mib" .Values.resources.limits.memory | int -}}
{{- if lt $memory 256 -}}
  {{- fail (printf "resources.limits.memory is %dMi, but must be at least 256Mi" $memory) -}}
{{- end -}}
{{- $minPods := max $cluster.minPods $cluster.replicas -}}
{{- $held := divf (mul $cluster.shards $cluster.replicas) $minPods | ceil | int -}}
{{- $tier := include "raftcache.tierMib" . | int -}}
{{- $derived := printf "%dMi" (div (sub $memory 128) (mul 5 $held)) -}}
{{- if $tier }}{{ $derived = printf "%dMi" (div $tier (mul 2 $held)) }}{{ end -}}
{{- $shard := include "raftcache.mib" (coalesce $cluster.shardSize (get $old "cluster.shardSize") $derived) | int -}}
{{- $volume := coalesce .Values.persistence.size (get $old "persistence.size") (printf "%dGi" (div (add (mul 4 $tier | default (mul 2 $memory)) 2047) 1024)) -}}
{{- $fixed := dict "cluster.replicas" $cluster.replicas "cluster.shards" $cluster.shards "cluster.shardSize" (printf "%dMi" $shard)
  "durability" (trimSuffix "-async" .Values.durability) "persistence.enabled" .Values.persistence.enabled "persistence.size" $volume -}}
{{- range $key, $value := $old -}}
  {{- if ne (toJson $value) (toJson (get $fixed $key)) -}}
    {{- fail (printf "%s was %v at the install, and cannot change to %v" $key $value (get $fixed $key)) -}}
  {{- end -}}
{{- end -}}
{{- if lt $shard 1 -}}
  {{- fail "cluster.shardSize would be below 1Mi: raise it or resources.limits.memory, or lower cluster.shards" -}}
{{- end -}}
{{- if $tier -}}
  {{- if gt (mul 2 $held $shard) $tier -}}
    {{- fail (printf "tier.size is %dMi, but %d replicas of %dMi on a pod need %dMi" $tier $held $shard (mul 2 $held $shard)) -}}
  {{- end -}}
  {{- /* The claims of an installed release may have been expanded. */ -}}
  {{- if and (not $old) (ge $tier (include "raftcache.mib" $volume | int)) -}}
    {{- fail (printf "persistence.size is %s, but must exceed tier.size" $volume) -}}
  {{- end -}}
{{- else if gt (mul 4 $held $shard) $memory -}}
  {{- fail (printf "resources.limits.memory is %dMi, but %d replicas of %dMi on a pod need %dMi" $memory $held $shard (mul 4 $held $shard)) -}}
{{- end -}}
{{- toJson $fixed -}}
{{- end }}
