{{- $name := include "crema.name" . -}}
{{- if and .Values.auth.existingSecret .Values.auth.password }}
{{- fail "auth.password has no effect beside auth.existingSecret: put the password into that Secret" }}
{{- end }}
{{- if and (not .Values.auth.existingSecret) (or .Values.auth.existingSecretPasswordKey .Values.auth.existingSecretClusterKey) }}
{{- fail "the names of keys in auth need auth.existingSecret: set that, too" }}
{{- end }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $password := coalesce (.Values.auth.password | default "" | b64enc) $old.password (randAlphaNum 40 | b64enc) }}
{{- if and (not .Values.auth.existingSecret) (not (include "crema.isOffline" .)) (ne $password (get $old "password")) }}
apiVersion: v1
kind: Secret
# As a hook, it stays after `helm uninstall`, and no rollback brings a replaced key back.
{{ include "crema.metadata" (dict "root" $ "name" $name "annotations" (dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-1")) }}
data:
  cluster-key: {{ get $old "cluster-key" | default (randBytes 32 | b64enc) | quote }}
  password: {{ quote $password }}
{{- end }}
