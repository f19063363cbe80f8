{{- $name := include "crema.name" . -}}
{{- if ne (toString (.Values.podDisruptionBudget).enabled) "false" -}}
# When machines are drained, one pod is evicted at a time. The next one follows when the previous one can serve
# clients, and then waits in its hook preStop until the replicas are complete.
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "crema.metadata" (dict "root" $ "name" $name) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: {{ $name }}
{{- end }}
