{{/* The whole MiB of a size of Kubernetes, such as 1.5Gi, or of Crema, such as 2gb. */}}
{{- define "crema.mebibytes" -}}
{{- $text := kindIs "string" . | ternary . (int64 . | toString) | lower | nospace | replace "_" "" }}
{{- $unit := regexReplaceAll "^[0-9.]+" $text "" }}
{{- if not (regexMatch "^[0-9.]+([kmgt]i?)?b?$" $text) }}
{{- fail (printf "%v is not a size: write it as in 512Mi or 8Gi" .) }}
{{- end }}
{{- $bytes := trimSuffix $unit $text | float64 }}
{{- range until (get (dict "k" 1 "m" 2 "g" 3 "t" 4) (trunc 1 $unit) | int) }}
{{- $bytes = mulf $bytes (eq (len $unit) 1 | ternary 1000 1024) }}
{{- end }}
{{- divf $bytes 1048576 | int64 }}
{{- end }}

{{/* Of a pod. */}}
{{- define "crema.memoryMi" -}}
{{- $given := ((.Values.resources).limits).memory | default ((.Values.resources).requests).memory }}
{{- $size := $given | default (print (int .Values.memoryMi) "Mi") | include "crema.mebibytes" | int }}
{{- if lt $size 256 }}
{{- fail (printf "the memory in resources is %v: a node needs at least 256Mi" $given) }}
{{- end }}
{{- $size }}
{{- end }}

{{/* By default, there is no limit for the processor, because a throttled node would miss heartbeats. */}}
{{- define "crema.resources" -}}
{{- $given := .Values.resources | default dict }}
{{- $memory := coalesce ($given.limits).memory ($given.requests).memory (print (int .Values.memoryMi) "Mi") -}}
requests:
  {{- include "crema.overlay" (list (dict "cpu" (($given.limits).cpu | default .Values.cpu | toString) "memory" $memory) $given.requests) | nindent 2 }}
limits:
  {{- include "crema.overlay" (list (dict "memory" $memory) $given.limits) | nindent 2 }}
{{- end }}

{{/* Takes the root and max_memory. A cluster that runs with too small disks can still change, unless it gets more memory. */}}
{{- define "crema.checkDisk" -}}
{{- $storage := .root.Values.storage }}
{{- $memory := include "crema.mebibytes" .maxMemory | int }}
{{- $before := 0 }}
{{- range lookup "apps/v1" "StatefulSet" .root.Release.Namespace (include "crema.name" .root) | dig "spec" "template" "spec" "containers" list }}
{{- $variables := dict }}
{{- range .env }}
{{- $_ := set $variables .name .value }}
{{- end }}
{{- if $variables.CREMA_DATA_DIR }}
{{- $before = include "crema.mebibytes" ($variables.CREMA_MAX_MEMORY | default 0) | int }}
{{- end }}
{{- end }}
{{- $size := $storage.size }}
{{- $needed := add (mul 4 $memory) 1024 }}
{{- if and $storage.onDisk (ne (toString $storage.checkSize) "false") (gt $memory $before) (lt (include "crema.mebibytes" $size | int64) $needed) }}
{{- $advice := "Set storage.size before the installation. Afterwards, expand the volumes, and set storage.checkSize=false" }}
{{- fail (printf "max_memory of %d MiB needs disks of %dGi, but they have %s. %s" $memory (div (add $needed 1023) 1024) $size $advice) }}
{{- end }}
{{- end }}
