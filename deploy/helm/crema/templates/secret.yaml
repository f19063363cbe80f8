{{- $name := include "crema.name" . -}}
{{- if and .Values.auth.existingSecret .Values.auth.password }}
{{- fail "auth.password has no effect beside auth.existingSecret: put the password into that Secret" }}
{{- end }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $password := coalesce (b64enc .Values.auth.password) $old.password (randAlphaNum 40 | b64enc) }}
{{- if and (not .Values.auth.existingSecret) (ne $password (get $old "password")) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    app: {{ $name }}
  annotations:
    # As a hook, it stays after `helm uninstall`, and no rollback brings a replaced key back.
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
data:
  cluster-key: {{ get $old "cluster-key" | default (randBytes 32 | b64enc) | quote }}
  password: {{ quote $password }}
{{- end }}
