{{- define "crema.name" -}}
{{ contains "crema" .Release.Name | ternary .Release.Name (print .Release.Name "-crema") | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "crema.tag" -}}
{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "crema.secret" -}}
{{ .Values.auth.existingSecret | default (include "crema.name" .) }}
{{- end }}

{{/* What the pods of nodes and jobs share. */}}
{{- define "crema.pod" -}}
automountServiceAccountToken: false
# Otherwise Kubernetes adds CREMA_* variables for the Service, which look like settings.
enableServiceLinks: false
{{- range $key, $value := dict "imagePullSecrets" .Values.image.pullSecrets "nodeSelector" .Values.nodeSelector "tolerations" .Values.tolerations "serviceAccountName" .Values.serviceAccountName }}
{{- with $value }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Without this, every start changes the owner of every file on the volume.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
volumes:
  - name: secrets
    secret:
      secretName: {{ include "crema.secret" . }}
      defaultMode: 0440
  {{- with .Values.tls.secretName }}
  - name: tls
    secret:
      secretName: {{ . }}
      defaultMode: 0440
  {{- end }}
{{- end }}

{{/* The same for their containers. */}}
{{- define "crema.container" -}}
name: crema
image: {{ .Values.image.repository }}:{{ include "crema.tag" . }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
volumeMounts:
  # The whole directory. Files mounted with subPath would not change with the Secret.
  - name: secrets
    mountPath: /etc/crema/secrets
    readOnly: true
  {{- if .Values.tls.secretName }}
  - name: tls
    mountPath: /etc/crema/tls
    readOnly: true
  {{- end }}
{{- end }}

{{/* The settings that commands need, too. */}}
{{- define "crema.login" -}}
cluster: {{ .Values.settings.cluster | default (include "crema.name" .) | quote }}
cluster_key_file: /etc/crema/secrets/cluster-key
requirepass_file: /etc/crema/secrets/password
{{- if .Values.tls.secretName }}
ca_file: /etc/crema/tls/ca.crt
{{- end }}
{{- end }}

{{/* Those of a node. None depends on `replicas`, so growing restarts no pod. */}}
{{- define "crema.settings" -}}
{{- $name := include "crema.name" . }}
{{- $domain := print "$(POD_NAMESPACE).svc." .Values.clusterDomain }}
{{ include "crema.login" . }}
node_id_from_hostname: true
initial_members: "1,2,3"
seeds: {{ $name }}-headless:8001
# It stays the same when the address changes. The pod finds its full name in /etc/hosts, before DNS has it.
advertise_host: $(POD_NAME).{{ $name }}-headless.{{ $domain }}
node_host: {{ ternary "::" "0.0.0.0" .Values.ipv6 | quote }}
# For the certificate that TLS clients see.
host_aliases: {{ $name }},{{ $name }}.$(POD_NAMESPACE),{{ $name }}.$(POD_NAMESPACE).svc,{{ $name }}.{{ $domain }}
metadata: zone=$(ZONE)
redis_mode: standalone
cluster_notifications: own
stop_grace_ms: 30000
max_memory: {{ div (mul .Values.memoryMi 3) 4 }}mb
{{- if .Values.storage.onDisk }}
data_dir: /var/lib/crema/data
{{- else }}
state_dir: /var/lib/crema/state
ephemeral: true
{{- end }}
{{- if .Values.tls.required }}
require_tls: true
{{- end }}
{{- if .Values.tls.secretName }}
tls_cert_file: /etc/crema/tls/tls.crt
tls_key_file: /etc/crema/tls/tls.key
{{- end }}
{{- if .Values.monitoring.enabled }}
acl_file: /etc/crema/metrics/users.acl
{{- end }}
{{- if or .Values.backup.url .Values.backup.restore }}
backup_dir: {{ required "backup.restore needs backup.url" .Values.backup.url | quote }}
backup_interval_s: {{ int .Values.backup.intervalSeconds }}
backup_keep: {{ int .Values.backup.keep }}
restore_backup: {{ .Values.backup.restore }}
{{- end }}
{{- end }}

{{/* Turns settings into variables. Helm would print large numbers with an exponent. */}}
{{- define "crema.variables" -}}
{{- range $key, $value := . }}
- name: CREMA_{{ upper $key }}
  value: {{ if kindIs "float64" $value }}{{ int64 $value | quote }}{{ else }}{{ join "," $value | quote }}{{ end }}
{{- end }}
{{- end }}
