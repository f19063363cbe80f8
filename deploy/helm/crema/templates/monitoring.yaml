{{- $name := include "crema.name" . -}}
{{- if .Values.monitoring.enabled }}
{{- if and .Values.tls.required (not .Values.monitoring.tlsConfig) }}
{{- fail "with tls.required, Prometheus needs monitoring.tlsConfig: name the authority and a serverName there" }}
{{- end }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (print $name "-metrics")).data | default dict }}
{{- $password := get $old "password" | b64dec | default (randAlphaNum 40) }}
{{- $labels := merge (dict "app" $name) .Values.monitoring.labels | toJson }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics
  labels: {{ $labels }}
data:
  user: {{ b64enc "metrics" }}
  password: {{ b64enc $password | quote }}
  users.acl: {{ printf "user metrics on #%s +info\n" (sha256sum $password) | b64enc }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels:
      app: {{ $name }}
  podMetricsEndpoints:
    - port: http
      # A short incident stays in the metrics for one minute.
      interval: 15s
      basicAuth:
        username: { name: {{ $name }}-metrics, key: user }
        password: { name: {{ $name }}-metrics, key: password }
      {{- with .Values.monitoring.tlsConfig }}
      scheme: https
      tlsConfig: {{ toJson . }}
      {{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec: {{ fromYaml . | toJson }}
{{- end }}
{{- end }}
