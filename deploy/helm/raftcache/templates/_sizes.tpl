{{/* A size in whole MiB. */}}
{{- define "raftcache.mib" -}}
{{- $text := ternary . (toJson .) (kindIs "string" .) | nospace -}}
{{- $number := regexFind "^[0-9.]+" $text -}}
{{- $unit := trimPrefix $number $text | replace "mb" "Mi" | replace "gb" "Gi" | replace "tb" "Ti" | replace "iB" "i" | replace "B" "i" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- divf (mulf $number (get $units $unit)) 1048576 | floor | int64 -}}
{{- end }}

{{/* The data that fits a memory limit, both in MiB. */}}
{{- define "raftcache.dataMib" -}}
{{- div (sub (div (mul 85 .) 100) 128) 2 -}}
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
{{- /* The sizes stay those of the install after `raftcache replicas set`. */ -}}
{{- $replicas := get $old "cluster.replicas" | default $cluster.replicas -}}
{{- $minPods := max $cluster.minPods $replicas -}}
{{- $tier := include "raftcache.tierMib" . | int -}}
{{- $shards := coalesce $cluster.shards (get $old "cluster.shards") "auto" -}}
{{- $wasAuto := eq (toString (get $old "cluster.shards")) "auto" -}}
{{- /* Shards that each have a size cannot split without taking more memory. */ -}}
{{- if and (kindIs "string" $shards) (not $wasAuto) (or $cluster.shardSize $tier (gt $minPods (int $replicas))) -}}
  {{- $shards = 6 -}}
{{- end -}}
{{- $first := ternary 1 $shards (kindIs "string" $shards) | int -}}
{{- $held := divf (mul $first $replicas) $minPods | ceil | int -}}
{{- $fits := include "raftcache.dataMib" $memory | int -}}
{{- /* The default volume has six times the data. */ -}}
{{- $derived := printf "%dMi" (div $tier 2 | default (min $fits (div (add (mul 2 $memory) 1024) 6))) -}}
{{- $data := include "raftcache.mib" (coalesce .Values.maxmemory (get $old "maxmemory") $derived) | int -}}
{{- $kept := ternary "" (get $old "cluster.shardSize") (and (not (empty .Values.maxmemory)) (not (hasKey $old "maxmemory"))) -}}
{{- $shard := include "raftcache.mib" (coalesce $cluster.shardSize $kept (printf "%dMi" (div $data $held))) | int -}}
{{- $volume := coalesce .Values.persistence.size (get $old "persistence.size") (printf "%dGi" (div (add (mul 4 $tier | default (mul 2 $memory)) 2047) 1024)) -}}
{{- $fixed := dict "cluster.replicas" $replicas "cluster.shards" $shards "cluster.shardSize" (printf "%dMi" $shard)
  "durability" (trimSuffix "-async" .Values.durability) "persistence.enabled" .Values.persistence.enabled "persistence.size" $volume -}}
{{- /* The first pods would divide maxmemory among all shards. So with minPods, as in older releases, a shard has a size. */ -}}
{{- if or (hasKey $old "maxmemory") (not (or $old $cluster.shardSize $tier (lt $held $first))) -}}
  {{- $_ := set $fixed "maxmemory" (printf "%dMi" $data) -}}
{{- end -}}
{{- /* A running cluster would ignore the policy of a store. */ -}}
{{- if eq (toString .Values.purpose) "store" -}}
  {{- if and $old (not (hasKey $old "purpose")) -}}
    {{- fail "purpose was not store at the install, and cannot change to store" -}}
  {{- end -}}
  {{- $_ := set $fixed "purpose" "store" -}}
{{- end -}}
{{- range $key, $value := $old -}}
  {{- if ne (toJson $value) (toJson (get $fixed $key)) -}}
    {{- fail (printf "%s was %v at the install, and cannot change to %v" $key $value (get $fixed $key)) -}}
  {{- end -}}
{{- end -}}
{{- if lt $shard 1 -}}
  {{- fail "a shard would be below 1Mi: raise maxmemory or resources.limits.memory, or lower cluster.shards" -}}
{{- end -}}
{{- if $tier -}}
  {{- if gt (mul 2 $held $shard) $tier -}}
    {{- fail (printf "tier.size is %dMi, but %d replicas of %dMi on a pod need %dMi" $tier $held $shard (mul 2 $held $shard)) -}}
  {{- end -}}
  {{- /* The claims of an installed release may have been expanded. */ -}}
  {{- if and (not $old) (ge $tier (include "raftcache.mib" $volume | int)) -}}
    {{- fail (printf "persistence.size is %s, but must exceed tier.size" $volume) -}}
  {{- end -}}
{{- else if gt (mul $held $shard) (max $fits (div $memory 4)) -}}
  {{- fail (printf "resources.limits.memory is %dMi, but %d replicas of %dMi on a pod need %dMi" $memory $held $shard (div (add (mul 200 $held $shard) 12884) 85)) -}}
{{- end -}}
{{- toJson $fixed -}}
{{- end }}
