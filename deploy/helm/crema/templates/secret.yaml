{{- $name := include "crema.name" . -}}
{{- if not .Values.auth.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    app: {{ $name }}
  annotations:
    # It stays after `helm uninstall`, as the volumes do.
    helm.sh/resource-policy: keep
data:
  cluster-key: {{ get $old "cluster-key" | default (randBytes 32 | b64enc) | quote }}
  password: {{ coalesce (b64enc .Values.auth.password) $old.password (randAlphaNum 40 | b64enc) | quote }}
{{- end }}
